"""The machine's processor and GPU, and a learner's choice of device, threads and precision."""
