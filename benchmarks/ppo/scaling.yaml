# The steps that each PPO learner makes until the run reaches a return, against the number of learners.
#   gala experiment benchmarks/ppo/scaling.yaml
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: ppo-scaling
spec:
  description: >-
    Steps per learner to a training return, with 8 simulators per learner. GALA-PPO learns from whole rollouts, at its
    default learning rate for all sizes, and synchronous PPO at a higher one. The best single learners have momentum
    or the higher rate.
  figures: [scaling]
  base:
    environment: {simulators: 8}
    hyperparameters: {recomputeAdvantages: true, learningRateSchedule: constant, rollingWindow: false}
    policy: {initialLogStd: -0.5}
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 1}
  matrix:
    environment: [HalfCheetah-v5, InvertedDoublePendulum-v5]   # the second had no part in the search
    rule:
      - {label: ring, set: {algorithm: GALA-PPO}}
      - {label: twice-the-rate, set: {algorithm: GALA-PPO, hyperparameters.learningRate: 6.0e-4}}
      - {label: no-momentum, set: {algorithm: GALA-PPO, hyperparameters.momentumWeight: 0}}
      - {label: lone-momentum, set: {algorithm: GALA-PPO, hyperparameters.momentumWeight: 0.5}}
      - {label: synchronous, set: {algorithm: PPO, hyperparameters.learningRate: 1.0e-3}}
    learners: [1, 2, 4, 8, 16]
    seed: [1..3]
  exclude:
    - when: {rule: [twice-the-rate, no-momentum], learners: [1, 2, 4, 16]}
    - when: {rule: [twice-the-rate, no-momentum], environment: HalfCheetah-v5}
    - when: {rule: lone-momentum, learners: [2, 4, 8, 16]}
    - when: {learners: 16, seed: [2, 3]}
  per:
    - {when: {rule: synchronous, learners: [1, 2]}, set: {hyperparameters.learningRate: 6.0e-4}}
    # Each run has a little more than the steps that it needs.
    - {when: {environment: HalfCheetah-v5, learners: 1}, set: {totalSteps: 240000}}
    - {when: {environment: HalfCheetah-v5, learners: 2}, set: {totalSteps: 300000}}
    - {when: {environment: HalfCheetah-v5, learners: 4}, set: {totalSteps: 420000}}
    - {when: {environment: HalfCheetah-v5, learners: 8}, set: {totalSteps: 660000}}
    - {when: {environment: HalfCheetah-v5, learners: 16}, set: {totalSteps: 1060000}}
    - {when: {environment: HalfCheetah-v5, rule: synchronous, learners: 2}, set: {totalSteps: 240000}}
    - {when: {environment: HalfCheetah-v5, rule: synchronous, learners: 4}, set: {totalSteps: 280000}}
    - {when: {environment: HalfCheetah-v5, rule: synchronous, learners: 8}, set: {totalSteps: 400000}}
    - {when: {environment: HalfCheetah-v5, rule: synchronous, learners: 16}, set: {totalSteps: 600000}}
    - {when: {environment: InvertedDoublePendulum-v5, learners: 1}, set: {totalSteps: 120000}}
    - {when: {environment: InvertedDoublePendulum-v5, learners: 2}, set: {totalSteps: 180000}}
    - {when: {environment: InvertedDoublePendulum-v5, learners: 4}, set: {totalSteps: 240000}}
    - {when: {environment: InvertedDoublePendulum-v5, learners: 8}, set: {totalSteps: 380000}}
    - {when: {environment: InvertedDoublePendulum-v5, learners: 16}, set: {totalSteps: 640000}}
    - {when: {environment: InvertedDoublePendulum-v5, rule: no-momentum, learners: 8}, set: {totalSteps: 520000}}
    - {when: {environment: InvertedDoublePendulum-v5, rule: synchronous, learners: 2}, set: {totalSteps: 130000}}
    - {when: {environment: InvertedDoublePendulum-v5, rule: synchronous, learners: 4}, set: {totalSteps: 160000}}
    - {when: {environment: InvertedDoublePendulum-v5, rule: synchronous, learners: 8}, set: {totalSteps: 280000}}
    - {when: {environment: InvertedDoublePendulum-v5, rule: synchronous, learners: 16}, set: {totalSteps: 380000}}
  thresholds:
    HalfCheetah-v5: {return: 1000, measure: training}
    InvertedDoublePendulum-v5: {return: 5000, measure: training}
