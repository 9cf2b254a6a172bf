"""Rollout collection: the `collector` steps the simulators, with actions from one of the `actors`."""

from gala_worker.rollout.collector import Collector, RolloutInterrupted
from gala_worker.rollout.records import Recording, Rollout, Segment

__all__ = ["Collector", "Recording", "Rollout", "RolloutInterrupted", "Segment"]
