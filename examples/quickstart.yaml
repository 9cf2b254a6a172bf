# Two actor-learners learn Atari Pong by gossip until they win, in ten to twenty minutes on two cores.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: quickstart
spec:
  environment:
    id: ALE/Pong-v5
    simulators: 16            # per learner
  learners: 2
  totalSteps: 1300000         # at most; environment steps, summed over all learners; one step is 4 frames
  seed: 1
  hyperparameters:
    learningRate: 1.0e-3
    learningRateSchedule: linear
    rolloutLength: 10
    gaeLambda: 0.9
  worker:
    gpus: 0
  checkpoint: {everySteps: 200000, keep: 2}
  evaluation:
    everySteps: 800000        # earlier, a greedy policy may win once and lose again a few updates later
    episodes: 5
    stopAtReturn: 16          # of 21, with greedy actions
