"""The test of whether an environment follows the hash seed of its process, as it does if it iterates over a set.

Each trial is a new interpreter that plays the same actions from the same seed. It does not import torch.
"""

from __future__ import annotations

import hashlib
import os
import sys
from contextlib import closing, suppress
from typing import Final

import numpy as np

from gala.formats.notices import Kind, Notice
from gala.spec import RunSpec
from gala_worker.environments.check import sample_actions
from gala_worker.environments.factory import make_simulators
from gala_worker.system.processes.child_process import UserCodeChild

VARIABLE: Final = "PYTHONHASHSEED"
HASH_SEEDS: Final = (1, 2, 3, 4)
"""Several, because a small set often has the same order under two of them."""
STEPS: Final = 50
TIMEOUT_SECONDS: Final = 60.0
"""For one trial."""


def is_seed_fixed() -> bool:
    """Return whether the user gives all processes the same hash seed, so that a new one proves nothing."""
    return os.environ.get(VARIABLE, "").isdecimal()


def check_hash_order(spec: RunSpec) -> list[Notice]:
    """Return a notice if the hash seed changes the episodes, and nothing else does. A failed trial proves nothing."""
    with suppress(OSError):
        first = _run_trial(spec, HASH_SEEDS[0])
        if any(_run_trial(spec, seed) != first for seed in HASH_SEEDS[1:]) and _run_trial(spec, HASH_SEEDS[0]) == first:
            message = (
                f"spec.environment: {spec.environment.id} gives other observations or rewards in a process with "
                f"another hash seed ({VARIABLE}), so a model works only in processes like the one that trained it. "
                "Look for the order of a set or for hash() of a string; use sorted(), and train again"
            )
            return [Notice(Kind.DEPENDS_ON_HASH_SEED, message)]
    return []


def _run_trial(spec: RunSpec, hash_seed: int) -> bytes:
    variables = os.environ | {VARIABLE: str(hash_seed)}
    return UserCodeChild.call(
        _play, spec, timeout_seconds=TIMEOUT_SECONDS, variables=variables, import_path=sys.path, is_quiet=True
    )


def _play(spec: RunSpec) -> bytes:
    """Return a hash of the observations and rewards of one trial."""
    raw, rng = spec.policy.needs_raw_rows, np.random.default_rng(spec.seed)
    with closing(make_simulators(spec.evaluation_environment, 1, seed=spec.seed, raw=raw)) as simulators:
        digest = hashlib.sha256(simulators.reset(spec.seed).tobytes())
        for _ in range(STEPS):
            step = simulators.step(sample_actions(simulators, rng))
            digest.update(step.observations.tobytes() + step.rewards.tobytes())
    return digest.digest()
