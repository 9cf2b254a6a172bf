# Pong in 600,000 steps, with settings that rise early: the runs of benchmarks/results/studies.md.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: short-pong
spec:
  environment:
    id: ALE/Pong-v5
    simulators: 8             # per learner
  learners: 2
  totalSteps: 600000          # environment steps, summed over all learners; one step is 4 frames
  seed: 1
  policy:
    normalizeImages: true     # subtracts the static background: benchmarks/results/studies.md
  hyperparameters:
    learningRate: 1.4e-3
    rolloutLength: 10
    discount: 0.98
    gaeLambda: 0.8
  worker:
    gpus: 0
  checkpoint: {everySteps: 200000, keep: 2}
  evaluation: {everySteps: 200000, episodes: 10}
