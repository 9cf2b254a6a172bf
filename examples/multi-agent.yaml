# Several agents with one policy: two agents of PettingZoo's MPE learn to cover two landmarks.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: spread
spec:
  algorithm: GALA-PPO
  environment:
    id: "mpe2.simple_spread_v4:parallel_env"   # a ParallelEnv class, or a function that returns one
    kwargs: {N: 2, max_cycles: 25}
    simulators: 8             # games in each learner: 16 agents
  code:
    requirements: ["pettingzoo>=1.25", "mpe2>=1.2"]   # gala run and pods install those that they lack
  learners: 2
  totalSteps: 150000          # a step is one action of one agent
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 3.0e-3      # decays linearly to 0
    learningRateSchedule: linear
    rolloutLength: 26         # a whole game, so it stays the same for any number of learners
    epochs: 4
    minibatches: 4
    clipRange: 0.2
    discount: 0.85
    gaeLambda: 0.8
    entropyCoefficient: 0.01
  worker:
    gpus: 0
  evaluation: {everySteps: 0, episodes: 100}   # an episode is a game, and its return the mean of its agents'
