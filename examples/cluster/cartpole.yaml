# The smallest run in a cluster: three learners balance a pole on CPUs, in a few minutes.
#   kubectl apply -f examples/cluster/cartpole.yaml          or  gala submit examples/cluster/cartpole.yaml --follow
#   kubectl wait --for=condition=Succeeded --timeout=300s galarun/cartpole
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: cartpole
spec:
  algorithm: GALA-PPO
  environment:
    id: CartPole-v1
    simulators: 8
  learners: 3
  totalSteps: 100000          # environment steps of all learners together
  seed: 1
  worker:
    gpus: 0
    resources:
      requests: {cpu: 300m, memory: 700Mi}   # three fit on a node with two CPUs, and use any idle CPU too
      limits: {memory: 1500Mi}
  checkpoint:
    everySteps: 50000
    volume: {size: 1Gi}       # from the default StorageClass; without it, a suspend or a drain loses the training
  evaluation:
    everySteps: 50000         # 0 evaluates only the final model
    episodes: 10
    minReturn: 400            # below this the run fails with reason ScoreTooLow
