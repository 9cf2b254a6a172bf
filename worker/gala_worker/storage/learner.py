"""The connection of a learner in a cluster to the run's storage.

    acquire the lease -> restore learner-<rank>/ -> mirror it -> fetch its replay buffer -> flush and release

All requests but those for a start state run on other threads. The learner waits only for the first attempt to connect.
If that meets an outage, the learner may train without the storage: nothing is uploaded until its folder has been
merged with the stored one.
"""

from __future__ import annotations

import contextlib
import logging
import shutil
import threading
import time
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

from gala import names, storage
from gala.algorithms import ALGORITHMS
from gala.errors import GalaError, RunError, describe_exception
from gala.formats import frozen_files, replay_files, worker_status
from gala.plan import RunPlan
from gala.storage.reader.download import download_part
from gala.support.safe_json import count, json_file
from gala_worker.checkpointing import best_model
from gala_worker.checkpointing.checkpoint import LearnerCheckpoint
from gala_worker.storage import peers, run_files, start_state

log = logging.getLogger(__name__)

POLL_SECONDS: Final = 0.2
"""Interval at which waits poll the stop flag: a signal handler can do no more than set a variable."""
RUN_FILES_SECONDS: Final = 60.0
"""Interval at which the run's best model is compared with this learner's; a save causes a comparison at once."""
BUFFER_SECONDS: Final = 240.0
"""The longest that a start waits for its replay buffer, well within the pod's startup probe. Later parts join the
buffer at the next checkpoint."""
HANDOVER_SECONDS: Final = 600.0
HANDOVER_POLL_SECONDS: Final = 10.0
"""For how long after a scale-down, and how often, a learner looks for the last steps of those that leave."""
RESERVED_BYTES: Final = 256 << 20
"""The room that other ranks' steps leave on the disk for checkpoints, or a tenth of a small one."""
FLUSHED: Final = "flushed"
"""A key of `worker_status.STORAGE`: whether a finished learner's last files are stored."""


def open_run_store(plan: RunPlan) -> storage.Store:
    """Return the folder of the plan's run in its storage. Makes no request."""
    assert plan.spec.storage is not None
    return storage.open_store(storage.run_uri(plan.spec.storage.uri, plan.run_name))


def acquire_lease(store: storage.Store, plan: RunPlan, member: str, incarnation: int | None = None) -> storage.Lease:
    """Check the storage and the run's identity, and join the run's writer, which all pods of a GalaRun share.

    Raises: StorageRefusedError, StorageError, SupersededError.
    """
    return storage.acquire(
        store,
        name=plan.run_name,
        spec=plan.spec,
        uid=plan.run_uid,
        writer=plan.run_uid,
        member=member,
        incarnation=incarnation,
        report=log.info,
    )


def _is_restored(path: str) -> bool:
    """Leave out the models: a learner that has trained through an outage may have newer ones. The buffer follows."""
    return path.partition("/")[0] not in (names.FINAL_DIRECTORY, names.BEST_DIRECTORY, names.REPLAY_DIRECTORY)


class LearnerStorage:
    """Keeps one learner's folder in the storage. The methods are for the learner thread, unless they say otherwise."""

    def __init__(
        self, plan: RunPlan, rank: int, run_dir: Path, incarnation: int | None = None, unset: Collection[str] = ()
    ) -> None:
        """Prepare the connection. `unset` lists the hyperparameters of `names.UNSET_FILE`.

        Raises: UsageError if the storage's settings are unusable.
        """
        self._plan = plan
        self._unset = unset
        self._rank = rank
        self._incarnation = incarnation
        self._run_dir = run_dir
        self._prefix = names.learner_directory(rank)
        self._folder = run_dir / self._prefix
        self._store = open_run_store(plan)
        self._lease: storage.Lease | None = None
        self._mirror: storage.Mirror | None = None
        """None until the folder has been restored."""
        self._pause_metrics: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext
        self._outage = ""
        """The error of the last attempt to connect."""
        self._error: GalaError | None = None
        """The error that ended the storage thread."""
        self._is_flushed = self._is_closed = False
        self._handover_ends = 0.0
        self._has_tried = threading.Event()
        self._may_retry = threading.Event()
        self._has_news = threading.Event()
        self._lock = threading.Lock()
        """Makes closing atomic with taking the lease and starting the mirror."""
        self._writing_run_files = threading.Lock()
        """Once this learner is flushed, the results pod writes the run's files, and no write of its own may follow."""

    def connect(self, give_up: Callable[[], bool]) -> RunPlan:
        """Try once to restore the folder, and return the plan with the stored run's conventions and defaults.

        Raises:
            StorageRefusedError: wrong credentials, a missing bucket, a different run or a second writer.
            SupersededError: a newer process of this rank has connected.
        """
        threading.Thread(target=self._run, name="storage", daemon=True).start()
        until = time.monotonic() + BUFFER_SECONDS
        while not (self._has_tried.wait(POLL_SECONDS) or give_up()):
            if self._mirror is not None and time.monotonic() >= until:
                log.warning("starting before the whole replay buffer has been downloaded")
                break
        self.check()
        return self._plan

    def keep_trying(self, pause_metrics: Callable[[], AbstractContextManager[None]]) -> None:
        """Allow further attempts to connect. Inside `pause_metrics()`, the stored metrics can be put in place."""
        self._pause_metrics = pause_metrics
        self._may_retry.set()

    def check(self) -> None:
        """Raise the error, if any, with which this learner must exit: a refusal for good, or SupersededError."""
        if self._error is not None:
            raise self._error
        if self._lease is not None:
            self._lease.check()

    def fetch_checkpoint(self, schema_hash: str, *, above_steps: int) -> LearnerCheckpoint | None:
        """Return the run's newest stored checkpoint if it has more than `above_steps`.

        Raises: StorageError during an outage; the errors of `check`.
        """
        self.check()
        if self._mirror is None:
            raise storage.StorageError(self._outage)
        return start_state.fetch_newest(self._store, schema_hash, self._folder, above_steps=above_steps)

    def will_get_state_later(self) -> bool:
        """Whether this rank can start without a state: its algorithm gives all ranks that of a rank that has one."""
        plan = self._plan
        if ALGORITHMS[plan.spec.algorithm].gossips:
            return False
        statuses = peers.read_statuses(plan, [rank for rank in plan.stateful_ranks if rank != self._rank])
        return any(count(status, worker_status.GLOBAL_STEPS) for status in statuses.values())

    def set_plan(self, plan: RunPlan) -> None:
        """Take a new plan, which the first rank then stores."""
        has_new_heirs = (plan.ranks, plan.given_up) != (self._plan.ranks, self._plan.given_up)
        if has_new_heirs and ALGORITHMS[plan.spec.algorithm].replays:
            self._handover_ends = time.monotonic() + HANDOVER_SECONDS
        self._plan = plan
        if self._mirror is not None:
            self._mirror.keep = plan.spec.checkpoint.keep
            self._mirror.buffer_steps = plan.spec.hyperparameters.buffer_capacity
        self._has_news.set()

    def on_saved(self) -> None:
        """Upload a new checkpoint or best model soon. Thread-safe."""
        if self._mirror is not None:
            self._mirror.wake()
        self._has_news.set()

    def flush(self, give_up: Callable[[], bool], *, is_last: bool = False) -> bool:
        """Wait until the files on disk are stored, or until `give_up()`, which is polled. Return whether they are.

        The learner must have stopped training: the files are then also copied to their own paths, if time permits.

        Args:
            is_last: the learner has finished. /status then shows the flush, for which the results pod waits.

        Raises: the errors of `check`.
        """
        while self._mirror is None:
            self.check()
            if give_up():
                return False
            time.sleep(POLL_SECONDS)  # the storage thread is connecting
        is_stored = self._mirror.flush(should_stop=give_up)
        if is_stored and not self._mirror.flush(should_stop=give_up, with_copies=True):
            log.warning("this learner's files are stored, but not all are at their own paths; gala fetch gets them")
        if is_stored and is_last:
            with self._writing_run_files:
                self._is_flushed = True
        return is_stored

    def status(self) -> dict[str, Any]:
        """Return the `worker_status.STORAGE` of /status. Thread-safe."""
        status = self._mirror.status() if self._mirror else worker_status.StorageStatus(not self._outage, self._outage)
        return {**status.to_json(), FLUSHED: self._is_flushed}

    def close(self) -> None:
        """Stop uploading and leave the lease."""
        with self._lock:
            self._is_closed = True
        self._may_retry.set()
        self._has_news.set()
        if self._mirror is not None:
            self._mirror.close()
        if self._lease is not None:
            self._lease.release()

    def _run(self) -> None:
        try:
            storage.retry(self._try_to_connect, report=log.warning, should_stop=lambda: self._is_closed)
            if ALGORITHMS[self._plan.spec.algorithm].replays:
                storage.retry(self._fetch_buffer, report=log.warning, should_stop=lambda: self._is_closed)
            self._has_tried.set()
            while not self._is_closed:
                self._has_news.clear()
                with contextlib.suppress(GalaError, OSError):  # the mirror's status shows the cause
                    self._store_run_files()
                if awaits := time.monotonic() < self._handover_ends:
                    with contextlib.suppress(GalaError, OSError):  # likewise
                        self._fetch_buffer()
                self._has_news.wait(HANDOVER_POLL_SECONDS if awaits else RUN_FILES_SECONDS)
        except GalaError as error:
            self._error = error
        except Exception as error:  # without this thread, the learner would train on and store nothing
            log.exception("cannot restore the learner's folder")
            self._error = RunError(f"cannot restore {self._folder} from the storage: {describe_exception(error)}")
        finally:
            self._has_tried.set()

    def _try_to_connect(self) -> None:
        if self._outage:
            self._may_retry.wait()
        try:
            self._connect()
        except storage.StorageError as error:
            self._outage = str(error)
            self._has_tried.set()
            raise

    def _connect(self) -> None:
        lease = self._lease or acquire_lease(self._store, self._plan, self._prefix, self._incarnation)
        with self._lock:
            if self._is_closed:
                lease.release()
                return
            self._lease = lease
        continued = run_files.migrate(lease, self._plan, self._unset)
        if continued != self._plan:
            if self._has_tried.is_set():
                raise RunError("the stored run has older conventions or defaults than this learner; restarting")
            self._plan = continued
        with self._pause_metrics():
            storage.restore(lease, self._folder, prefix=self._prefix, include=_is_restored)
        run_files.fetch_frozen_weights(storage.RunFiles(self._store, frozen_files.DIRECTORY), self._run_dir)
        self._restore_best(lease)
        run_files.store_description(lease, self._plan, self._run_dir)
        with self._lock:
            if not self._is_closed:
                keep, steps = self._plan.spec.checkpoint.keep, self._plan.spec.hyperparameters.buffer_capacity
                mirror = storage.Mirror(lease, self._folder, prefix=self._prefix, keep=keep, buffer_steps=steps)
                mirror.start()
                self._mirror = mirror
        log.info("storing this learner's files in %s/%s", self._store.uri, self._prefix)

    def _fetch_buffer(self) -> None:
        """Download the parts of this learner's buffer that the folder lacks, the newest first, and some to borrow."""
        stored, spec = storage.RunFiles(self._store), self._plan.spec
        paths, capacity = replay_files.sort_parts(stored.files), spec.hyperparameters.buffer_capacity
        given_up = {*self._plan.given_up} - {self._rank}
        heirs = {path: replay_files.find_heir(replay_files.get_rank(path), spec.learners, given_up) for path in paths}
        mine = replay_files.select_newest((path for path in paths if heirs[path] == self._rank), capacity)
        lacking = min(replay_files.REFILL_STEPS, capacity) - sum(map(replay_files.count_steps, mine))
        for path in (*mine, *replay_files.select_newest((it for it in paths if heirs[it] != self._rank), lacking)):
            disk, is_own = shutil.disk_usage(self._run_dir), replay_files.get_rank(path) == self._rank
            has_room = disk.free - stored.files[path].size > min(RESERVED_BYTES, disk.total // 10)
            if not self._is_closed and (is_own or has_room):
                download_part(stored, path, self._run_dir / path)

    def _restore_best(self, lease: storage.Lease) -> None:
        """Keep the better of the stored best model and one that was saved during an outage."""
        files = storage.RunFiles(self._store, f"{self._prefix}/{names.BEST_DIRECTORY}")
        stored = storage.read_json(files, f"{self._prefix}/{run_files.BEST_RECORD}")
        local = json_file(self._folder / run_files.BEST_RECORD)
        if best_model.read_score(stored, *lease.uids) > best_model.read_score(local, *lease.uids):
            for path in (best_model.MODEL, run_files.BEST_RECORD):
                files.download(f"{self._prefix}/{path}", self._folder / path)
        run_files.adopt_best(self._folder, self._plan, lease.uids)

    def _store_run_files(self) -> None:
        assert self._lease is not None
        self._lease.check()
        plan = self._plan
        with self._writing_run_files:
            if self._is_flushed:
                return
            if self._rank == plan.ranks[0]:
                run_files.store_description(self._lease, plan, self._run_dir)
            run_files.store_best(self._lease, self._folder, plan)
