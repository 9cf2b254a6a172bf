# Not in the paper: the steps that each learner makes until the run reaches a return, against the number of learners.
#   gala experiment benchmarks/paper/scaling.yaml [--small]
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: scaling
spec:
  description: >-
    Steps per learner to a training return, with 8 simulators per learner. GALA-A2C has one learning rate for all sizes.
    Synchronous A2C has the best rate of scaling-rates.yaml for each size.
  figures: [scaling]
  base:
    policy: {normalizeImages: false}
    environment: {simulators: 8}
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 5}
  matrix:
    environment: [Pendulum-v1, ALE/Pong-v5]
    rule:
      - {label: ring, set: {algorithm: GALA-A2C}}
      - {label: no-momentum, set: {algorithm: GALA-A2C, hyperparameters.momentumWeight: 0}}
      - {label: synchronous, set: {algorithm: A2C}}
    learners: [1, 2, 4, 8, 16]
    seed: [1..8]
  exclude:
    - when: {environment: ALE/Pong-v5, learners: [1, 4, 16]}
    - when: {environment: ALE/Pong-v5, rule: no-momentum}
    - when: {rule: no-momentum, learners: 1}   # one learner has no momentum anyway
    # Three seeds, except for small rings on Pendulum, where runs fail often enough to count them.
    - when: {seed: &further [4, 5, 6, 7, 8], environment: ALE/Pong-v5}
    - when: {seed: *further, learners: [1, 8, 16]}
    - when: {seed: *further, rule: synchronous}
  per:
    - when: {environment: Pendulum-v1}
      set:
        hyperparameters: {learningRate: 2.8e-3, rolloutLength: 8, discount: 0.95, gaeLambda: 0.9, entropyCoefficient: 0}
    - {when: {learners: 1}, set: {totalSteps: 800000}}
    - {when: {learners: 2}, set: {totalSteps: 800000}}
    - {when: {learners: 4}, set: {totalSteps: 1000000}}
    - {when: {learners: 8}, set: {totalSteps: 1400000}}
    - {when: {learners: 16}, set: {totalSteps: 2400000}}
    - {when: {environment: Pendulum-v1, rule: synchronous, learners: 1}, set: {hyperparameters.learningRate: 7.0e-4}}
    - {when: {environment: Pendulum-v1, rule: synchronous, learners: 4}, set: {hyperparameters.learningRate: 1.4e-3}}
    - {when: {environment: Pendulum-v1, rule: synchronous, learners: 8}, set: {hyperparameters.learningRate: 5.6e-3}}
    # The settings of benchmarks/atari/short-pong.yaml
    - when: {environment: ALE/Pong-v5}
      set:
        policy: {normalizeImages: true}
        hyperparameters: {learningRate: 1.4e-3, rolloutLength: 10, discount: 0.98, gaeLambda: 0.8}
    - {when: {environment: ALE/Pong-v5, learners: 2}, set: {totalSteps: 1000000}}
    - {when: {environment: ALE/Pong-v5, learners: 8}, set: {totalSteps: 1600000}}
  thresholds:
    Pendulum-v1: {return: -300, measure: training}
    ALE/Pong-v5: {return: 15, measure: training}

  small:
    matrix: {environment: [Pendulum-v1], learners: [1, 2, 4], seed: [1]}

  toy:
    matrix: {environment: [Pendulum-v1], learners: [2], seed: [1]}
    per:
      - {when: {learners: 2}, set: {totalSteps: 2000, evaluation.episodes: 1}}
