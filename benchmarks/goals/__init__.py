"""GALA-SAC's hindsight replay against Stable-Baselines3's on two public tasks; see benchmarks/results/goals.md."""
