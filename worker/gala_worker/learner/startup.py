"""The search for the state that a learner starts from: its own checkpoint, a peer's state or a stored checkpoint.

A learner that was down has an old checkpoint, and mixing it in would set its peers back. When a whole run resumes, the
first learners to start use their checkpoints, and later ones find their peers ahead. With a storage, the run's newest
stored checkpoint stands in for a peer's state.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from gala import names
from gala.errors import CheckpointError
from gala.storage import StorageError
from gala.support.safe_json import count
from gala_worker.algorithms.base import Algorithm, Setup
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.checkpoint import LearnerCheckpoint
from gala_worker.checkpointing.declared import start_from
from gala_worker.observability.health import HUNG_SECONDS, LearnerHeartbeat
from gala_worker.storage import pretrained
from gala_worker.storage.learner import LearnerStorage

log = logging.getLogger(__name__)

JOIN_SECONDS: Final = 10.0
"""Timeout for fetching a peer's state at start-up. The fetch fails at once if no peer is listening."""
OUTAGE_POLL_SECONDS: Final = 1.0
"""Interval at which a learner that has no state asks its peers and the storage again."""


def fetch_other_states(
    algorithm: Algorithm,
    local: LearnerCheckpoint | None,
    storage: LearnerStorage | None,
    heartbeat: LearnerHeartbeat,
    between_attempts: Callable[[], None],
) -> tuple[LearnerCheckpoint | None, LearnerCheckpoint | None]:
    """Return a peer's state and the stored checkpoint that is ahead of `local`; at most one of them is not None.

    During an outage, a learner without any state waits for a peer or the storage, lest the run start over.
    `between_attempts` may raise to end that wait.
    """
    # A learner that missed a whole plan epoch has a stale state. It must wait for peers that start later.
    is_behind = local is not None and (count(local.counters.get("epoch")) or 0) < algorithm.plan.epoch - 1
    while (of_peer := _fetch_peer_state(algorithm, is_behind=is_behind)) is None and storage is not None:
        try:
            above_steps = -1 if local is None else local.global_steps
            with heartbeat.paused("reading the storage", seconds=HUNG_SECONDS):
                return None, storage.fetch_checkpoint(algorithm.setup.flat.schema.hash, above_steps=above_steps)
        except StorageError:
            if local is not None or storage.will_get_state_later():
                break
        between_attempts()
        time.sleep(OUTAGE_POLL_SECONDS)
    return of_peer, None


def load_frozen_tensors(setup: Setup, storage: LearnerStorage | None) -> None:
    """Give a rank that keeps no state the frozen tensors, which its hub does not send.

    They come from the hub's checkpoint, if that is on this disk or in the storage, or else from the pretrained model.

    Raises: UsageError if the model is unusable; StorageError.
    """
    flat, spec = setup.flat, setup.plan.spec
    if flat.schema.frozen and not copy_frozen_tensors(setup, storage) and spec.policy.pretrained is not None:
        with pretrained.open_locally(spec.policy.pretrained) as path:
            start_from(path, flat, spec, setup.build_tensors)


def copy_frozen_tensors(setup: Setup, storage: LearnerStorage | None = None) -> bool:
    """Take the frozen tensors of another rank's checkpoint, on this disk or in `storage`. Return whether there is one.

    No algorithm's messages hold them, and the constructor may no longer give those that the run has trained with.
    """
    flat = setup.flat
    if not flat.schema.frozen:
        return False
    others = (rank for rank in setup.plan.stateful_ranks if rank != setup.me.rank)
    folders = (setup.learner_dir.with_name(names.learner_directory(rank)) for rank in others)
    found = (checkpoint.load_latest(it / names.CHECKPOINTS_DIRECTORY, flat.schema.hash, flat.tensors) for it in folders)
    state = next(filter(None, found), None)
    if state is None and storage is not None:
        with suppress(StorageError):
            state = storage.fetch_checkpoint(flat.schema.hash, above_steps=-1)
    if state is not None:
        flat.load_frozen(state.tensors[checkpoint.VECTOR])
    return state is not None


def _fetch_peer_state(algorithm: Algorithm, *, is_behind: bool) -> LearnerCheckpoint | None:
    """Return the state of a live peer; None if no peer sends a usable one."""
    content = algorithm.fetch_state(JOIN_SECONDS, is_behind=is_behind)
    if content is None:
        return None
    try:
        return checkpoint.loads(content, algorithm.setup.flat.schema.hash)
    except CheckpointError as error:
        log.warning("ignoring a peer's state: %s", error)
        return None
