"""Rollout collection: `collector` gathers whole rollouts, and `streaming` the segments of a rolling window."""

from gala_worker.rollout.collector import Collector, RolloutInterrupted
from gala_worker.rollout.records import Recording, Rollout

__all__ = ["Collector", "Recording", "Rollout", "RolloutInterrupted"]
