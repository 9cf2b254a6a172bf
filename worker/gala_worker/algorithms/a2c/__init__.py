"""Advantage actor-critic: its `gradient`, its update `rule`, and GALA-A2C's `learner`."""
