# A custom memory, from examples/attention.py: two PPO learners balance a pole without seeing any speed.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: memory                # the results go to runs/memory
spec:
  algorithm: GALA-PPO
  environment: {id: "examples.attention:HiddenSpeeds"}
  policy:
    memory:
      id: "examples.attention:Attention"    # or gru or lstm, without kwargs
      kwargs: {span: 8}                     # for the constructor
  learners: 2                 # processes; at most one for each core
  totalSteps: 50000           # environment steps, summed over all learners
  seed: 1
  worker:
    gpus: 0
  evaluation: {everySteps: 25000, episodes: 10}
