"""The start and the end of a worker that keeps its folder in a storage."""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

from gala import names
from gala.errors import GalaError
from gala.plan import RunPlan
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.storage.learner import LearnerStorage
from gala_worker.storage.log_copy import copy_output
from gala_worker.system.config import WorkerConfig
from gala_worker.system.lifecycle.stop_flag import StopFlag

log = logging.getLogger(__name__)

CRASH_FLUSH_SECONDS: Final = 15.0
"""The longest that a failed worker waits for its files to be stored; its restart waits as long."""


@contextmanager
def use_storage(config: WorkerConfig, plan: RunPlan, stop: StopFlag) -> Iterator[tuple[LearnerStorage, RunPlan]]:
    """Restore and mirror the learner's folder, with its log. After an error, store what has been saved.

    Yields: the storage, and the plan with the stored run's conventions and defaults.
    """
    unset_file = config.plan_file.with_name(names.UNSET_FILE)
    unset = unset_file.read_text(encoding="utf-8").split() if unset_file.exists() else []
    storage = LearnerStorage(plan, config.rank, config.output_dir, config.incarnation, unset)
    with copy_output(config.learner_dir / names.LOG_FILE) as log_file, closing(storage):
        plan = storage.connect(give_up=stop.is_set)
        try:
            yield storage, plan
        except (Exception, SystemExit) as error:
            log_file.append(f"{error}\n" if isinstance(error, GalaError) else traceback.format_exc())
            until = time.monotonic() + CRASH_FLUSH_SECONDS
            with suppress(GalaError):  # the first error is the one to report
                storage.flush(give_up=lambda: stop.is_overdue() or time.monotonic() >= until)
            raise


def flush_storage(storage: LearnerStorage, heartbeat: LearnerHeartbeat, stop: StopFlag, *, is_last: bool) -> None:
    """Wait until the learner's files are stored; after a stop request, only until its deadline."""

    def give_up() -> bool:
        heartbeat.beat("storing")
        return stop.is_overdue()

    if not storage.flush(give_up, is_last=is_last):
        log.error("the grace period is over, and this learner's last files are not stored")
