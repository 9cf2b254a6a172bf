# A traffic light in SUMO, from examples/traffic.py: simulators that are servers, and are restarted if they crash.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: traffic               # the results go to runs/traffic
spec:
  algorithm: GALA-PPO
  environment:
    id: "examples.traffic:Junction"
    totalSimulators: 16       # each starts its own SUMO
    independent: true         # in a process each, at its own pace
  code:
    requirements: [eclipse-sumo, traci]   # installed for the run; SUMO also needs the system's libgl1
  learners: 1
  totalSteps: 20000           # of five simulated seconds each
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 3.0e-3
    learningRateSchedule: linear
    rolloutLength: 32         # steps of each simulator in an update
    discount: 0.9
    epochs: 8
    minibatches: 2
  worker:
    gpus: 0
  supervision:
    stepTimeoutSeconds: 60    # a server that hangs is restarted too
  evaluation: {everySteps: 0, episodes: 16}   # the return is minus the mean delay of a car, in seconds
