"""Runs that have ended: their clean-up, and the pod that serves their results."""
