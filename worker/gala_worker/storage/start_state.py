"""The state that a starting learner takes when no neighbour has supplied one.

Its own checkpoint may be missing or old: its rank may be new, or may have left the run for a time. Starting from that
would set the other learners back, so it takes the most advanced checkpoint that any rank has stored.
"""

from __future__ import annotations

import dataclasses
import logging
import tempfile
from pathlib import Path

from gala.errors import CheckpointError
from gala.storage import RunFiles, Store
from gala.storage.format import layout
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.checkpoint import LearnerCheckpoint
from gala_worker.checkpointing.state import ACTION_GENERATOR
from gala_worker.storage.run_files import fetch_frozen_weights
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)


def fetch_newest(store: Store, schema_hash: str, scratch: Path, *, above_steps: int) -> LearnerCheckpoint | None:
    """Return the newest usable checkpoint of any rank that has more than `above_steps`, in the form of a peer's state.

    Args:
        scratch: the learner's folder, for temporary files.

    Raises: StorageError.
    """
    stored = RunFiles(store)
    found = [path for of_rank in layout.group_checkpoints(stored.files).values() for path in of_rank]
    for path in sorted(found, key=layout.checkpoint_steps, reverse=True):
        if layout.checkpoint_steps(path) <= above_steps:
            break
        fetch_frozen_weights(stored, scratch.parent)
        with tempfile.TemporaryDirectory(prefix=".stored-", dir=scratch) as folder:
            for name in layout.CHECKPOINT_FILES:
                stored.download(f"{path}/{name}", Path(folder, name))
            try:
                state = checkpoint.load(Path(folder), schema_hash)
            except CheckpointError as error:
                notify(str(error).replace(folder, f"{store.uri}/{path}"), source=__name__)
                continue
        log.info("the newest stored checkpoint is %s", path)
        # With the other rank's RNG state, both learners would sample the same actions.
        tensors = {name: tensor for name, tensor in state.tensors.items() if name != ACTION_GENERATOR}
        return dataclasses.replace(state, tensors=tensors)
    return None
