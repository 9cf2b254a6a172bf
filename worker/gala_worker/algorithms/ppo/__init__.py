"""Proximal policy optimisation: its `gradient`, its update `rule`, and GALA-PPO's `learner` and `rolling` window."""
