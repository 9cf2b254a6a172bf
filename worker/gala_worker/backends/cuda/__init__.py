"""A learner on a GPU, whose step functions are replayed as CUDA graphs."""
