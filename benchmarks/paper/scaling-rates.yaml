# The search for synchronous A2C's learning rates in scaling.yaml, on other seeds than that file's.
#   gala experiment benchmarks/paper/scaling-rates.yaml --jobs 2
# One rank with all simulators makes the same updates as several, and is faster on a small machine.
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: scaling-rates
spec:
  description: Steps that synchronous A2C needs to reach a return, by its simulators and its learning rate.
  figures: [scaling]
  base:
    policy: {normalizeImages: false}
    algorithm: A2C
    learners: 1
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 1}
  matrix:
    environment: [Pendulum-v1, ALE/Pong-v5]
    simulators: [8, 16, 32, 64, 128]
    rate:
      - {label: "7e-4", set: {hyperparameters.learningRate: 7.0e-4}}
      - {label: "14e-4", set: {hyperparameters.learningRate: 1.4e-3}}
      - {label: "28e-4", set: {hyperparameters.learningRate: 2.8e-3}}
      - {label: "56e-4", set: {hyperparameters.learningRate: 5.6e-3}}
    seed: [11, 12]
  exclude:
    - when: {environment: ALE/Pong-v5, simulators: [8, 32, 128]}
    - when: {environment: ALE/Pong-v5, rate: "56e-4"}
    - when: {environment: ALE/Pong-v5, seed: 12}
  per:
    - when: {environment: Pendulum-v1}
      set: {hyperparameters: {rolloutLength: 8, discount: 0.95, gaeLambda: 0.9, entropyCoefficient: 0}}
    - {when: {simulators: 8}, set: {totalSteps: 500000}}
    - {when: {simulators: 16}, set: {totalSteps: 600000}}
    - {when: {simulators: 32}, set: {totalSteps: 800000}}
    - {when: {simulators: 64}, set: {totalSteps: 1000000}}
    - {when: {simulators: 128}, set: {totalSteps: 1400000}}
    - when: {environment: ALE/Pong-v5}
      set:
        policy: {normalizeImages: true}
        hyperparameters: {rolloutLength: 10, discount: 0.98, gaeLambda: 0.8}
    - {when: {environment: ALE/Pong-v5, simulators: 16}, set: {totalSteps: 800000}}
    - {when: {environment: ALE/Pong-v5, simulators: 64}, set: {totalSteps: 2000000}}
  thresholds:
    Pendulum-v1: {return: -300, measure: training}
    ALE/Pong-v5: {return: 15, measure: training}

  small:
    matrix: {environment: [Pendulum-v1], simulators: [8, 32], seed: [11]}

  toy:
    matrix: {environment: [Pendulum-v1], simulators: [2], seed: [11]}
    base: {totalSteps: 1000}
