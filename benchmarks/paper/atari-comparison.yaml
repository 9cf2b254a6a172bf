# The four algorithms on the paper's six games, with the settings that won atari-settings.yaml and atari-baselines.yaml.
#   gala experiment benchmarks/paper/atari-comparison.yaml
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: atari-comparison
spec:
  description: Two acting ranks of 16 simulators, 1 million steps at a constant learning rate, one seed.
  figures: [curves, scores]
  base:
    learners: 2
    totalSteps: 1000000
    environment: {simulators: 16}
    policy: {normalizeImages: true}
    hyperparameters:
      learningRate: 1.0e-3
      learningRateSchedule: constant
      rolloutLength: 10
      gaeLambda: 0.9
      # The defaults of GALA-A2C and A2C, which differ from those of A3C or IMPALA.
      valueCoefficient: 0.5
      lossReduction: mean
      maxGradientNorm: 0.5
      rmsPropEpsilon: 1.0e-5
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 10}
  matrix:
    environment:
      [ALE/BeamRider-v5, ALE/Breakout-v5, ALE/Pong-v5, ALE/Qbert-v5, ALE/Seaquest-v5, ALE/SpaceInvaders-v5]
    algorithm: [GALA-A2C, A2C, A3C, IMPALA]
    seed: [1]
  per:
    - when: {algorithm: [A3C, IMPALA]}
      set: {learners: 3, hyperparameters.learningRate: 5.0e-4}   # rank 0 does not act
    - when: {algorithm: IMPALA}
      set: {hyperparameters.batchRollouts: 16}

  small:
    description: Two acting ranks of 16 simulators, 200,000 steps at a constant learning rate, one seed.
    base: {totalSteps: 200000}
    matrix: {environment: [ALE/Breakout-v5]}

  toy:
    base: {totalSteps: 1000, environment: {simulators: 2}, evaluation: {episodes: 1}}
    matrix: {environment: [ALE/Seaquest-v5]}
