"""GALA-MB and GALA-SAC against the controllers of public simulators; see benchmarks/results/control.md."""
