"""Simulators in worker processes: `simulators` is the learner's side, and `worker` the program of each process."""
