# GALA with PPO as the local algorithm: three learners gossip on a ring.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: cartpole-ppo
spec:
  algorithm: GALA-PPO
  environment:
    id: CartPole-v1
    totalSimulators: 24       # divided among the learners
  learners: 3
  totalSteps: 200000          # environment steps, summed over all learners
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 3.0e-3      # decays linearly to 0
    rolloutLength: 64         # steps of each simulator in an update
    epochs: 4                 # passes over a batch, in 12 minibatches of 128 steps
    minibatches: 12
    clipRange: 0.2
    discount: 0.98
    gaeLambda: 0.9
    valueCoefficient: 0.5
    entropyCoefficient: 0     # two actions and a dense reward need no exploration bonus
  policy: {normalizeObservations: false}  # CartPole's are small already; scaling them up destabilises the policy
  worker:
    gpus: 0
  checkpoint: {everySteps: 100000}
  evaluation: {everySteps: 50000, episodes: 10}
