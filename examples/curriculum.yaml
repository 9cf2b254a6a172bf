# A curriculum, from examples/curriculum.py: a callback teaches a 12-digit lock digit by digit, then ends the run.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: lock                  # the results go to runs/lock
spec:
  algorithm: GALA-PPO
  environment: {id: "examples.curriculum:Lock"}
  callbacks:                  # every learner creates and calls its own
    - id: "examples.curriculum:Curriculum"
      kwargs: {success_rate: 0.8}
  learners: 2                 # processes; at most one for each core
  totalSteps: 500000          # a limit: the callback ends the run much earlier
  seed: 1
  hyperparameters:            # tuned for this task; begin another with GALA-PPO and without them
    learningRate: 1.0e-3
    rolloutLength: 32         # steps of each simulator in an update
    clipRange: 0.2
  policy:
    normalizeObservations: false   # a position that was never seen would get a huge value
  worker:
    gpus: 0                   # per learner
  evaluation: {everySteps: 20000, episodes: 2}   # of the whole lock: 1 if it opens
  # tracking: {mlflow: {uri: "http://localhost:5000"}}   # live curves; see docs/reference/dashboard.md
