# Synchronous PPO: two ranks average their gradients at every optimiser step, so their parameters are always equal.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: cartpole-sync-ppo
spec:
  algorithm: PPO              # GALA-PPO gossips instead, and no learner waits for another
  environment:
    id: CartPole-v1
  learners: 2                 # the run trains only while all of them do
  totalSteps: 100000          # environment steps, summed over both ranks
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 3.0e-3      # decays linearly to 0
    rolloutLength: 64         # steps of each simulator in an update
    epochs: 4                 # passes over a batch, in 4 minibatches of 256 steps
    minibatches: 4
    clipRange: 0.2
    discount: 0.98
    gaeLambda: 0.9
    entropyCoefficient: 0     # two actions and a dense reward need no exploration bonus
  policy: {normalizeObservations: false}  # CartPole's are small already; scaling them up destabilises the policy
  worker:
    gpus: 0
  evaluation: {everySteps: 25000, episodes: 10}
