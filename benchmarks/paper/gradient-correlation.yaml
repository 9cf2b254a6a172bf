# Figure 2b: the correlation of the learners' gradients, for GALA-A2C and for A2C's shards.
#   gala experiment benchmarks/paper/gradient-correlation.yaml [--small]
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: gradient-correlation
spec:
  description: >-
    The mean cosine of the gradients of each pair of learners, in windows of the same updates. A2C's learners are the
    shards of one synchronous batch, with identical parameters.
  figures: [gradient-correlation]
  base:
    policy: {normalizeImages: false}
    environment: {id: ALE/Pong-v5, simulators: 16, preset: paper}
    learners: 4
    totalSteps: 10000000
    hyperparameters: {learningRate: 1.4e-3}
    diagnostics: {everyUpdates: 100}
    evaluation: {everySteps: 0, episodes: 10}
  matrix:
    algorithm: [GALA-A2C, A2C]
    seed: [1..3]
  per:
    - {when: {algorithm: GALA-A2C}, set: {gossip.mixing: plain-average}}

  small:
    description: >-
      CartPole, four learners of 4 simulators, 60,000 steps: the mean cosine of the gradients of each pair of
      learners, GALA-A2C compared with the shards of synchronous A2C.
    base: &small
      environment: {id: CartPole-v1, simulators: 4}
      totalSteps: 60000
      worker: {gpus: 0}
      hyperparameters:
        learningRate: 3.0e-3
        rolloutLength: 8
        discount: 0.98
        gaeLambda: 0.9
        entropyCoefficient: 0
        normalizeRewards: false
      diagnostics: {everyUpdates: 20}
      evaluation: {everySteps: 0, episodes: 5}
    matrix: {seed: [1..10]}

  toy:
    base:
      <<: *small
      learners: 2
      totalSteps: 3000
      diagnostics: {everyUpdates: 5}
      evaluation: {everySteps: 0, episodes: 1}
    matrix: {seed: [1]}
