"""The programs that are measured: training runs, and bare loops of a part of their work.

Each keeps the same records as a learner does (`metrics.jsonl`), so that nobody is asked while it works, and can be
frozen while others have the machine. `throughput` and `algorithms` compare them.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from gala.local.rundir import last_training

START_SECONDS: Final = 120.0
BENCHMARKS: Final = Path(__file__).parent


class Plan(NamedTuple):
    """What to start, and where it will keep its records."""

    commands: list[list[str]]
    records: list[Path]
    """One file for each learner."""


class Reading(NamedTuple):
    """One learner's decisions until a moment."""

    decisions: int
    at: float
    """Seconds since the epoch."""


Prepare = Callable[[Path], Plan]
"""Given an empty folder to work in."""


def ring(spec: str, *, learners: int) -> Prepare:
    """A real run: the launcher and its workers. The yaml calls it `throughput`."""

    def prepare(folder: Path) -> Plan:
        file = folder / "run.yaml"
        file.write_text(spec)
        records = [folder / "throughput" / f"learner-{rank}" / "metrics.jsonl" for rank in range(learners)]
        return Plan([[sys.executable, "-P", "-m", "gala", "run", str(file), "--output", str(folder)]], records)

    return prepare


def program(file: str, *options: str, copies: int = 1) -> Prepare:
    """A program of this folder that keeps `recorder`'s records, as many times at once."""

    def prepare(folder: Path) -> Plan:
        records = [folder / f"{copy}.jsonl" for copy in range(copies)]
        words = [sys.executable, str(BENCHMARKS / file), *options, "--records"]
        return Plan([[*words, str(file)] for file in records], records)

    return prepare


def stable_baselines3(vectorisation: str) -> Prepare:
    """Stable-Baselines3's A2C, its simulators in one process ("dummy") or in one each ("subprocess")."""
    return program("stable_baselines3_a2c.py", vectorisation)


def excuse(names: list[str]) -> str | None:
    """Why these contenders cannot be run here, if they cannot."""
    asked = any(name.startswith("Stable-Baselines3") for name in names)
    if not asked or importlib.util.find_spec("stable_baselines3") is not None:
        return None
    return "Stable-Baselines3 is not installed: pip install -e '.[benchmark]', or leave it out with --only"


class Contender:
    """It runs, with all the processes that it has started."""

    def __init__(self, folder: Path, plan: Plan) -> None:
        self.folder = folder
        self._records = plan.records
        self._log = folder / "log.txt"
        with self._log.open("wb") as log:
            self._processes = [
                subprocess.Popen(words, stdout=log, stderr=log, start_new_session=True) for words in plan.commands
            ]

    def readings(self, old: list[Reading] | None = None) -> list[Reading]:
        """The learners' newest, as soon as all have one, and a newer one than `old`.

        Raises:
            SystemExit: the program has ended, or there is none for a long time.
        """
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline and all(process.poll() is None for process in self._processes):
            found = [reading for file in self._records if (reading := _newest(file))]
            if len(found) == len(self._records) and (old is None or all(map(Reading.__ne__, found, old))):
                return found
            time.sleep(0.05)
        codes = [process.poll() for process in self._processes]
        raise SystemExit(f"{self._log.read_text()}\nthere are no new records of this; exit codes: {codes}")

    def freeze(self) -> None:
        """Stops it where it is."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Lets it go on."""
        self._signal(signal.SIGCONT)

    def end(self) -> None:
        """By SIGTERM: where a script runs a benchmark in the background, its programs ignore SIGINT."""
        self.thaw()
        for process in self._processes:
            process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in self._processes:
                process.wait(60)
        self._signal(signal.SIGKILL)  # Stable-Baselines3's forked simulators outlive their parent
        for process in self._processes:
            process.wait()

    def _signal(self, number: signal.Signals) -> None:
        sessions = {process.pid for process in self._processes}
        for folder in Path("/proc").iterdir():
            with contextlib.suppress(ValueError, ProcessLookupError):
                if os.getsid(int(folder.name)) in sessions:
                    os.kill(int(folder.name), number)


@contextlib.contextmanager
def running(prepare: Prepare) -> Iterator[Contender]:
    """A contender that trains already; ended in the end, and its files removed."""
    with tempfile.TemporaryDirectory() as folder:
        contender = Contender(Path(folder), prepare(Path(folder)))
        try:
            contender.readings()
            yield contender
        finally:
            contender.end()


def _newest(file: Path) -> Reading | None:
    record = last_training(file)
    return Reading(record["steps"], record["time"]) if record else None
