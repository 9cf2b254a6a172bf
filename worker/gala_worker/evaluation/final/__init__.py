"""The final evaluation of a run, and the comparison with its controller."""
