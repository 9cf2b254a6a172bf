# A custom network, from examples/residual.py: two PPO learners balance a pole with a residual MLP.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: residual              # the results go to runs/residual
spec:
  algorithm: GALA-PPO
  environment: {id: CartPole-v1}
  policy:
    network: "examples.residual:Residual"   # module:Class, or a function that returns a torch module
    kwargs: {width: 64, blocks: 1}          # for the constructor
    critic: {}                # the value function gets a second instance; without this line the heads share one
  learners: 2                 # processes; at most one for each core
  totalSteps: 50000           # environment steps, summed over all learners
  seed: 1
  worker:
    gpus: 0
  evaluation: {everySteps: 25000, episodes: 10}
