# GALA-SAC with hindsight replay teaches an arm to reach any point from a sparse reward, from examples/goals.py.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: goals                 # the results go to runs/goals
spec:
  algorithm: GALA-SAC
  environment:
    id: "examples.goals:Arm"
    kwargs: {max_episode_steps: 25}
    simulators: 2
  hyperparameters:
    hindsight: true           # the environment has achieved_goal, desired_goal and compute_reward
  learners: 1
  totalSteps: 4000
  seed: 1
  worker:
    gpus: 0
  evaluation: {everySteps: 0, episodes: 40}
