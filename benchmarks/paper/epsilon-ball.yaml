# Figure 2a: the distance between the learners and its bound, for Ring and Exponential.
#   gala experiment benchmarks/paper/epsilon-ball.yaml [--small]
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: epsilon-ball
spec:
  description: >-
    The measured distance of the learners' parameters from their mean, with the bound computed from the measured local
    updates and the topology's beta. Synchronous: learners mix in every update. Asynchronous: they mix whatever has
    arrived, and the bound includes the measured delays.
  figures: [epsilon-ball]
  base:
    policy: {normalizeImages: false}
    algorithm: GALA-A2C
    environment: {id: ALE/Pong-v5, simulators: 16, preset: paper}
    totalSteps: 10000000
    hyperparameters: {learningRate: 1.4e-3}
    diagnostics: {everyUpdates: 100}
    gossip: {mixing: plain-average}
    evaluation: {everySteps: 0, episodes: 10}
  matrix:
    topology: [Ring, Exponential]
    gossip:
      - {label: synchronous, set: {gossip.maxStaleness: 0}}
      - {label: asynchronous, set: {gossip.maxStaleness: null}}
    learners: [4, 16]
    seed: [1..3]

  small:
    description: >-
      CartPole, learners of 4 simulators, 60,000 steps. The measured distance of the learners' parameters from
      their mean, with the bound, for synchronous and for asynchronous gossip.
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
      diagnostics: {everyUpdates: 10}
      evaluation: {everySteps: 0, episodes: 5}
    matrix: {learners: [4, 8], seed: [1..3]}

  toy:
    base: {<<: *small, totalSteps: 3000, diagnostics: {everyUpdates: 5}, evaluation: {everySteps: 0, episodes: 1}}
    matrix:
      topology: [Ring]
      gossip: [{label: asynchronous, set: {gossip.maxStaleness: null}}]
      learners: [2]
      seed: [1]
