# A batched simulator in torch, from examples/drones.py: one scene of 1,024 drones per learner learns to reach targets.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: drones
spec:
  algorithm: GALA-PPO
  environment:
    id: "examples.drones:Drones"   # a VectorEnv, or a function with the parameter num_envs
    simulators: 1024          # num_envs of each learner's one scene; at most 65,536
    kwargs:
      device: cpu             # cuda, with worker.gpus: 1, keeps observations and actions on the GPU
    infoKeys: [distance]      # at an episode's last step
    infoSums: [terms]         # each reward term, summed over an episode
  learners: 1                 # one for each GPU
  totalSteps: 1000000
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 3.0e-3      # decays linearly to 0
    learningRateSchedule: linear
    rolloutLength: 16
    epochs: 4
    minibatches: 8            # of 2,048 steps
    clipRange: 0.2
    discount: 0.95
    gaeLambda: 0.95
    entropyCoefficient: 0
  worker:
    gpus: 0
  evaluation: {everySteps: 0, episodes: 20}   # only at the end: a periodic one would create a scene in another process
