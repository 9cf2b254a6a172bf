# The runs from which the paper's claims get their verdicts; see benchmarks/results/paper.md.
#   python benchmarks/paper/pong_study.py
# That program tries both rates with seed 0, runs the other seeds with the better one, and stops each run at the threshold.
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: pong-study
spec:
  description: Steps to a return of 0 in Pong, with 16 and 128 simulators.
  figures: [curves]
  base:
    learners: 4
    precision: float32   # on every processor
    policy: {normalizeImages: true}
    hyperparameters:
      learningRateSchedule: constant
      rolloutLength: 10
      discount: 0.98
      gaeLambda: 0.8
      # The defaults of GALA-A2C and A2C, with which A3C and IMPALA also learn sooner than with their own.
      valueCoefficient: 0.5
      lossReduction: mean
      maxGradientNorm: 0.5
      rmsPropEpsilon: 1.0e-5
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 1}
  matrix:
    environment: [ALE/Pong-v5]
    contender:
      - {label: a2c, set: {algorithm: A2C}}
      - {label: paper, set: {algorithm: GALA-A2C, gossip.mixing: plain-average}}
      - {label: defaults, set: {algorithm: GALA-A2C}}
      - {label: a3c, set: {algorithm: A3C}}
      - {label: impala, set: {algorithm: IMPALA, hyperparameters.batchRollouts: 16}}
    totalSimulators: [16, 128]
    rate:
      - {label: low, set: {hyperparameters.learningRate: 7.0e-4}}
      - {label: high, set: {hyperparameters.learningRate: 1.4e-3}}
    seed: [0..6]
  exclude:
    - when: {contender: [a3c, impala], totalSimulators: 16}
  per:
    - {when: {totalSimulators: 16}, set: {totalSteps: 900000}}
    - {when: {totalSimulators: 128}, set: {totalSteps: 2000000}}
    - {when: {contender: [a3c, impala]}, set: {learners: 5}}   # rank 0 does not act
    # One learner makes the same updates as four shards, in less CPU time. With 128, the shards' gradients are measured.
    - {when: {contender: a2c, totalSimulators: 16}, set: {learners: 1}}
    - {when: {contender: [a2c, paper], totalSimulators: 128}, set: {diagnostics.everyUpdates: 50}}
    - {when: {totalSimulators: 128, rate: low}, set: {hyperparameters.learningRate: 1.4e-3}}
    - {when: {totalSimulators: 128, rate: high}, set: {hyperparameters.learningRate: 2.8e-3}}
    # These apply each small batch in full, so their rates do not grow with the simulators.
    - {when: {contender: [a3c, impala], rate: low}, set: {hyperparameters.learningRate: 5.0e-4}}
    - {when: {contender: [a3c, impala], rate: high}, set: {hyperparameters.learningRate: 1.0e-3}}
    # The paper's rule: the rate for 16 simulators, times the square root of 128 / 16.
    - {when: {contender: paper, totalSimulators: 128, rate: low}, set: {hyperparameters.learningRate: 1.98e-3}}
    - {when: {contender: paper, totalSimulators: 128, rate: high}, set: {hyperparameters.learningRate: 3.96e-3}}
  thresholds:
    ALE/Pong-v5: {return: 0, measure: training}

  small:
    matrix: {seed: [0, 1]}

  toy:
    base: {policy: {normalizeImages: false}}
    matrix: {environment: [CartPole-v1], seed: [0, 1]}
    per:
      - {when: {environment: CartPole-v1}, set: {totalSteps: 20000}}
      - {when: {contender: [a2c, paper], totalSimulators: 128}, set: {diagnostics.everyUpdates: 1}}
    thresholds:
      CartPole-v1: {return: 15, measure: training}
