# Pong only: return against steps, and final scores, of the four algorithms.
#   gala experiment benchmarks/paper/pong.yaml [--small]
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: pong
spec:
  description: Pong, 40 million steps, 64 simulators in total, 10 seeds.
  figures: [curves, scores]
  base:
    policy: {normalizeImages: false}
    totalSimulators: 64
    totalSteps: 40000000
    environment: {id: ALE/Pong-v5, preset: paper}
    evaluation: {everySteps: 1000000, episodes: 10}
    checkpoint: {everySteps: 1000000}
  matrix:
    algorithm: [GALA-A2C, A2C, A3C, IMPALA]
    seed: [1..10]
  per:
    - {when: {algorithm: GALA-A2C}, set: {learners: 4, gossip.mixing: plain-average}}
    - {when: {algorithm: A2C}, set: {learners: 1}}
    - {when: {algorithm: [GALA-A2C, A2C]}, set: {hyperparameters.learningRate: 1.4e-3}}
    - {when: {algorithm: [A3C, IMPALA]}, set: {learners: 5}}
  thresholds:
    ALE/Pong-v5: {return: 18, measure: greedy}

  small:
    description: Pong, 5 million steps, 16 simulators in total, one seed.
    base:
      totalSimulators: 16
      totalSteps: 5000000
      worker: {gpus: 0}
      hyperparameters: {learningRateSchedule: linear}
      evaluation: {everySteps: 1000000, episodes: 5}
      checkpoint: {everySteps: 200000}
    matrix: {seed: [1]}
    per:
      - {when: {algorithm: [GALA-A2C, A2C]}, set: {learners: 2, hyperparameters.learningRate: 1.0e-3}}
      - {when: {algorithm: [A3C, IMPALA]}, set: {learners: 3}}

  toy:
    base:
      totalSimulators: 4
      totalSteps: 400
      worker: {gpus: 0}
      evaluation: {everySteps: 0, episodes: 1}
      environment: {id: CartPole-v1}
    matrix: {algorithm: [GALA-A2C], seed: [1]}
    per:
      - {when: {algorithm: GALA-A2C}, set: {learners: 2}}
