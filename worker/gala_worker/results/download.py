"""Downloading of the finished learners' files over HTTP into one run directory.

Every download is limited in size and verified by its checksum. Files that an interrupted attempt has already
downloaded are not fetched again.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import aiohttp

from gala import names
from gala.errors import RunError
from gala.formats import frozen_files, live_files, model_card
from gala.formats.model_card import hash_model
from gala.plan import LearnerPlan, RunPlan
from gala.support import http_client
from gala.support.http_client import ResponseError
from gala.support.safe_json import count, json_file, mapping
from gala.support.tar import ArchiveError
from gala_worker.checkpointing import best_model
from gala_worker.observability.downloads import SERVED
from gala_worker.results import archive
from gala_worker.system.network.access import NOBODY, Access

log = logging.getLogger(__name__)

MAX_FILE_BYTES: Final = 4 << 30
MAX_LISTING_BYTES: Final = 1 << 20
TIMEOUT: Final = aiohttp.ClientTimeout(total=900.0, connect=10.0, sock_connect=5.0, sock_read=20.0)
"""The timeout for one file."""
MAX_TRANSFERS: Final = 8
"""The maximum number of learners to download from concurrently."""
MODEL: Final = f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}"
BEST: Final = best_model.MODEL
UNFINISHED: Final = "it has not finished"


@dataclass(frozen=True, kw_only=True, slots=True)
class DownloadTimeouts:
    """Timeouts for learners that are unreachable or have not finished."""

    learner_seconds: float = 60.0
    """After this time, a learner whose download keeps failing is left out. A running transfer is not interrupted."""
    total_seconds: float = 600.0
    """After this time without any model, the attempt fails."""
    first_retry_seconds: float = 0.5
    longest_retry_seconds: float = 8.0
    lost_ranks: frozenset[int] = frozenset()
    """Ranks that are left out after one attempt, unless no other rank has a model."""


async def download_all(
    plan: RunPlan,
    run_dir: Path,
    *,
    timeouts: DownloadTimeouts,
    progress: Callable[[str], None],
    access: Access = NOBODY,
) -> dict[int, str]:
    """Download every learner's files into its folder in `run_dir`. Of the best models, only the top one is fetched.

    Returns: the reason for each rank that was left out.

    Raises:
        RunError: no model could be downloaded.
        OSError: the files cannot be written.
    """
    deadline = time.monotonic() + timeouts.total_seconds
    # No DNS cache: a replaced pod has a new address.
    connector = aiohttp.TCPConnector(use_dns_cache=False, limit=MAX_TRANSFERS)
    async with aiohttp.ClientSession(connector=connector, timeout=TIMEOUT) as session:
        downloader = _Downloader(session, access, run_dir, timeouts, progress, plan)
        while True:
            await asyncio.gather(*(downloader.download_learner(learner) for learner in plan.learners))
            missing = {rank: reason for rank, reason in downloader.left_out.items() if rank in plan.stateful_ranks}
            if len(missing) < len(plan.stateful_ranks):
                downloader.discard_outdated()
                await downloader.download_best()
                return downloader.left_out
            rank, reason = min(missing.items())
            if time.monotonic() >= deadline:
                raise RunError(f"cannot download a final model from any learner; rank {rank}: {reason}")


async def copy_result(address: str, run_dir: Path, *, timeouts: DownloadTimeouts, access: Access = NOBODY) -> None:
    """Download the archive of the learner at `address` (`host:port`) and extract it into `run_dir`.

    Raises:
        RunError: there is no complete archive within `timeouts.learner_seconds`.
    """
    deadline = time.monotonic() + timeouts.learner_seconds
    while True:
        try:
            with tempfile.TemporaryFile(dir=run_dir) as file:
                async with aiohttp.ClientSession(timeout=TIMEOUT) as session:
                    await _get(
                        session, access, f"{address}/archive", file.write, archive.MAX_BYTES, "its archive is too large"
                    )
                file.seek(0)
                archive.extract(file, run_dir)
        except (aiohttp.ClientError, OSError, ValueError, ArchiveError, ResponseError) as error:
            if time.monotonic() >= deadline:
                raise RunError(f"cannot copy the result from {address}: {error or type(error).__name__}") from error
            await asyncio.sleep(timeouts.first_retry_seconds)
        else:
            return


@dataclass
class _Downloader:
    session: aiohttp.ClientSession
    access: Access
    run_dir: Path
    timeouts: DownloadTimeouts
    progress: Callable[[str], None]
    plan: RunPlan
    fetched: set[int] = field(default_factory=set)
    transfers: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_TRANSFERS))
    frozen_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """All learners serve the same frozen weights, of which one download is enough."""
    left_out: dict[int, str] = field(default_factory=dict)

    async def download_learner(self, learner: LearnerPlan) -> None:
        """Download one learner's files, retrying until its timeout."""
        rank = learner.rank
        deadline = time.monotonic() + self.timeouts.learner_seconds
        retry = self.timeouts.first_retry_seconds
        while True:
            try:
                async with self.transfers:
                    await self._fetch(learner)
            except (aiohttp.ClientError, ConnectionError, TimeoutError, ValueError, ResponseError) as error:
                reason = str(error) or type(error).__name__
            else:
                self.left_out.pop(rank, None)
                self.fetched.add(rank)
                self.progress(f"fetched {len(self.fetched)} of {len(self.plan.learners)} learners")
                return
            if time.monotonic() >= deadline or self._is_dispensable(rank):
                self._skip_rank(rank, reason)
                return
            await asyncio.sleep(retry * random.uniform(0.5, 1.0))  # jitter
            retry = min(2 * retry, self.timeouts.longest_retry_seconds)

    def discard_outdated(self) -> None:
        """Leave out the models that remain from an existing card, if the learners that answer have others by now."""
        earlier, ranks = mapping(json_file(self._card), model_card.SOURCES), set(self.plan.stateful_ranks)
        if not earlier or model_card.hash_learner_models(self.run_dir, ranks & self.fetched).items() <= earlier.items():
            return
        for rank, _ in model_card.hash_learner_models(self.run_dir, ranks - self.fetched).items() & earlier.items():
            (self._directory(int(rank)) / MODEL).unlink()
            self.left_out[int(rank)] = "it has sent no model since the last result"

    async def download_best(self) -> None:
        """Download the best intermediate model, if any. Fetching every learner's would waste disk space.

        The run does not need it, so there is one attempt and a failure is only logged.
        """

        def score(learner: LearnerPlan) -> float:
            record = self._directory(learner.rank) / names.BEST_DIRECTORY / names.MODEL_RECORD_FILE
            return best_model.read_score(json_file(record), self.plan.run_uid)

        learner = max(self.plan.learners, key=score)
        if score(learner) == -math.inf:
            return
        base = f"{learner.address.http}/files"
        try:
            announced = await self._listing(base)
            await self._file(f"{base}/{BEST}", self._directory(learner.rank) / BEST, announced[BEST])
        except (aiohttp.ClientError, OSError, LookupError, ValueError, ResponseError) as error:
            log.warning("cannot download the best intermediate model from rank %d: %s", learner.rank, error)

    def _is_dispensable(self, rank: int) -> bool:
        """Whether a rank is not worth a second attempt: it is lost, or the storage has supplied its model."""
        record = json_file(self._directory(rank) / names.FINAL_DIRECTORY / names.MODEL_RECORD_FILE)
        is_current = (count(record, "globalSteps") or 0) >= self.plan.total_steps
        is_stored = self.plan.spec.storage is not None and is_current and (self._directory(rank) / MODEL).is_file()
        is_stored &= not self._card.exists()  # the stored model may be as old as the card, so only the learner knows
        return is_stored or (rank in self.timeouts.lost_ranks and rank not in self.left_out)

    def _skip_rank(self, rank: int, reason: str) -> None:
        """Leave a learner out, unless its model is already here from an earlier attempt or on a shared volume."""
        if (self._directory(rank) / MODEL).is_file():
            log.info("using the existing files of rank %d: %s", rank, reason)
            self.left_out.pop(rank, None)
            return
        if rank not in self.left_out:
            log.warning("leaving out rank %d: %s", rank, reason)
        self.left_out[rank] = reason

    async def _fetch(self, learner: LearnerPlan) -> None:
        base = f"{learner.address.http}/files"
        announced = await self._listing(base)
        if MODEL not in announced and learner.rank in self.plan.stateful_ranks:
            raise ResponseError("it serves no final model")
        for name in filter(frozen_files.is_frozen, announced):
            async with self.frozen_lock:
                await self._file(f"{base}/{name}", self.run_dir / name, announced[name])
        best = self._directory(learner.rank) / BEST
        if best.exists() and not (BEST in announced and await asyncio.to_thread(_matches, best, announced[BEST])):
            shutil.rmtree(best.parent)  # of an earlier result
        for name in SERVED:
            if name in announced and name != BEST:
                await self._file(f"{base}/{name}", self._directory(learner.rank) / name, announced[name])
        if self.plan.spec.storage is not None:  # the learner stores its event files itself
            return
        try:
            for name in sorted(filter(live_files.is_event_file, announced))[-live_files.MAX_EVENT_FILES :]:
                await self._file(f"{base}/{name}", self._directory(learner.rank) / name, announced[name])
        except (aiohttp.ClientError, OSError, ValueError, ResponseError) as error:  # the run does not need them
            log.warning("cannot download the TensorBoard events of rank %d: %s", learner.rank, error)

    @property
    def _card(self) -> Path:
        return self.run_dir / names.FINAL_DIRECTORY / names.CARD_FILE

    def _directory(self, rank: int) -> Path:
        return self.run_dir / names.learner_directory(rank)

    async def _listing(self, url: str) -> dict[str, dict[str, Any]]:
        content = bytearray()
        await _get(self.session, self.access, url, content.extend, MAX_LISTING_BYTES, "its list of files is too long")
        try:
            entries = json.loads(content)
        except RecursionError as error:
            raise ResponseError("its list of files is nested too deeply") from error
        if not isinstance(entries, list):
            raise ResponseError("its list of files is not a JSON list")
        # Accept known names only, so that an untrusted name never becomes a path.
        return {
            name: entry
            for entry in entries
            if isinstance(entry, dict) and _is_known_name(name := entry.get("path", "")) and _is_valid_entry(entry)
        }

    async def _file(self, url: str, target: Path, announced: dict[str, Any]) -> None:
        if await asyncio.to_thread(_matches, target, announced):
            return
        size = announced["bytes"]
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f".{target.name}.{os.getpid()}.partial")
        try:
            with partial.open("wb") as file:
                await _get(self.session, self.access, url, file.write, size, f"{target.name} is longer than announced")
                received = file.tell()
            if not await asyncio.to_thread(_matches, partial, announced):
                raise ResponseError(f"size or checksum mismatch in {target.name}: {received:,} of {size:,} bytes")
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)


async def _get(
    session: aiohttp.ClientSession,
    access: Access,
    url: str,
    write: Callable[[bytes], object],
    max_bytes: int,
    too_large: str,
) -> None:
    """Pass the body at `url`, which lacks its scheme, to `write`. `too_large` is the error beyond `max_bytes`."""
    scheme, options = "http", dict[str, Any](headers=access.headers())
    if (certificate := access.certificate) is not None:
        scheme = "https"
        options |= {"ssl": certificate.build_context(is_server=False), "server_hostname": certificate.name}
    try:
        await http_client.get(session, f"{scheme}://{url}", write, max_bytes=max_bytes, **options)
    except http_client.StatusError as error:
        raise ResponseError(UNFINISHED if error.status == 409 else str(error)) from error
    except http_client.TooLargeError as error:
        raise ResponseError(too_large) from error


def _is_known_name(name: object) -> bool:
    return name in SERVED or (
        isinstance(name, str) and (live_files.is_event_file(name) or frozen_files.is_frozen(name))
    )


def _is_valid_entry(entry: dict[str, Any]) -> bool:
    size, digest = entry.get("bytes"), entry.get("sha256")
    return isinstance(size, int) and 0 <= size <= MAX_FILE_BYTES and isinstance(digest, str)


def _matches(path: Path, announced: dict[str, Any]) -> bool:
    try:
        return bool(path.stat().st_size == announced["bytes"] and hash_model(path) == announced["sha256"])
    except FileNotFoundError:
        return False
