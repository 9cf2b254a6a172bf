# GALA-A2C on the paper's six games, with the settings of examples/atari.yaml.
#   gala experiment benchmarks/paper/atari.yaml
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: atari
spec:
  description: GALA-A2C with one set of settings, two learners of 16 simulators, 10 million steps, one seed.
  figures: [curves, scores]
  base:
    learners: 2
    totalSteps: 10000000
    environment: {simulators: 16}
    policy: {normalizeImages: true}
    hyperparameters: {learningRate: 1.0e-3, learningRateSchedule: linear, rolloutLength: 10, gaeLambda: 0.9}
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 30}
  matrix:
    environment:
      [ALE/BeamRider-v5, ALE/Breakout-v5, ALE/Pong-v5, ALE/Qbert-v5, ALE/Seaquest-v5, ALE/SpaceInvaders-v5]
    seed: [1]

  small:
    description: GALA-A2C with one set of settings, two learners of 16 simulators, 1 million steps, one seed.
    base: {totalSteps: 1000000}

  toy:
    base: {totalSteps: 400, environment: {simulators: 2}, evaluation: {episodes: 1}}
    matrix: {environment: [ALE/Seaquest-v5]}
