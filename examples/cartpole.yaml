# The smallest complete run: two learners balance a pole, in about a minute. Change the id for your own task.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: cartpole
spec:
  algorithm: GALA-PPO         # its default hyperparameters suit most tasks without images
  environment:
    id: CartPole-v1           # any Gymnasium id, or "module:Class"
  learners: 2                 # processes; at most one for each core
  totalSteps: 100000          # environment steps, summed over all learners
  seed: 1
  worker:
    gpus: 0                   # a small network is faster on the CPU
  evaluation: {everySteps: 50000, episodes: 10}
