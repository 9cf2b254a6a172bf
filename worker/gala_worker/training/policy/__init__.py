"""Examines a learner's policy: its frozen tensors, and whether a newly built copy of it acts the same."""
