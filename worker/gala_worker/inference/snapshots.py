"""Frozen copies of a learner's policy, such as the opponents of self-play."""

from __future__ import annotations

from gala.spec import RunSpec
from gala_worker.environments import Simulators
from gala_worker.evaluation.spaces_probe import get_simulator_spaces
from gala_worker.inference.prediction import Predictor
from gala_worker.model.flat import FlatState


def take_snapshot(spec: RunSpec, simulators: Simulators, flat: FlatState) -> Predictor:
    """Return a copy on the CPU of the policy whose parameters `flat` holds, as `gala.load` would return it."""
    predictor = Predictor(spec, get_simulator_spaces(simulators))
    FlatState(predictor.policy, predictor.policy.gossiped_buffers()).scatter(flat.gather().detach().cpu())
    return predictor
