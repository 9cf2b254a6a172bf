"""The fast paths of a CPU. Each gives the results of the class that it replaces, to rounding."""
