"""The pods of a run: the ranks in each, and the CPU and memory that they need."""
