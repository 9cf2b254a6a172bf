# A custom trainer: soft actor-critic, from examples/sac.py. The template racetrack has the built-in GALA-SAC.
# Two learners swing up a pendulum. For GALA-SAC, which keeps its buffer, set algorithm: GALA-SAC and remove the trainer.
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata:
  name: sac
spec:
  algorithm: GALA
  trainer:
    id: "examples.sac:SAC"
    kwargs: {width: 64, batch: 128, rate: 2.0e-3, tau: 0.02}   # for a small task; the defaults are the paper's
  environment:
    id: Pendulum-v1            # or another one with continuous actions
    simulators: 8              # per learner; one gradient update follows each step of all of them
  learners: 2
  totalSteps: 50000            # environment steps, summed over all learners
  seed: 1
  evaluation: {everySteps: 10000}
  worker: {gpus: 0}
