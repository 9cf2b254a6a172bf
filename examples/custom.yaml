# A custom environment, from examples/corridor.py: two PPO learners reach the best return, about 0.45, in seconds.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: corridor              # the results go to runs/corridor
spec:
  algorithm: GALA-PPO
  environment:
    id: "examples.corridor:Corridor"   # module:Class, or a function that returns an environment
    kwargs:
      length: 8               # for the constructor
      max_episode_steps: 50   # the time limit
  learners: 2                 # processes; at most one for each core
  totalSteps: 30000           # environment steps, summed over all learners
  seed: 1
  worker:
    gpus: 0                   # per learner
  evaluation: {everySteps: 10000, episodes: 10}
