"""A policy that acts on an environment's own observations: loaded from a file, or copied from a learner."""
