"""The results pipeline's use of the run's storage: reading what the learners have stored, and storing the result.

An outage never fails the pipeline. Steps that need the storage wait for it, and show the outage in /status.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from gala import names, storage
from gala.algorithms import ALGORITHMS
from gala.errors import SupersededError, describe_exception
from gala.formats import model_card, traces, worker_status
from gala.plan import RunPlan
from gala.spec.checks.former_defaults import list_changed_defaults
from gala.support.safe_json import at, count, json_file
from gala_worker.checkpointing import best_model
from gala_worker.results.report_process import write_report
from gala_worker.results.server import PipelineStatus
from gala_worker.storage import peers, run_files
from gala_worker.storage.learner import FLUSHED, acquire_lease, open_run_store

log = logging.getLogger(__name__)


MODEL: Final = f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}"
CARD: Final = f"{names.FINAL_DIRECTORY}/{names.CARD_FILE}"
RESULT_FILES: Final = (MODEL, traces.PATH, CARD)
"""In the order of storing."""
RECORD_FILES: Final = (names.SPEC_FILE, names.CONVENTIONS_FILE, names.PLAN_FILE, names.RUN_FILE)
"""Stored once the learners no longer write them. run.json is last, since it marks the run as finished."""
POLL_SECONDS: Final = 1.0
MAX_UNANSWERED: Final = 3
"""After this many requests in a row without an answer, a learner counts as gone."""
STUCK_SECONDS: Final = 600.0
"""The longest wait for learners that cannot use a storage that this pod can use, as with expired credentials."""

_METRICS: Final = re.compile(rf"learner-\d+/{re.escape(names.METRICS_FILE)}")
_BEST_RECORD: Final = re.compile(rf"(learner-\d+/)?{re.escape(run_files.BEST_RECORD)}")


class ResultsStorage:
    """The storage of a run whose learners have finished. Methods may raise StorageRefusedError or SupersededError."""

    def __init__(self, plan: RunPlan, run_dir: Path, results: PipelineStatus, incarnation: int | None) -> None:
        self._incarnation = incarnation
        self._plan = plan
        self._run_dir = run_dir
        self._results = results
        self._store = open_run_store(plan)
        self._lease: storage.Lease | None = None
        self._stored_card: Mapping[str, Any] | None = None
        """That of the result that an earlier pod has stored."""
        results.storage = worker_status.StorageStatus(healthy=True)

    @property
    def model_uri(self) -> str:
        return f"{self._store.uri}/{MODEL}"

    def fetch_result(self) -> None:
        """Download this run's result if an earlier pod has stored it. During an outage, do nothing."""
        self._try(self._fetch_result)

    def fetch_learners(self, *, wait: bool) -> bool:
        """Download the stored metrics, final models and best model that the run's folder lacks.

        Returns: False if there is an outage and `wait` is false.
        """
        if not wait:
            return self._try(self._fetch_learners)
        self._retry(self._fetch_learners)
        return True

    def fetch_checkpoints(self, ranks: Collection[int]) -> None:
        """Download the newest checkpoint of these gossip learners, which may have trained apart, if possible."""
        folders = (f"{names.learner_directory(rank)}/{names.CHECKPOINTS_DIRECTORY}/" for rank in ranks)
        wanted = tuple(each for each in folders if not (self._run_dir / each).exists())  # else a live learner's
        if wanted and ALGORITHMS[self._plan.spec.algorithm].gossips:
            download = partial(storage.download_run, self._store.uri, self._run_dir, checkpoints="newest")
            self._try(lambda: download(include=lambda path: path.startswith(wanted)))

    def is_available(self) -> bool:
        """Whether the storage answers now."""
        return self._try(lambda: self._store.size(names.PLAN_FILE))

    def store(self, card: Mapping[str, Any], lost_ranks: Collection[int]) -> None:
        """Store the result, and wait until the learners have stored their last files. This outlasts any outage."""
        if card == self._stored_card:
            return
        self._results.mark_storing(f"storing the result in {self._store.uri}")
        self._retry(lambda: run_files.store_code(self._store, self._run_dir))
        self._retry(lambda: run_files.store_best(self._connect(), self._run_dir, self._plan))
        self._upload(RESULT_FILES)
        silent = self._wait_for_learners(lost_ranks)
        for rank in sorted({*silent, *lost_ranks}):  # their processes may live on, and must not write to an ended run
            self._retry(partial(self._connect().dismiss, names.learner_directory(rank)))
        self._retry(lambda: storage.copy_to_own_paths(self._connect(), keep=self._plan.spec.checkpoint.keep))
        self._retry(self._write_stored_defaults)
        self._upload(RECORD_FILES)
        # Last: if it takes this pod down, the next one finds the result stored and does not try again.
        self._store_report()

    def _write_stored_defaults(self) -> None:
        """Make this folder's plan and document show the former defaults, if the learners have resumed under them."""
        kept = run_files.keep_stored_defaults(self._store, self._plan, list_changed_defaults(self._plan.spec))
        if kept is not self._plan:
            for name in (names.SPEC_FILE, names.PLAN_FILE):
                self._store.download(name, self._run_dir / name)

    def close(self) -> None:
        """Leave the lease."""
        if self._lease is not None:
            self._lease.release()

    def _connect(self) -> storage.Lease:
        if self._lease is None:
            self._lease = acquire_lease(self._store, self._plan, names.ROLE_RESULTS, self._incarnation)
        return self._lease

    def _attempt[T](self, action: Callable[[], T]) -> T:
        """Call `action` while holding the lease, and show in /status whether the storage has answered."""
        try:
            self._connect().check()
            result = action()
        except storage.StorageError as error:
            self._results.storage = worker_status.StorageStatus(healthy=False, message=str(error))
            raise
        self._results.storage = worker_status.StorageStatus(healthy=True)
        return result

    def _try(self, action: Callable[[], object]) -> bool:
        try:
            self._attempt(action)
        except storage.StorageError as error:
            log.warning("%s", error)
            return False
        return True

    def _retry(self, action: Callable[[], object]) -> None:
        storage.retry(lambda: self._attempt(action), report=log.warning)

    def _fetch_result(self) -> None:
        plan = self._plan
        record, card = (storage.read_json(self._store, path) for path in (names.RUN_FILE, CARD))
        is_ours = record.get("uid") == plan.run_uid == card.get("uid") and record.get("state") == "finished"
        if is_ours and (count(card, "globalSteps") or 0) >= plan.total_steps:
            for path in (best_model.MODEL, run_files.BEST_RECORD, *RESULT_FILES, *RECORD_FILES, names.REPORT_FILE):
                self._store.download(path, self._run_dir / path)
            model = self._run_dir / MODEL
            if damage := model_card.describe_damage(model, card) if model.is_file() else "is missing":
                log.warning("%s %s; making it again", self.model_uri, damage)
                (self._run_dir / CARD).unlink(missing_ok=True)
            self._stored_card = None if damage else card

    def _fetch_learners(self) -> None:
        """Download in advance what the learners serve too, so that one that has gone is not left out."""
        stored = storage.RunFiles(self._store)
        run_files.fetch_frozen_weights(stored, self._run_dir)
        wanted = [path for path in stored.files if _METRICS.fullmatch(path)]
        for final in self._find_final_models(stored):
            wanted += [f"{final}/{names.MODEL_RECORD_FILE}", f"{final}/{names.MODEL_FILE}"]
        for path in wanted:
            if not (self._run_dir / path).exists():  # on a shared volume it may be a live learner's file
                stored.download(path, self._run_dir / path)
        self._fetch_best(stored)

    def _find_final_models(self, stored: storage.RunFiles) -> list[str]:
        """Return the folders of the learners' stored final models that may be averaged.

        One from before the run was extended may not. One whose process has been replaced since may have trained alone,
        and counts only if there is no other.
        """
        current, replaced = list[str](), list[str]()
        for rank in self._plan.stateful_ranks:
            final = f"{names.learner_directory(rank)}/{names.FINAL_DIRECTORY}"
            record = storage.read_json(stored, path := f"{final}/{names.MODEL_RECORD_FILE}")
            if (
                record.get("uid") == self._plan.run_uid
                and (count(record, "globalSteps") or 0) >= self._plan.total_steps
            ):
                writer = stored.files[path].pieces[-1].session
                is_replaced = any(
                    each.member == writer.member and each.incarnation > writer.incarnation
                    for each in stored.sessions.all
                    if each.generation == writer.generation
                )
                (replaced if is_replaced else current).append(final)
        return current or replaced

    def _fetch_best(self, stored: storage.RunFiles) -> None:
        """Download the top stored model as the run's best. It may be of a rank that has left the run."""
        uids = self._connect().uids
        records = [path for path in stored.files if _BEST_RECORD.fullmatch(path)]
        scores = {path: best_model.read_score(storage.read_json(stored, path), *uids) for path in records}
        local = best_model.read_score(json_file(self._run_dir / run_files.BEST_RECORD), self._plan.run_uid)
        if max(scores.values(), default=-math.inf) > local:
            folder = max(scores, key=scores.__getitem__).removesuffix(run_files.BEST_RECORD)
            for path in (best_model.MODEL, run_files.BEST_RECORD):
                stored.download(folder + path, self._run_dir / path)
            run_files.adopt_best(self._run_dir, self._plan, uids)

    def _upload(self, paths: tuple[str, ...]) -> None:
        for path in paths:
            if (self._run_dir / path).is_file():
                self._retry(partial(self._connect().replace, path, (self._run_dir / path).read_bytes()))

    def _store_report(self) -> None:
        self._results.mark_storing("writing the report")
        try:
            write_report(self._run_dir)
            self._upload((names.REPORT_FILE,))
        except SupersededError:
            raise
        except Exception as error:  # `gala report` can make the page later
            log.warning("the result is stored without a report: %s", describe_exception(error))

    def _wait_for_learners(self, lost_ranks: Collection[int]) -> list[int]:
        """Wait until the learners that answer have stored their last files. Return the ranks that do not answer."""
        waiting, unanswered = set(self._plan.ranks), Counter(dict.fromkeys(lost_ranks, MAX_UNANSWERED - 1))
        stuck_since = time.monotonic()
        while True:
            statuses = peers.read_statuses(self._plan, waiting)
            for rank in list(waiting):
                unanswered[rank] = 0 if rank in statuses else unanswered[rank] + 1
                if unanswered[rank] >= MAX_UNANSWERED or (rank in statuses and not _is_flushing(statuses[rank])):
                    waiting.remove(rank)
            if not waiting:
                break
            reports = (worker_status.storage(statuses.get(rank, {})) for rank in waiting)
            if any(each and each.healthy for each in reports) or not self.is_available():
                stuck_since = time.monotonic()
            elif time.monotonic() - stuck_since >= STUCK_SECONDS:
                log.warning("the learners %s cannot store their last files; going on without them", sorted(waiting))
                break
            self._results.mark_storing(f"waiting for learner {min(waiting)} to store its last files")
            time.sleep(POLL_SECONDS)  # the learners can only be polled
        return [rank for rank, times in unanswered.items() if times >= MAX_UNANSWERED]


def _is_flushing(status: dict[str, object]) -> bool:
    """Whether a learner has finished and has not stored its last files yet."""
    return status.get(worker_status.STATE) == "finished" and at(status, worker_status.STORAGE, FLUSHED) is False
