"""Entry point of `python -m gala_worker.bootstrap MODULE [ARGS]`, the first program of a pod with `spec.code`.

It fetches the bundle, checks its hash, unpacks it and installs the requirements, all below the temporary folder. Then
it becomes `python -m MODULE [ARGS]`, with the code as its working directory.

Outages of the storage and of the package index are waited out for as long as the pod's startup probe allows.

Exit codes: 2 if the code cannot be used, with the reason as the last line of stderr; 1 if a retry may help.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import tenacity
from humanize import naturalsize

from gala import names, spec, storage
from gala.code import activation, bundle
from gala.code.bundle import PackedBundle
from gala.code.requirements import IndexUnavailableError
from gala.errors import GalaError, UsageError, describe_io_error
from gala.plan import RunPlan
from gala.spec.code import SETUP_SECONDS
from gala.storage.backend.errors import backoff_seconds
from gala.support import atomic
from gala_worker.system.config import ResultsConfig

log = logging.getLogger("gala_worker.bootstrap")

DOWNLOAD_SECONDS: Final = 420.0
"""Time allowed for the bundle to appear in the storage. With the operator's default storage, `gala submit` can upload
it only after the run exists."""
INSTALL_SECONDS: Final = SETUP_SECONDS - DOWNLOAD_SECONDS - 120
"""pip is stopped before the startup probe gives up, so that its last lines are reported."""
OUTAGE_SECONDS: Final = SETUP_SECONDS - 120
"""No attempt begins later than this after the start, so that the pod ends with the outage as its last line."""
MAX_BACKOFF_SECONDS: Final = 60.0
POLL_SECONDS: Final = 2.0


def main(arguments: Sequence[str]) -> int:
    """Set the run's code up and execute the module. Returns only on failure, with the exit code."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    for number in (signal.SIGTERM, signal.SIGINT):  # PID 1 of a container ignores signals that it does not handle
        signal.signal(number, lambda number, frame: sys.exit(128 + number))
    try:
        if not arguments:
            raise UsageError("usage: python -m gala_worker.bootstrap MODULE [ARGS]")
        config = ResultsConfig.from_environment(os.environ)
        variables = set_up(config.plan_file, config.output_dir, Path(names.CODE_MOUNT))
        if folder := variables.get(activation.ENV_DIRECTORY):
            os.chdir(folder)
        # -P, so that the user's files do not shadow the modules that GALA imports.
        os.execve(sys.executable, [sys.executable, "-P", "-m", *arguments], os.environ | variables)
    except GalaError as error:
        print(error, file=sys.stderr)  # noqa: T201 the operator shows the last line
        return error.exit_code
    except OSError as error:
        print(describe_io_error("the setup of spec.code", error), file=sys.stderr)  # noqa: T201 likewise
        return 1


def set_up(plan_file: Path, output_dir: Path, mount: Path) -> dict[str, str]:
    """Unpack the plan's code and install its requirements. Return the variables that activate them.

    The bundle is also written to the run's folder, from where it reaches the storage and `gala fetch`.

    Raises: GalaError, OSError.
    """
    plan = RunPlan.from_json(plan_file.read_text(encoding="utf-8"))
    code = plan.spec.code
    if code is None:
        return {}
    packed, deadline = None, time.monotonic() + OUTAGE_SECONDS
    if (section := code.bundle) is not None:
        data = _read_mounted(section, mount) if section.object_names else _download(plan, section, deadline)
        packed, kept = PackedBundle(data=data), output_dir / bundle.locate(section.sha256)
        log.info("code: %s, sha256 %s", naturalsize(len(data), binary=True), section.sha256)
        if not kept.is_file() or kept.read_bytes() != data:
            atomic.make_folder(kept.parent)
            # Pods may share this volume and all be process 1, so the usual temporary name would not be unique.
            with tempfile.TemporaryDirectory(prefix=".", dir=kept.parent) as private:
                atomic.write_file(Path(private, kept.name), data)
                Path(private, kept.name).replace(kept)
    cache = Path(tempfile.gettempdir(), "gala-code")
    return _outlast_outages(
        lambda: activation.set_up(code, packed, cache, echo=log.info, seconds=INSTALL_SECONDS),
        "the package index",
        deadline,
    )


def _outlast_outages[Result](action: Callable[[], Result], awaited: str, deadline: float) -> Result:
    """Call `action` until it meets no outage. At the monotonic time `deadline`, raise the outage's error."""

    def report(state: tenacity.RetryCallState) -> None:
        error = state.outcome and state.outcome.exception()
        log.warning("waiting for %s, next attempt in %.0f s: %s", awaited, state.upcoming_sleep, error)

    return tenacity.Retrying(
        retry=tenacity.retry_if_exception_type((storage.StorageError, IndexUnavailableError)),
        wait=lambda state: backoff_seconds(state.attempt_number, MAX_BACKOFF_SECONDS),
        stop=tenacity.stop_before_delay(deadline - time.monotonic()),
        before_sleep=report,
        reraise=True,
    )(action)


def _read_mounted(section: spec.Bundle, mount: Path) -> bytes:
    parts = []
    for part, name in enumerate(section.object_names):
        try:
            parts.append((mount / section.name_part(part)).read_bytes())
        except FileNotFoundError as error:
            raise UsageError(
                f"spec.code.bundle: {name} has no key {section.name_part(part)}; use `gala submit`, or apply "
                "all manifests of `gala submit --dry-run`"
            ) from error
    data = b"".join(parts)
    bundle.verify(data, section.sha256, section.object_names[0])
    return data


def _download(plan: RunPlan, section: spec.Bundle, deadline: float) -> bytes:
    if plan.spec.storage is None:
        raise UsageError("spec.code.bundle: has no secretName, and the run has no storage; use `gala submit`")
    store, path = (
        storage.open_store(storage.run_uri(plan.spec.storage.uri, plan.run_name)),
        bundle.locate(section.sha256),
    )
    due, is_reported = time.monotonic() + DOWNLOAD_SECONDS, False
    while (data := _outlast_outages(lambda: store.read(path), "the storage of the code bundle", deadline)) is None:
        if time.monotonic() >= due:
            raise UsageError(f"spec.code.bundle: {store.uri}/{path} is missing; submit the run from its folder")
        if not is_reported:
            log.warning("waiting for the code bundle to appear at %s/%s", store.uri, path)
            is_reported = True
        time.sleep(POLL_SECONDS)  # the storage sends no notifications
    bundle.verify(data, section.sha256, f"{store.uri}/{path}")
    return data


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
