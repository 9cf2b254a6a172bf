# Continuous actions: two PPO learners swing up a pendulum.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: pendulum
spec:
  algorithm: GALA-PPO
  environment:
    id: Pendulum-v1
  learners: 2
  totalSteps: 200000          # environment steps, summed over all learners
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 1.0e-3      # decays linearly to 0
    epochs: 10                # passes over a batch, in 32 minibatches of 64 steps
    minibatches: 32
    clipRange: 0.2
    discount: 0.9
    gaeLambda: 0.95
    valueCoefficient: 0.5
    entropyCoefficient: 0
  worker:
    gpus: 0
  checkpoint: {everySteps: 100000}
  evaluation: {everySteps: 50000, episodes: 20}
