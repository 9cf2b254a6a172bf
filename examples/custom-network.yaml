# A custom network, from examples/residual.py: two PPO learners balance a pole with a residual MLP.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: residual              # the results go to runs/residual
spec:
  algorithm: GALA-PPO
  environment: {id: CartPole-v1, simulators: 8}
  policy:
    network: "examples.residual:Residual"   # module:Class, or a function that returns a torch module
    kwargs: {width: 64, blocks: 1}          # for the constructor
    critic: {}                # the value function gets a second instance; without this line the heads share one
    normalizeObservations: false
  learners: 2                 # processes; at most one for each core
  totalSteps: 100000          # environment steps, summed over all learners
  seed: 1
  hyperparameters:
    learningRate: 1.0e-3      # decays linearly to 0
    rolloutLength: 64
    epochs: 4
    minibatches: 4
    clipRange: 0.2
    discount: 0.98
    gaeLambda: 0.9
    entropyCoefficient: 0
  worker:
    gpus: 0
  evaluation: {everySteps: 25000, episodes: 10}
