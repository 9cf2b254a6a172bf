# Figure 1a: the share of seeds that converge, against the number of simulators.
#   gala experiment benchmarks/paper/convergence.yaml [--small]
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: convergence
spec:
  description: >-
    Share of runs that converge against the number of simulators. The learning rate grows with the square root of the
    number of simulators, for both algorithms alike. A2C is one learner with all simulators, GALA-A2C four learners
    with a quarter each.
  figures: [convergence]
  base:
    policy: {normalizeImages: false}
    totalSteps: 40000000
    environment: {preset: paper}
    hyperparameters: {learningRateSchedule: constant, rolloutLength: 5}
    evaluation: {everySteps: 5000000, episodes: 10}
  matrix:
    environment: &games
      [ALE/BeamRider-v5, ALE/Breakout-v5, ALE/Pong-v5, ALE/Qbert-v5, ALE/Seaquest-v5, ALE/SpaceInvaders-v5]
    algorithm: [GALA-A2C, A2C]
    totalSimulators: [16, 32, 64, 128]
    seed: [1..10]
  per:
    - {when: {algorithm: GALA-A2C}, set: {learners: 4, gossip.mixing: plain-average}}
    - {when: {algorithm: A2C}, set: {learners: 1}}
    # 7e-4 for 16 simulators, times the square root of the ratio
    - {when: {environment: *games, totalSimulators: 16}, set: {hyperparameters.learningRate: 7.0e-4}}
    - {when: {environment: *games, totalSimulators: 32}, set: {hyperparameters.learningRate: 9.9e-4}}
    - {when: {environment: *games, totalSimulators: 64}, set: {hyperparameters.learningRate: 1.4e-3}}
    - {when: {environment: *games, totalSimulators: 128}, set: {hyperparameters.learningRate: 1.98e-3}}
  # The paper's thresholds are in an appendix that we did not have. These are ours: half of what Stable-Baselines3's zoo
  # publishes for A2C after 10 million steps; Pong: 18 of 21 points.
  thresholds:
    ALE/BeamRider-v5: {return: 1445, measure: greedy}
    ALE/Breakout-v5: {return: 140, measure: greedy}
    ALE/Pong-v5: {return: 18, measure: greedy}
    ALE/Qbert-v5: {return: 1941, measure: greedy}
    ALE/Seaquest-v5: {return: 860, measure: greedy}
    ALE/SpaceInvaders-v5: {return: 313, measure: greedy}
    CartPole-v1: {return: 475, measure: greedy}

  small:
    description: >-
      CartPole in place of the games: 200,000 steps, converged = the final model holds the pole for 475 of 500
      steps on average. The learning rate grows with the square root of the number of simulators.
    base: &cartpole
      totalSteps: 200000
      worker: {gpus: 0}
      hyperparameters:
        learningRateSchedule: linear
        rolloutLength: 8
        discount: 0.98
        gaeLambda: 0.9
        entropyCoefficient: 0
        normalizeRewards: false
      checkpoint: {everySteps: 100000}
      evaluation: {everySteps: 0, episodes: 20}
    matrix:
      environment: [CartPole-v1]
      totalSimulators: [8, 16, 32, 64]
    per:
      - {when: {totalSimulators: 8}, set: {hyperparameters.learningRate: 2.1e-3}}
      - {when: {totalSimulators: 16}, set: {hyperparameters.learningRate: 3.0e-3}}
      - {when: {totalSimulators: 32}, set: {hyperparameters.learningRate: 4.2e-3}}
      - {when: {totalSimulators: 64}, set: {hyperparameters.learningRate: 6.0e-3}}

  toy:
    base: {<<: *cartpole, totalSteps: 2000, evaluation: {everySteps: 0, episodes: 1}}
    matrix:
      environment: [CartPole-v1]
      algorithm: [GALA-A2C]
      totalSimulators: [8]
      seed: [1]
    per:
      - {when: {algorithm: GALA-A2C}, set: {learners: 2}}
