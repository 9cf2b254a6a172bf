"""The targets, losses, scales and schedules that several update rules share."""
