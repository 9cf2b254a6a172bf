# A sweep: three learning rates with three seeds each, on CartPole. It ends with their ranking.
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: rates
spec:
  base:                       # the fields of a GalaRun that all runs share
    algorithm: GALA-PPO
    environment: {id: CartPole-v1}
    learners: 1               # --jobs 2 trains two runs at a time
    totalSteps: 30000
    worker.gpus: 0
  matrix:                     # one run for every combination; any field can be a factor
    hyperparameters.learningRate: [3.0e-5, 3.0e-4, 3.0e-3]   # the default is 3.0e-4
    seed: [1..3]

# gala experiment experiment.yaml          trains; the same command resumes, also after you add levels or seeds
# gala experiment experiment.yaml --list   shows the runs
# gala dashboard                           compares them while they train
