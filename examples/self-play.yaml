# Self-play, from examples/self_play.py: PettingZoo's tic-tac-toe against the run's earlier models.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: self-play
spec:
  algorithm: GALA-PPO
  environment:
    id: "examples.self_play:TicTacToe"
  callbacks:
    - {id: "examples.self_play:League", kwargs: {every_updates: 5, size: 8}}
  code:
    requirements: ["pettingzoo>=1.25", pygame-ce]   # gala run and pods install those that they lack
  learners: 1
  totalSteps: 30000           # moves of the learning side
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 3.0e-3      # decays linearly to 0
    learningRateSchedule: linear
    rolloutLength: 32         # steps of each simulator in an update
    epochs: 6
    minibatches: 4
    clipRange: 0.2
    discount: 0.95
    gaeLambda: 0.9
    entropyCoefficient: 0.02
  worker:
    gpus: 0
  evaluation: {everySteps: 0, episodes: 200}   # against random moves: 1 for a win, -1 for a loss
