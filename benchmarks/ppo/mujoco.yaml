# GALA-PPO on five MuJoCo tasks, with the one set of settings of examples/mujoco.yaml.
#   gala experiment benchmarks/ppo/mujoco.yaml
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: mujoco
spec:
  description: Two learners of GALA-PPO, 1 M steps in all.
  figures: [curves, scores]
  base:
    algorithm: GALA-PPO
    environment: {simulators: 8}
    hyperparameters: {recomputeAdvantages: true}
    policy: {initialLogStd: -0.5}
    learners: 2
    totalSteps: 1000000
    worker: {gpus: 0}
    evaluation: {everySteps: 0, episodes: 10}
  matrix:
    environment: [HalfCheetah-v5, Hopper-v5, Walker2d-v5, Ant-v5, Humanoid-v5]
    seed: [1..3]
