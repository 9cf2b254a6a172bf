"""Runs the GPU check and prints a block for a bug report. The exit code is 0 only if every check has passed."""

from __future__ import annotations

import argparse
import platform
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import torch

from gala import names
from gala.errors import GalaError
from gala.support.cores import available_cores
from gala.support.plural import format_plural
from gala_worker.finalize import package_versions
from gala_worker.gpu_check.cases import CASES
from gala_worker.gpu_check.checks import Finding, check_case
from gala_worker.system.hardware.device import choose_device, configure_torch, current_selection, settle_device

LOG_LINES: Final = 15


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the cases that `arguments` name, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m gala_worker.gpu_check", description=__doc__)
    parser.add_argument("--case", action="append", choices=CASES, help="run only this case; may be repeated")
    cases = dict.fromkeys(parser.parse_args(arguments).case or CASES)
    _show("```text")
    _show(f"GALA GPU check: {', '.join(f'{name} {version}' for name, version in package_versions().items())}")
    _show(f"machine: {platform.platform()}, {format_plural(available_cores(), 'core')}")
    try:
        verdict = _run(list(cases))
    except Exception:  # an error of CUDA is a result, and belongs in the block
        verdict = f"an error\n{traceback.format_exc().rstrip()}"
    _show(f"FAILED: {verdict}" if verdict else "PASSED")
    _show("```")
    return int(bool(verdict))


def _run(cases: list[str]) -> str:
    """Show the findings, and return what has failed, or ""."""
    device = settle_device(choose_device(0, 1))
    if device.type != "cuda":
        return f"no usable GPU: {current_selection().gpu_problem}"
    configure_torch(device)
    torch.set_num_threads(1)
    _show(_describe_gpu(device))
    folder, start, failed = Path(tempfile.mkdtemp(prefix="gala-gpu-check-")), time.monotonic(), []
    for name in cases:
        _show(name)
        for check, passed, details in _check(name, folder / name, device):
            _show(f"  {'ok' if passed else 'FAILED':<7}{check:<10} {details}")
            if not passed:
                failed.append(f"{name} {check}")
    _show(f"time: {time.monotonic() - start:.0f} s")
    if failed:
        return f"{', '.join(failed)}; the runs are in {folder}"
    shutil.rmtree(folder)
    return ""


def _check(name: str, folder: Path, device: torch.device) -> Iterator[Finding]:
    try:
        yield from check_case(CASES[name], folder, device)
    except GalaError as error:
        # A pod's files are gone once it has ended, so the logs are quoted.
        lines = [str(error)]
        for log in sorted(folder.glob(f"gpu/*/{names.LOG_FILE}")):
            lines += [f"{log.parent.name}:", *log.read_text(errors="replace").splitlines()[-LOG_LINES:]]
        yield Finding("training", False, "\n    ".join(lines))


def _describe_gpu(device: torch.device) -> str:
    gpu, (major, minor) = torch.cuda.get_device_properties(device), torch.cuda.get_device_capability(device)
    try:
        query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
        driver = subprocess.run(query, capture_output=True, text=True, timeout=30, check=True).stdout.split()[0]
    except OSError, IndexError, subprocess.SubprocessError:
        driver = "unknown"
    return (
        f"GPU: {gpu.name} (sm_{major}{minor}, {gpu.total_memory / 1e9:.0f} GB), {torch.cuda.device_count()} visible, "
        f"driver {driver}, CUDA {torch.version.cuda}, cuDNN {torch.backends.cudnn.version()}"  # type: ignore[no-untyped-call]
    )


def _show(line: str) -> None:
    print(line, flush=True)  # noqa: T201


if __name__ == "__main__":
    sys.exit(main())
