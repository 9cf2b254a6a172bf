"""Starting, freezing and reading the programs that `throughput`, `algorithms` and `gpu_table` compare.

A contender is a training run, or a bare loop of part of its work. Each writes records in the format of a learner's
`metrics.jsonl`, so it is never polled while it works, and it can be frozen while another contender runs.
"""

from __future__ import annotations

import contextlib
import importlib.util
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from gala.run_folder.rundir import read_last_train_record

START_SECONDS: Final = 600.0
BENCHMARKS: Final = Path(__file__).parents[1]
SAMPLE_FACTORY_PYTHON: Final = Path(sys.prefix, "sample-factory", "bin", "python")
"""The interpreter of the environment that `make sample-factory` creates."""


class LaunchPlan(NamedTuple):
    """The commands that start a contender, and the files that it writes its records to."""

    commands: list[list[str]]
    records: list[Path]
    """One file for each learner."""


class Reading(NamedTuple):
    """One learner's step count at a point in time."""

    steps: int
    at: float
    """Seconds since the epoch."""


Prepare = Callable[[Path], LaunchPlan]
"""Builds a contender's `LaunchPlan`, given an empty working folder."""


def prepare_run(spec: str, *, learners: int, example: str | None = None, fields: Sequence[str] = ()) -> Prepare:
    """Return a contender that runs `spec` with `gala run`. The run's name must be `throughput`.

    Args:
        example: a file in examples/ that becomes the run's `spec.code`.
        fields: arguments of `--set`.
    """

    def prepare(folder: Path) -> LaunchPlan:
        file = folder / "run.yaml"
        file.write_text(spec if example is None else f"{spec}  code: {{path: code}}\n")
        if example is not None:
            (folder / "code").mkdir()
            shutil.copy(BENCHMARKS.parent / "examples" / example, folder / "code")
        records = [folder / "throughput" / f"learner-{rank}" / "metrics.jsonl" for rank in range(learners)]
        command = [sys.executable, "-P", "-m", "gala", "run", str(file), "--output", str(folder)]
        return LaunchPlan([[*command, *(f"--set={each}" for each in fields)]], records)

    return prepare


def prepare_script(file: str, *options: str, copies: int = 1, python: str = sys.executable) -> Prepare:
    """Return a contender that runs `copies` processes of a script in `speed/`. The script must use `Recorder`."""

    def prepare(folder: Path) -> LaunchPlan:
        records = [folder / f"{copy}.jsonl" for copy in range(copies)]
        command = [python, str(BENCHMARKS / "speed" / file), *options, "--records"]
        return LaunchPlan([[*command, str(file)] for file in records], records)

    return prepare


def prepare_stable_baselines3(vectorisation: str) -> Prepare:
    """Return Stable-Baselines3's A2C, with all simulators in one process ("dummy") or one each ("subprocess")."""
    return prepare_script("stable_baselines3_a2c.py", vectorisation)


def prepare_sample_factory(mode: str, precision: str) -> Prepare:
    """Return Sample Factory's APPO, in one process ("serial") or one for each component ("asynchronous")."""
    return prepare_script("sample_factory_appo.py", mode, "--precision", precision, python=str(SAMPLE_FACTORY_PYTHON))


def check_dependencies(names: list[str]) -> str | None:
    """Return an error message if one of these contenders needs a package that is not installed, else None."""
    if any(name.startswith("Sample Factory") for name in names) and not SAMPLE_FACTORY_PYTHON.exists():
        return "Sample Factory is not installed: make sample-factory, or exclude it with --only"
    if any(name.startswith("rsl_rl") for name in names) and importlib.util.find_spec("rsl_rl") is None:
        return "rsl_rl is not installed: pip install tensordict GitPython, then pip install --no-deps rsl-rl-lib"
    asked = any(name.startswith("Stable-Baselines3") for name in names)
    if not asked or importlib.util.find_spec("stable_baselines3") is not None:
        return None
    return "Stable-Baselines3 is not installed: pip install -e '.[benchmark]', or exclude it with --only"


class Contender:
    """A running contender, including all its child processes."""

    def __init__(self, folder: Path, plan: LaunchPlan) -> None:
        self.folder = folder
        self._records = plan.records
        self._log = folder / "log.txt"
        with self._log.open("wb") as log:
            self._processes = [
                subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True) for command in plan.commands
            ]

    def wait_for_readings(self, old: list[Reading] | None = None) -> list[Reading]:
        """Wait until every learner has a reading that is newer than `old`, and return the newest readings.

        Raises:
            SystemExit: a process has exited, or no reading arrived within `START_SECONDS`.
        """
        deadline = time.monotonic() + START_SECONDS
        while True:
            self.check_running(deadline)
            found = [reading for file in self._records if (reading := _read_newest(file))]
            if len(found) == len(self._records) and (old is None or all(map(Reading.__ne__, found, old, strict=False))):
                return found
            time.sleep(0.05)

    def check_running(self, deadline: float = math.inf) -> None:
        """Exit with the contender's log if one of its processes has exited, or the monotonic `deadline` has passed."""
        if (codes := self.list_exit_codes()) or time.monotonic() >= deadline:
            raise SystemExit(f"{self._log.read_text()}\nthe contender makes no progress; exit codes: {codes}")

    def list_exit_codes(self) -> list[int]:
        """Return the codes of the commands that have exited."""
        return [code for process in self._processes if (code := process.poll()) is not None]

    def freeze(self) -> None:
        """Suspend all processes."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume all processes."""
        self._signal(signal.SIGCONT)

    def terminate(self) -> None:
        """Terminate all processes. Uses SIGTERM, because a script's background jobs ignore SIGINT."""
        self.thaw()
        for process in self._processes:
            process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in self._processes:
                process.wait(60)
        self.kill()  # Stable-Baselines3's forked simulators outlive their parent

    def kill(self) -> None:
        """End all processes at once."""
        self._signal(signal.SIGKILL)
        for process in self._processes:
            process.wait()

    def count_cpu_seconds(self) -> float:
        """Return the CPU time that the processes which are still alive have used, in all their threads."""
        ticks = 0
        for pid in self._list_processes():
            with contextlib.suppress(OSError):
                ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def read_thread_seconds(self) -> dict[Path, tuple[float, float]]:
        """Return the time that each thread has run, and the time that it has waited for a core."""
        seconds = {}
        for pid in self._list_processes():
            with contextlib.suppress(OSError):
                for file in Path(f"/proc/{pid}/task").glob("*/schedstat"):
                    running, queued, _ = map(int, file.read_text().split())
                    seconds[file] = running / 1e9, queued / 1e9
        return seconds

    def _signal(self, number: signal.Signals) -> None:
        for pid in self._list_processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def _list_processes(self) -> Iterator[int]:
        sessions = {process.pid for process in self._processes}
        for folder in Path("/proc").iterdir():
            with contextlib.suppress(ValueError, ProcessLookupError):
                if os.getsid(int(folder.name)) in sessions:
                    yield int(folder.name)


@contextlib.contextmanager
def run_contender(prepare: Prepare) -> Iterator[Contender]:
    """Start a contender and yield it once it trains. On exit, terminate it and remove its files."""
    with tempfile.TemporaryDirectory() as folder:
        contender = Contender(Path(folder), prepare(Path(folder)))
        try:
            contender.wait_for_readings()
            yield contender
        finally:
            contender.terminate()


def _read_newest(file: Path) -> Reading | None:
    record = read_last_train_record(file)
    return Reading(record["steps"], record["time"]) if record else None
