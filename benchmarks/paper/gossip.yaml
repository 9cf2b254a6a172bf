# Not in the paper: the effect of the mixing rule and of a larger learning rate on a ring's learning.
#   gala experiment benchmarks/paper/gossip.yaml [--small]
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: gossip
spec:
  description: >-
    GALA-A2C, 4 learners of 16 simulators, 10 seeds: mixing by averages, the same with a learning rate that is 1.4 and 2
    times as large, by the paper's average, which late messages hold back, and by push-sum, which keeps the mean of all
    parameters where averages let it drift.
  figures: [curves, scores]
  base:
    policy: {normalizeImages: false}
    algorithm: GALA-A2C
    hyperparameters: {momentumWeight: 0}   # as plain-average has by default
    learners: 4
    totalSimulators: 64
    totalSteps: 40000000
    environment: {preset: paper}
    evaluation: {everySteps: 1000000, episodes: 10}
    checkpoint: {everySteps: 1000000}
  matrix:
    environment: [ALE/Pong-v5, ALE/Breakout-v5]
    ring:
      - {label: average, set: {gossip.mixing: average, hyperparameters.learningRate: 1.4e-3}}
      - {label: average-1.4, set: {gossip.mixing: average, hyperparameters.learningRate: 2.0e-3}}
      - {label: average-2, set: {gossip.mixing: average, hyperparameters.learningRate: 2.8e-3}}
      - {label: plain-average, set: {gossip.mixing: plain-average, hyperparameters.learningRate: 1.4e-3}}
      - {label: push-sum, set: {gossip.mixing: push-sum, hyperparameters.learningRate: 1.4e-3}}
    seed: [1..10]
  thresholds:
    ALE/Pong-v5: {return: 18, measure: greedy}
    ALE/Breakout-v5: {return: 140, measure: greedy}
    CartPole-v1: {return: 475, measure: greedy}
    Acrobot-v1: {return: -120, measure: greedy}

  small:
    description: >-
      GALA-A2C on CartPole and Acrobot, 2 learners of 8 simulators, 300,000 steps, 10 seeds: mixing by averages, the
      same with a learning rate that is 1.4 and 2 times as large, by the paper's average, and by push-sum.
    base: &classic
      learners: 2
      totalSimulators: 16
      totalSteps: 300000
      worker: {gpus: 0}
      hyperparameters:
        learningRateSchedule: linear
        rolloutLength: 8
        discount: 0.98
        gaeLambda: 0.9
        entropyCoefficient: 0
        normalizeRewards: false  # as in the published runs
      checkpoint: {everySteps: 100000}
      evaluation: {everySteps: 0, episodes: 20}
    matrix:
      environment: [CartPole-v1, Acrobot-v1]
      ring:
        - {label: average, set: {gossip.mixing: average, hyperparameters.learningRate: 3.0e-3}}
        - {label: average-1.4, set: {gossip.mixing: average, hyperparameters.learningRate: 4.2e-3}}
        - {label: average-2, set: {gossip.mixing: average, hyperparameters.learningRate: 6.0e-3}}
        - {label: plain-average, set: {gossip.mixing: plain-average, hyperparameters.learningRate: 3.0e-3}}
        - {label: push-sum, set: {gossip.mixing: push-sum, hyperparameters.learningRate: 3.0e-3}}
    per:
      - when: {environment: Acrobot-v1}
        set: {hyperparameters: {discount: 0.99, entropyCoefficient: 0.01, valueCoefficient: 0.05}}

  toy:
    base: {<<: *classic, totalSimulators: 4, totalSteps: 2000, evaluation: {everySteps: 0, episodes: 1}}
    matrix:
      environment: [CartPole-v1]
      ring: [{label: push-sum, set: {gossip.mixing: push-sum}}]
      seed: [1]
