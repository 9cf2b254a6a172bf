"""Conversion between an environment's spaces and the learner's arrays."""
