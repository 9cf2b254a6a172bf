# Synchronous A2C: two ranks average their gradients at every update, so their parameters are always equal.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: cartpole-a2c
spec:
  algorithm: A2C
  environment:
    id: CartPole-v1
    simulators: 8
  learners: 2
  totalSteps: 100000          # environment steps, summed over both ranks
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 2.0e-2
    learningRateSchedule: linear
    rmsPropEpsilon: 0.1       # gradients vanish while the pole is balanced; this limits the update when it falls
    rolloutLength: 8
    discount: 0.98            # with gaeLambda: a horizon of about 50 steps, which stabilises late training
    gaeLambda: 0.9
    entropyCoefficient: 0     # two actions and a dense reward need no exploration bonus
  gossip: {peerTimeoutSeconds: 30}   # a rank that is silent this long is considered dead; the others wait for it
  worker:
    gpus: 0
  checkpoint: {everySteps: 50000}
  evaluation: {everySteps: 25000, episodes: 10}
