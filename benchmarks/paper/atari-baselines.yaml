# The search for the Atari settings of A3C and IMPALA: four candidates each, as GALA-A2C had in atari-settings.yaml.
#   gala experiment benchmarks/paper/atari-baselines.yaml
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: atari-baselines
spec:
  description: Four candidate settings each for A3C and IMPALA, 1 million steps at a constant learning rate, one seed.
  figures: [curves]
  base:
    policy: {normalizeImages: false}
    learners: 3                                # rank 0 and two acting ranks
    totalSteps: 1000000
    environment: {simulators: 16}
    hyperparameters: {learningRateSchedule: constant}
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 1}   # the candidates are ranked by their training return
  matrix:
    environment: [ALE/Pong-v5, ALE/Breakout-v5]
    settings:
      - label: a3c-published
        set: {algorithm: A3C, hyperparameters.rmsPropEpsilon: 0.1}
      - label: a3c-epsilon
        set: {algorithm: A3C, hyperparameters.rmsPropEpsilon: 8.0e-4}
      - label: a3c-shared
        set:
          algorithm: A3C
          policy.normalizeImages: true
          hyperparameters: &shared             # those of examples/atari.yaml, with GALA-A2C's defaults
            learningRate: 1.0e-3
            learningRateSchedule: constant
            rolloutLength: 10
            gaeLambda: 0.9
            valueCoefficient: 0.5
            lossReduction: mean
            maxGradientNorm: 0.5
            rmsPropEpsilon: 1.0e-5
      - label: a3c-shared-slow
        set: {algorithm: A3C, policy.normalizeImages: true, hyperparameters: {<<: *shared, learningRate: 5.0e-4}}
      - label: impala-published
        set: {algorithm: IMPALA}
      - label: impala-normalised
        set: {algorithm: IMPALA, policy.normalizeImages: true, hyperparameters.batchRollouts: 16}
      - label: impala-shared
        set: {algorithm: IMPALA, policy.normalizeImages: true, hyperparameters: {<<: *shared, batchRollouts: 16}}
      - label: impala-shared-slow
        set:
          algorithm: IMPALA
          policy.normalizeImages: true
          hyperparameters: {<<: *shared, batchRollouts: 16, learningRate: 5.0e-4}
    seed: [11]

  small:
    base: {totalSteps: 200000}
    matrix: {environment: [ALE/Breakout-v5]}

  toy:
    base: {totalSteps: 1000, environment: {simulators: 2}}
    matrix: {environment: [ALE/Seaquest-v5]}
