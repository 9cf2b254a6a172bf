"""Seeds of the process-wide RNGs that custom environments draw from, and of the action sampler."""

import random
import sys
from contextvars import ContextVar

import numpy as np

_may_seed: ContextVar[bool] = ContextVar("may_seed", default=True)


def disable_global_seeding() -> None:
    """Make `seed_global_rngs` do nothing on this thread. For a thread beside a learner, whose RNGs they are."""
    _may_seed.set(False)


def derive_action_seed(seed: int) -> int:
    """Return the seed for sampling actions in simulators that were reset with `seed`.

    An environment may seed a torch generator with `seed` itself, and its noise must not equal that of the actions.
    """
    return int(np.random.SeedSequence(seed, spawn_key=(1,)).generate_state(1)[0])


def seed_global_rngs(seed: int) -> None:
    """Seed the global RNGs of Python, NumPy and, if it is imported, torch.

    The seeds are derived from `seed`, which an environment may also give to a generator of its own.
    """
    if not _may_seed.get():
        return
    for_python, for_numpy, for_torch = np.random.SeedSequence(seed).generate_state(3).tolist()
    random.seed(for_python)
    np.random.seed(for_numpy)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(for_torch)
