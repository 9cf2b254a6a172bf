# A3C: a server (rank 0) that holds the parameters, and two actor-learners that push gradients to it, in half a minute to a minute.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: cartpole-a3c
spec:
  algorithm: A3C
  environment:
    id: CartPole-v1
    simulators: 8
  learners: 3                 # the server and two actor-learners
  totalSteps: 100000          # environment steps that the server trains on
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 2.0e-2
    learningRateSchedule: linear
    rmsPropEpsilon: 0.1       # gradients vanish while the pole is balanced; this limits the update when it falls
    lossReduction: mean
    maxGradientNorm: 0.5
    rolloutLength: 8
    discount: 0.98            # with gaeLambda: a horizon of about 50 steps, which stabilises late training
    gaeLambda: 0.9
    entropyCoefficient: 0     # two actions and a dense reward need no exploration bonus
  worker:
    gpus: 0
  checkpoint: {everySteps: 50000}
  evaluation: {everySteps: 25000, episodes: 10}
