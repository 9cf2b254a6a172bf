"""Recorded experience (`spec.experience`): the buffers of earlier runs, and Minari data sets."""
