"""The test of whether a simulator's episodes depend on its earlier ones, and not on the seed of their reset alone."""

from __future__ import annotations

import hashlib
import pickle
import time
from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np

from gala_worker.environments.base import Observations
from gala_worker.environments.check import sample_actions
from gala_worker.environments.vector import VectorSimulators

STEPS: Final = 3
MAX_ARRAY_BYTES: Final = 10_000_000
_PLAIN_MODULES: Final = ("builtins", "collections", "itertools", "numpy", "random")


class History(NamedTuple):
    """The result of three resets with one seed, of which the last follows a few steps."""

    first: Observations
    is_observed: bool
    """Whether their observations differ."""
    counts_resets: bool
    """Whether the first two leave different attributes, as a counter of episodes does."""
    reset_seconds: float


def probe_history(simulators: VectorSimulators, seed: int) -> History:
    """Reset and step the simulators, and compare."""
    first, before, began = simulators.reset(seed).copy(), _hash_attributes(simulators), time.monotonic()
    second, seconds = simulators.reset(seed).copy(), time.monotonic() - began
    after, rng = _hash_attributes(simulators), np.random.default_rng(seed)
    for _ in range(STEPS):
        simulators.step(sample_actions(simulators, rng))
    is_observed = not (np.array_equal(first, second) and np.array_equal(first, simulators.reset(seed)))
    return History(first, is_observed, before != after, seconds)


def _hash_attributes(simulators: VectorSimulators) -> bytes:
    digest = hashlib.sha256()
    for layer in simulators.list_layers():
        if type(layer).__module__.startswith(("gala_worker.", "gymnasium.")):
            continue
        for value in getattr(layer, "__dict__", {}).values():
            is_plain = type(value).__module__.partition(".")[0] in _PLAIN_MODULES
            if is_plain and getattr(value, "nbytes", 0) <= MAX_ARRAY_BYTES:
                with suppress(Exception):  # a list may hold anything
                    digest.update(pickle.dumps(value))
    return digest.digest()
