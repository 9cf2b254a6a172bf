# IMPALA: two actors stream rollouts to one learner. Half a minute to a minute on two idle cores.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: cartpole-impala
spec:
  algorithm: IMPALA
  environment:
    id: CartPole-v1
    simulators: 8
  learners: 3                 # rank 0 learns, ranks 1 and 2 act
  totalSteps: 100000          # environment steps that the learner trains on
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 2.0e-2
    learningRateSchedule: linear
    rmsPropEpsilon: 0.1       # gradients vanish while the pole is balanced; this limits the update when it falls
    rolloutLength: 20
    batchRollouts: 16
    discount: 0.98
    gaeLambda: 0.9
    entropyCoefficient: 0
    valueCoefficient: 0.5
    lossReduction: mean
    maxGradientNorm: 0.5
  worker:
    gpus: 0
  checkpoint: {everySteps: 50000}
  evaluation: {everySteps: 25000, episodes: 10}
