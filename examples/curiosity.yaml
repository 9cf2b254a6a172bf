# Curiosity, from examples/curiosity.py: rewards for training only lead PPO through a maze that pays only at its end.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: maze                  # the results go to runs/maze
spec:
  algorithm: GALA-PPO
  environment: {id: "examples.curiosity:Maze", totalSimulators: 32}
  callbacks:                  # without it, the same run never finds the goal
    - id: "examples.curiosity:Distillation"
      kwargs: {weight: 1.0}
  learners: 2                 # processes; at most one for each core
  totalSteps: 150000
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 2.0e-3
    rolloutLength: 64         # steps of each simulator in an update
    epochs: 4
    minibatches: 8
    discount: 0.95
    entropyCoefficient: 0.01
  policy:
    normalizeObservations: false   # a cell that was never seen would get a huge value
  worker:
    gpus: 0                   # per learner
  evaluation: {episodes: 2}   # 1 if the policy reaches the goal
