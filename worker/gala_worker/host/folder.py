"""A learner's folder on a host: fetched from the leader before the learner starts, and sent back as it changes."""

from __future__ import annotations

import asyncio
import io
import json
import logging
import tempfile
from pathlib import Path

from gala import names
from gala.formats import frozen_files, replay_files
from gala.hosts import transfer
from gala.plan import RunPlan
from gala.storage.format import layout
from gala_worker.host.client import STALL_SECONDS, LeaderClient

log = logging.getLogger(__name__)


class LearnerFolder:
    """The folder of one process. Both methods return whether they succeeded, and may raise GoneError."""

    def __init__(self, client: LeaderClient, path: Path, rank: int, incarnation: int) -> None:
        self._client, self._path, self._route = client, path, f"/learners/{rank}/{incarnation}"
        self._known: dict[str, transfer.Version] = {}
        self._error = ""
        plan = RunPlan.from_json(path.with_name(names.PLAN_FILE).read_text(encoding="utf-8"))
        self._buffer_steps = plan.spec.hyperparameters.buffer_capacity

    async def download(self) -> bool:
        """Replace the files with the leader's. Return False until the whole replay buffer is here.

        Own checkpoints and parts of the buffer stay: after the leader's loss they are the newest.

        Raises: OSError if the disk is full.
        """
        parts = transfer.list_parts(self._path)
        body = io.BytesIO(json.dumps(sorted(parts)).encode()) if parts else None
        with tempfile.TemporaryFile() as file:
            try:
                await self._client.request("GET", self._route, body, file, STALL_SECONDS)
            except ConnectionError as error:
                return self._report(error)
            received = await asyncio.to_thread(transfer.apply, file, self._path, keep_checkpoints=True)
        for name, version in transfer.list_files(self._path).items():
            if name in received:
                self._known[name] = version
            elif not (layout.checkpoint_of(name) or frozen_files.is_frozen(name) or name in parts):
                (self._path / name).unlink()
        return all(name in parts for name in received if replay_files.is_part(name))

    async def upload(self) -> bool:
        """Send what has changed. Return False while parts of the replay buffer are left."""
        try:
            with tempfile.TemporaryFile() as file:
                files = await asyncio.to_thread(transfer.pack, self._path, self._known, file, self._buffer_steps)
                if files != self._known:
                    await self._client.request("PUT", self._route, file, io.BytesIO(), STALL_SECONDS)
        except FileNotFoundError:  # an old checkpoint
            return False
        except OSError as error:
            return self._report(error)
        self._known, self._error = files, ""
        return transfer.list_parts(self._path) <= files.keys()

    def _report(self, error: OSError) -> bool:
        if not self._error:
            log.warning("the transfer of %s is retried: %s", self._path.name, error)
        self._error = repr(error)
        return False
