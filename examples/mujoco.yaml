# Two PPO learners make a MuJoCo robot hop.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: mujoco
spec:
  algorithm: GALA-PPO         # its defaults are for such tasks; docs/algorithms/gala-ppo.md says what to tune
  environment:
    id: Hopper-v5             # or HalfCheetah-v5, Walker2d-v5, Ant-v5, Humanoid-v5
  code:
    requirements: ["gymnasium[mujoco]"]   # gala run and pods install those that they lack
  learners: 2                 # at most one for each core
  totalSteps: 1000000         # environment steps, summed over all learners
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    recomputeAdvantages: true
  policy:
    initialLogStd: -0.5       # less action noise at the start
  worker:
    gpus: 0
  evaluation: {everySteps: 200000, episodes: 10}
