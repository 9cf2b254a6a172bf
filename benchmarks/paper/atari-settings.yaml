# The search for one set of Atari settings, on three of the paper's six games and another seed than the long runs'.
#   gala experiment benchmarks/paper/atari-settings.yaml --jobs 2
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: atari-settings
spec:
  description: Four candidate settings for GALA-A2C, 1 million steps at a constant learning rate, one seed.
  figures: [curves]
  base:
    policy: {normalizeImages: false}
    learners: 2
    totalSteps: 1000000
    environment: {simulators: 16}
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 1}   # the candidates are ranked by their training return
  matrix:
    environment: [ALE/Breakout-v5, ALE/Qbert-v5, ALE/Seaquest-v5]
    settings:
      - label: plain             # examples/pong.yaml
        set: {hyperparameters.learningRate: 1.0e-3}
      - label: normalised
        set: {hyperparameters.learningRate: 1.0e-3, policy.normalizeImages: true}
      - label: short-pong        # benchmarks/atari/short-pong.yaml
        set:
          policy.normalizeImages: true
          hyperparameters: {learningRate: 1.4e-3, rolloutLength: 10, discount: 0.98, gaeLambda: 0.8}
      - label: between
        set:
          policy.normalizeImages: true
          hyperparameters: {learningRate: 1.0e-3, rolloutLength: 10, discount: 0.99, gaeLambda: 0.9}
    seed: [11]

  small:
    base: {totalSteps: 200000}
    matrix: {environment: [ALE/Breakout-v5]}

  toy:
    base: {totalSteps: 400, environment: {simulators: 2}}
    matrix: {environment: [ALE/Seaquest-v5]}
