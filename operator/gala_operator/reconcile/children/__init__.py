"""The objects that a run owns besides its pods, and their protection from deletion."""
