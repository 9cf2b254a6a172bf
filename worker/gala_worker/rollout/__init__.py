"""The `stepper` steps the simulators, with actions from one of the `actors`, and the `collector` builds rollouts."""

from gala_worker.rollout.collector import Collector
from gala_worker.rollout.records import Recording, Rollout, Segment
from gala_worker.rollout.stepper import Consumer, Hooks, RolloutInterrupted, Stepper

__all__ = ["Collector", "Consumer", "Hooks", "Recording", "Rollout", "RolloutInterrupted", "Segment", "Stepper"]
