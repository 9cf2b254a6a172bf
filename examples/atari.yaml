# One set of settings for Atari games: 10 million steps (40 million frames), one to three hours on two cores.
#   gala run examples/atari.yaml --name qbert --set spec.environment.id=ALE/Qbert-v5
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: atari
spec:
  environment:
    id: ALE/Breakout-v5
    simulators: 16            # per learner
  learners: 2
  totalSteps: 10000000        # environment steps, summed over all learners; one step is 4 frames
  seed: 1
  hyperparameters:
    learningRate: 1.0e-3
    learningRateSchedule: linear
    rolloutLength: 10
    gaeLambda: 0.9
  worker:
    gpus: 0                   # per learner
