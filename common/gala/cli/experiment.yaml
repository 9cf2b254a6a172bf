# A sweep: three learning rates with three seeds each, on CartPole. It ends by naming the best.
apiVersion: gala.dev/v1alpha1
kind: GalaExperiment
metadata:
  name: rates
spec:
  base:                       # the fields of a GalaRun that all runs share
    environment: {id: CartPole-v1, simulators: 8}
    learners: 2
    totalSteps: 50000
    hyperparameters: {learningRateSchedule: linear, rmsPropEpsilon: 0.1, rolloutLength: 8, discount: 0.98}
    worker.gpus: 0
  matrix:                     # one run for every combination; any field can be a factor
    hyperparameters.learningRate: [2.0e-4, 2.0e-3, 2.0e-2]
    seed: [1..3]

# gala experiment experiment.yaml          trains; the same command resumes, also after you add levels or seeds
# gala experiment experiment.yaml --list   shows the runs
# gala dashboard                           compares them while they train
