"""The results pipeline inside a finished learner, for a run whose results pod cannot start (a quota, full nodes).

The operator picks one learner and posts /finalize to it. The work runs on a thread of the learner's process, which has
torch loaded already: a second process might not fit into the pod's memory limit.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import Any

from gala.formats import worker_status
from gala.plan import RunPlan
from gala.storage import StorageRefusedError
from gala_worker.results.server import PipelineStatus
from gala_worker.system.network.access import NOBODY, Access

log = logging.getLogger(__name__)


class HostedResults:
    """Implements `observability.server.ResultsHost`."""

    def __init__(self, plan: RunPlan, run_dir: Path, access: Access = NOBODY) -> None:
        self._plan = plan
        self._run_dir = run_dir
        self._access = access
        self._results = PipelineStatus(plan)
        self._thread: threading.Thread | None = None
        self._has_crashed = False

    @property
    def is_serving(self) -> bool:
        """Whether the final model has been made here. This pod may then have the only copy."""
        is_storing = self._results.status()[worker_status.STATE] == "storing" and not self._has_crashed
        return is_storing or self._results.archive is not None

    def start(self) -> None:
        """Start the work in the background, unless it has been started."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="results", daemon=True)
            self._thread.start()

    def status(self) -> Mapping[str, Any] | None:
        """Return the progress for /status; None after a crash, so that the operator picks another learner."""
        if self._thread is None:
            return {worker_status.STATE: worker_status.IDLE}
        return None if self._has_crashed else self._results.status()

    def open_archive(self) -> tuple[AsyncGenerator[bytes], int] | None:
        """Return the archive's chunks and length; None until the model is made."""
        archive = self._results.archive
        return None if archive is None else (archive.chunks(), archive.num_bytes)

    def _run(self) -> None:
        log.info("making the final model in this pod")
        try:
            # Imported here because few learners need them, and every learner's start would pay for them.
            from gala_worker.results.download import DownloadTimeouts
            from gala_worker.results.pipeline import make_result

            make_result(self._run_dir, self._plan, self._results, DownloadTimeouts(), access=self._access)
        except StorageRefusedError as error:  # another learner would be refused too
            log.error("%s", error)
            self._results.mark_failed(str(error))
        except Exception, SystemExit:  # an environment may call sys.exit()
            log.exception("cannot make the final model in this pod")
            self._has_crashed = True
