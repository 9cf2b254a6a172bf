"""A run whose correction cannot match its controller, and the check of what it delivers."""

import importlib
from pathlib import Path

import numpy as np
import pytest

import gala

CONTROLLER = {"id": "slow_dial:hold", "correction": True}
VALVE = {
    "environment": {"id": "slow_dial:Valve", "simulators": 2, "controller": CONTROLLER},
    "totalSteps": 200,
    "evaluation": {"everySteps": 0, "episodes": 6, "failIfWorse": True},
}
"""Fields of a spec. Give one learner `DEAD_RANK`."""


def check_delivery(path, monkeypatch):
    """Assert that the model is the controller, and that the correction knows only the second sensor's failure."""
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "environments")
    plant = importlib.import_module("slow_dial")
    observations = np.float32([[0.2, 0.2], [0.2, np.nan], [np.nan, 0.2]])
    with pytest.warns(UserWarning, match="is the controller itself.*worse than"):  # any other warning is an error
        model = gala.load(path, plant.Valve())
    assert (model.predict(observations, deterministic=False)[0] == plant.OPENING).all()
    with pytest.warns(UserWarning, match="a reading is missing"):
        actions, _ = gala.load(path, plant.Valve(), trained=True).predict(observations)
    assert (actions != plant.OPENING).ravel().tolist() == [True, True, False]
