# Figure 3: steps per second, and hardware utilisation, against learners per machine.
#   gala experiment benchmarks/paper/throughput.yaml [--small]
# Do not use --jobs: runs that share a machine slow each other down.
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: throughput
spec:
  description: >-
    Steps per second and energy against the number of acting learners on one machine, 16 simulators each. A3C and
    IMPALA have one more rank, which holds the parameters.
  figures: [throughput]
  base:
    policy: {normalizeImages: false}
    environment: {id: ALE/Pong-v5, simulators: 16, preset: paper}
    totalSteps: 2000000
    evaluation: {everySteps: 0, episodes: 1}
    checkpoint: {everySteps: 2000000}
  matrix:
    algorithm: [GALA-A2C, A2C, A3C, IMPALA]
    acting:
      - {label: 1, set: {learners: 1}}
      - {label: 2, set: {learners: 2}}
      - {label: 4, set: {learners: 4}}
      - {label: 8, set: {learners: 8}}
      - {label: 12, set: {learners: 12}}
    seed: [1..3]
  per:
    - {when: {algorithm: GALA-A2C}, set: {gossip.mixing: plain-average}}
    - {when: {algorithm: [A3C, IMPALA], acting: 1}, set: {learners: 2}}
    - {when: {algorithm: [A3C, IMPALA], acting: 2}, set: {learners: 3}}
    - {when: {algorithm: [A3C, IMPALA], acting: 4}, set: {learners: 5}}
    - {when: {algorithm: [A3C, IMPALA], acting: 8}, set: {learners: 9}}
    - {when: {algorithm: [A3C, IMPALA], acting: 12}, set: {learners: 13}}

  small:
    description: >-
      Pong on a machine without a GPU: steps per second against the number of acting learners, 8 simulators each,
      100,000 steps a run.
    base:
      environment: {simulators: 8}
      totalSteps: 100000
      worker: {gpus: 0}
      checkpoint: {everySteps: 100000}
    matrix:
      acting:
        - {label: 1, set: {learners: 1}}
        - {label: 2, set: {learners: 2}}
        - {label: 4, set: {learners: 4}}
      seed: [1]

  toy:
    base:
      environment: {id: CartPole-v1, simulators: 2}
      totalSteps: 1000
      worker: {gpus: 0}
      hyperparameters: {learningRate: 1.0e-3}
    matrix:
      algorithm: [GALA-A2C]
      acting:
        - {label: 1, set: {learners: 1}}
        - {label: 2, set: {learners: 2}}
      seed: [1]
