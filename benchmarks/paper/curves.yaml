# Figures 1b to 1g: return against steps, wall-clock and energy, for six games and four algorithms.
#   gala experiment benchmarks/paper/curves.yaml [--small]
# The runs and the report are those of scores.yaml, under the same name: either file creates them, once.
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: comparison
spec:
  description: >-
    Return against steps, wall-clock time and energy, and the scores of the final models, which play greedily: 64
    simulators in total, 10 seeds, where the paper's table gives the best of them. Wall-clock and energy compare runs of
    one kind of machine only.
  figures: [curves, scores]
  base:
    policy: {normalizeImages: false}
    totalSimulators: 64
    totalSteps: 40000000
    environment: {preset: paper}
    evaluation: {everySteps: 1000000, episodes: 10}
    checkpoint: {everySteps: 1000000}
  matrix:
    environment:
      [ALE/BeamRider-v5, ALE/Breakout-v5, ALE/Pong-v5, ALE/Qbert-v5, ALE/Seaquest-v5, ALE/SpaceInvaders-v5]
    algorithm: [GALA-A2C, A2C, A3C, IMPALA]
    seed: [1..10]
  per:
    # 64 simulators in total for every algorithm; rank 0 of A3C and IMPALA has none.
    - {when: {algorithm: GALA-A2C}, set: {learners: 4, gossip.mixing: plain-average}}
    - {when: {algorithm: A2C}, set: {learners: 1}}
    - {when: {algorithm: [GALA-A2C, A2C]}, set: {hyperparameters.learningRate: 1.4e-3}}
    - {when: {algorithm: A3C}, set: {learners: 5}}      # and its default hyperparameters
    - {when: {algorithm: IMPALA}, set: {learners: 5}}   # likewise

  small:
    description: >-
      CartPole and Acrobot in place of the games, 16 simulators in total, 10 seeds.
    base: &classic
      totalSimulators: 16
      totalSteps: 300000
      worker: {gpus: 0}
      hyperparameters:
        learningRate: 3.0e-3
        learningRateSchedule: linear
        rolloutLength: 8
        discount: 0.98
        gaeLambda: 0.9
        entropyCoefficient: 0
        # for A3C and IMPALA, whose published hyperparameters are for Atari
        valueCoefficient: 0.5
        lossReduction: mean
        maxGradientNorm: 0.5
        rmsPropEpsilon: 1.0e-5
      checkpoint: {everySteps: 100000}
      evaluation: {everySteps: 0, episodes: 20}
    matrix: {environment: [CartPole-v1, Acrobot-v1]}
    per:
      - {when: {algorithm: [GALA-A2C, A2C]}, set: {learners: 2, hyperparameters.learningRate: 3.0e-3}}
      - {when: {algorithm: A3C}, set: {learners: 3}}
      - {when: {algorithm: IMPALA}, set: {learners: 3, hyperparameters: {rolloutLength: 20, batchRollouts: 16}}}
      # gradients vanish while the pole is balanced; rmsPropEpsilon limits the update when it falls
      - when: {algorithm: IMPALA, environment: CartPole-v1}
        set: {hyperparameters: {learningRate: 5.0e-3, rmsPropEpsilon: 1.0e-2}}
      - when: {environment: Acrobot-v1}
        set: {hyperparameters: {discount: 0.99, entropyCoefficient: 0.01}}

  toy:
    base: {<<: *classic, totalSimulators: 4, totalSteps: 2000, evaluation: {everySteps: 0, episodes: 1}}
    matrix: {environment: [CartPole-v1], seed: [1]}
    per:
      - {when: {algorithm: [GALA-A2C, A3C, IMPALA]}, set: {learners: 2}}
      - {when: {algorithm: A2C}, set: {learners: 1}}
      - {when: {algorithm: IMPALA}, set: {hyperparameters.batchRollouts: 4}}
