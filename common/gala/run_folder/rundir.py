"""The run directory: a run's files and the lock that guards them.

    runs/<name>/  galarun.yaml  plan.json  run.json  launcher.lock  learner-<rank>/...  final/...  report.html

The launcher or a fetch holds a lock on launcher.lock. The kernel releases it however the process exits. Other
machines may not see that lock, so its holder also keeps a `heartbeat`.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import sys
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final, Literal

from gala import names, spec
from gala.early_end import lifts_a_limit
from gala.errors import MAX_SHOWN_VALUE, RunError, SpecError, UsageError
from gala.pickled import code_file
from gala.plan import RunPlan
from gala.run_folder import heartbeat
from gala.spec.credentials import may_hold_secrets
from gala.spec.parsing import loader
from gala.support import atomic, locks, safe_json
from gala.support.arguments import spell_option, spell_switch

State = Literal["running", "suspended", "stopped", "finished", "failed"]

_REPLACED: Final = ".replaced"
"""The folder in which `--force` keeps the previous run until the new one starts training."""
_MOVING: Final = f"{_REPLACED}.moving"
"""That folder's name while entries move in or out. If a launcher finds it, its predecessor was killed mid-move."""
_DISCARDED: Final = f"{_REPLACED}.forgotten"
"""That folder's name while it is being deleted."""
_UNMOVED: Final = (names.SLURM_PREFIX, names.HEARTBEAT_PREFIX)
"""The prefixes of entries that belong to processes, and not to the run."""
_SNAPSHOT: Final = ".snapshot"
CHECKSUMS_FILE: Final = ".fetched.json"
"""The SHA-256 of each fetched file by path, which tells a later fetch what the user has edited since."""
MAX_RECORD_BYTES: Final = 1 << 19
"""An upper bound on a line of metrics.jsonl, even for a hub with edges to and from 1,023 other learners."""
MAX_PID: Final = 2**22
"""The largest process id on Linux."""


@dataclass(kw_only=True, slots=True)
class RunRecord:
    """The contents of run.json: the launcher's persistent state."""

    uid: str
    """Stable across stops and resumes; --force generates a new one."""
    state: State
    start_time: float
    """The Unix time of the first start."""
    wall_seconds: float = 0.0
    """The total running time, excluding the time between a stop and a resume."""
    worker_pids: list[int] = field(default_factory=list)
    """Lets the next launcher kill orphaned workers if this one is killed."""
    restarts: dict[int, int] | None = None
    """The restarts by rank over the whole run; None if the file's writer has not counted them."""
    is_ending: bool = False
    """Whether training is over and the final evaluation is running. Changes are refused."""
    is_stopping: bool = False
    """Whether the workers were told to stop and this launcher will not restart them. Changes are refused."""
    energy: dict[str, dict[str, str]] = field(default_factory=dict)
    """For `cpu` and `gpu`, the source of the values in energy.jsonl or the reason why they are missing."""
    jobs: list[str] = field(default_factory=list)
    """The latest Slurm jobs that have started this run or one that it replaced: `7.2` if job 7 last started it over
    after its second requeue, and `7.2+` if it had already used the name since that requeue."""

    def to_json(self) -> str:
        document = {
            "uid": self.uid,
            "state": self.state,
            "startTime": self.start_time,
            "wallSeconds": round(self.wall_seconds, 3),
            "workerPids": self.worker_pids,
        }
        if self.state in ("running", "suspended"):
            marks = {"isEnding": self.is_ending, "isStopping": self.is_stopping}
            document |= {mark: True for mark, is_set in marks.items() if is_set}
        if self.restarts is not None:
            document["restarts"] = self.restarts
        if self.energy:
            document["energy"] = self.energy
        if self.jobs:
            document["jobs"] = self.jobs
        return json.dumps(document, indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str) -> RunRecord:
        """Parse run.json. Raises: ValueError, KeyError, TypeError or RecursionError if it is invalid."""
        document = safe_json.mapping(json.loads(text))
        pids = map(safe_json.count, document.get("workerPids", []))
        restarts = {int(rank): safe_json.count(it) or 0 for rank, it in safe_json.mapping(document, "restarts").items()}
        return cls(
            uid=str(document["uid"]),
            state=document["state"],
            start_time=_parse_seconds(document["startTime"]),
            wall_seconds=_parse_seconds(document["wallSeconds"]),
            # An invalid pid cannot belong to an orphaned worker.
            worker_pids=[pid for pid in pids if pid is not None and 0 < pid <= MAX_PID],
            restarts=restarts if "restarts" in document else None,
            is_ending=bool(document.get("isEnding")),
            is_stopping=bool(document.get("isStopping")),
            jobs=list(map(str, document.get("jobs", []))),
        )


class RunDirectory:
    """Paths, files and the lock of one run."""

    def __init__(self, path: Path) -> None:
        try:
            here = Path.cwd()  # torch cannot start without a working directory either, wherever the run is
        except FileNotFoundError as error:
            raise UsageError(f"{path}: the working directory has been removed; cd to another one") from error
        # Resolve symlinks and `..` once, so that the run survives a change to the folders that led to it.
        self.path = Path(os.path.realpath(here / path.parent), path.name)
        self._lock: IO[bytes] | None = None
        self._created: list[Path] = []
        """The folders that `acquire` created, innermost first."""
        self._heartbeat_file = heartbeat.find_file(self.path)
        self._heartbeat: threading.Event | None = None

    @property
    def spec_file(self) -> Path:
        """The run's document. An active launcher applies changes to it."""
        return self.path / names.SPEC_FILE

    @property
    def plan_file(self) -> Path:
        """The plan, which the workers watch."""
        return self.path / names.PLAN_FILE

    @property
    def card_file(self) -> Path:
        """The final model's card. It exists once the run has finished."""
        return self.path / names.FINAL_DIRECTORY / names.CARD_FILE

    @property
    def snapshot_file(self) -> Path:
        """The state that an active launcher publishes; see `gala.run_folder.snapshot`."""
        return self.path / _SNAPSHOT

    @property
    def leader_file(self) -> Path:
        """The `host`, `port` and Slurm `job` of the last launcher, if it led other hosts."""
        return self.path / names.HOSTS_DIRECTORY / "leader.json"

    def read_leader(self) -> Mapping[str, Any]:
        """Read `leader_file`; empty if there is none."""
        return safe_json.json_file(self.leader_file)

    def learner(self, rank: int) -> Path:
        return self.path / names.learner_directory(rank)

    def acquire(self, report: Callable[[str], None] = lambda line: None) -> bool:
        """Take the lock, creating the folder if needed. Return False if another launcher holds it.

        If one on another machine has just been killed, it waits for up to a minute, and tells `report`.
        """
        try:
            self._created = [folder for folder in (self.path, *self.path.parents) if not folder.exists()]
            atomic.make_folder(self.path)
            lock = (self.path / names.LOCK_FILE).open("ab")
        except OSError as error:
            raise UsageError(
                f"cannot write to {self.path}: {error.strerror}; choose another folder with {spell_option('output')}"
            ) from error
        try:
            if not locks.try_lock(lock):
                lock.close()
                return False
        except OSError as error:  # Lustre and NFS may be mounted without locks
            lock.close()
            raise UsageError(
                f"cannot lock {self.path / names.LOCK_FILE}: {error.strerror}; choose a folder of another file system "
                f"with {spell_option('output')}"
            ) from error
        self._lock = lock
        with contextlib.suppress(OSError):  # a full disk is reported by whatever needs it
            self._heartbeat = heartbeat.start(self._heartbeat_file)
        with contextlib.ExitStack() as unless_acquired:
            unless_acquired.callback(self.release)
            others = heartbeat.list_others(self._heartbeat_file)
            if any(heartbeat.is_beating(file, report) for file in others):
                return False
            unless_acquired.pop_all()
        for file in (*others, self.snapshot_file):  # a launcher that was only paused ends when it misses its file
            with contextlib.suppress(OSError):
                file.unlink()
        return True

    def locate_launcher(self) -> str:
        """Return where a launcher on another machine is, such as `on node3 in Slurm job 17`; else ""."""
        return next(map(heartbeat.describe, heartbeat.list_others(self._heartbeat_file)), "")

    def read_token(self) -> str:
        """Return a random text that identifies this folder. It is kept in the lock file, which must be held."""
        assert self._lock is not None, "only the launcher that holds the lock may write to it"
        file = self.path / names.LOCK_FILE
        if not file.stat().st_size:
            self._lock.write(uuid.uuid4().hex.encode())
            self._lock.flush()
        return file.read_text(encoding="utf-8", errors="replace")

    def is_live(self, *, wait: bool = False, report: Callable[[str], None] = lambda line: None) -> bool:
        """Return whether a launcher holds the lock, without keeping it or creating anything.

        One on another machine counts for a minute after it was killed, unless `wait` takes that time to find out,
        and tells `report`.
        """
        try:
            with (self.path / names.LOCK_FILE).open("rb") as lock:
                if not locks.try_lock(lock, shared=True):
                    return True
            files = heartbeat.list_others(self._heartbeat_file)
            return any(heartbeat.is_beating(file, report) if wait else heartbeat.is_recent(file) for file in files)
        except OSError:
            return False

    def is_lock_lost(self) -> bool:
        """Return whether the lock file is gone, usually with its folder, or another machine has taken the run."""
        try:
            (self.path / names.LOCK_FILE).stat()
            if self._heartbeat is not None:
                self._heartbeat_file.stat()
        except OSError as error:  # an unresponsive file server does not mean that the file is gone
            return error.errno in (errno.ENOENT, errno.ENOTDIR)
        return False

    def is_foreign(self) -> bool:
        """Return whether the folder has contents that no launcher created."""
        records = (self.path / folder / names.RUN_FILE for folder in ("", _REPLACED, _MOVING))
        ours = any(file.exists() for file in (self.path / names.LOCK_FILE, *records))
        return self.path.is_dir() and not ours and not self.is_empty()

    def _stop_heartbeat(self) -> None:
        if self._heartbeat is not None:
            self._heartbeat.set()
            self._heartbeat = None
            with contextlib.suppress(OSError):
                self._heartbeat_file.unlink()

    def release(self) -> None:
        self._stop_heartbeat()
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def clear(self) -> None:
        """Remove everything except the lock, which must be held, and a run that was set aside.

        run.json is removed last, so that a partly cleared folder is still recognised as a run.
        """
        for entry in sorted(self._entries(), key=lambda entry: entry.name == names.RUN_FILE):
            _remove(entry)

    def remove(self) -> None:
        """Remove a run that never started, with its folder. The lock must be held, and nothing set aside."""
        self.clear()
        for meeting in self.path.glob(f"{names.SLURM_PREFIX}*"):
            shutil.rmtree(meeting, ignore_errors=True)
        self._stop_heartbeat()
        if sys.platform == "win32":  # it deletes no file that is open
            self.release()
        (self.path / names.LOCK_FILE).unlink(missing_ok=True)
        for folder in self._created or [self.path]:
            with contextlib.suppress(OSError):  # a parent may hold another run by now
                folder.rmdir()

    def set_aside(self) -> None:
        """Move everything except the lock into a hidden folder, until `restore_replaced` or `discard_replaced`.

        If a run is already set aside, the current contents never trained; they are deleted and that run is kept.
        """
        if (self.path / _REPLACED).is_dir():
            self.clear()
            return
        moving = self.path / _MOVING
        moving.mkdir()
        try:
            for entry in self._entries():
                entry.rename(moving / entry.name)
            moving.rename(self.path / _REPLACED)
        except OSError:  # a learner's folder may belong to another user
            self._move_back()
            raise

    def has_replaced(self) -> bool:
        """Return whether a run is set aside."""
        return (self.path / _REPLACED).is_dir()

    def restore_replaced(self) -> bool:
        """Replace the current contents with the run that was set aside. Return False if there is none."""
        aside = self.path / _REPLACED
        if not aside.is_dir():
            return False
        (self.path / names.RUN_FILE).unlink(
            missing_ok=True
        )  # after a crash from here on, `recover_interrupted_move` finishes the job
        self.clear()
        aside.rename(self.path / _MOVING)
        self._move_back()
        return True

    def recover_interrupted_move(self) -> None:
        """Undo or complete a move that a killed launcher left unfinished, so that the previous run is back in place."""
        if (self.path / _MOVING).is_dir():
            self._move_back()
        elif not (self.path / names.RUN_FILE).exists():
            self.restore_replaced()

    def _move_back(self) -> None:
        moving = self.path / _MOVING
        for entry in moving.iterdir():
            entry.rename(self.path / entry.name)
        moving.rmdir()

    def discard_replaced(self) -> None:
        """Delete the run that was set aside. An atomic rename comes first, so a partial deletion is never restored."""
        discarded = self.path / _DISCARDED
        with contextlib.suppress(OSError):
            (self.path / _REPLACED).rename(discarded)
        shutil.rmtree(discarded, ignore_errors=True)

    def is_empty(self) -> bool:
        """Return whether the folder holds only the lock, a run set aside, Slurm's meeting or temporary files."""
        ours = (names.LOCK_FILE, _REPLACED, *_UNMOVED, f".{names.RUN_FILE}.")
        return all(entry.name.startswith(ours) for entry in self.path.iterdir())

    def has_results(self) -> bool:
        """Return whether any learner has saved a checkpoint or a model."""
        return self.has_models() or any(self.path.glob(f"learner-*/{names.CHECKPOINTS_DIRECTORY}/*"))

    def has_models(self) -> bool:
        """Return whether any learner has saved a final model."""
        return any(self.path.glob(f"learner-*/{names.FINAL_DIRECTORY}/*"))

    def saved_steps(self) -> int:
        """Return the global steps of the newest checkpoint, from which the run would resume; 0 if there is none."""
        checkpoints = self.path.glob(f"learner-*/{names.CHECKPOINTS_DIRECTORY}/step-*")
        steps = (checkpoint.name.removeprefix("step-") for checkpoint in checkpoints)
        return max((int(text) for text in steps if text.isdecimal()), default=0)

    def _entries(self) -> list[Path]:
        assert self._lock is not None, "only the launcher that holds the lock may clear a run"
        ours = (names.LOCK_FILE, _REPLACED, _MOVING, _DISCARDED)
        entries = (entry for entry in self.path.iterdir() if not entry.name.startswith(_UNMOVED))
        return [entry for entry in entries if entry.name not in ours]

    def read_record(self) -> RunRecord | None:
        """Read run.json. Return None if it does not exist.

        Raises: RunError if it is unreadable or damaged.
        """
        path = self.path / names.RUN_FILE
        try:
            return RunRecord.from_json(path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise RunError(f"{path} cannot be read: {error.strerror or error}") from error
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise RunError(f"{path} is damaged ({error}); start over with {spell_switch('force')}") from error

    def write_record(self, record: RunRecord) -> None:
        atomic.replace(self.path / names.RUN_FILE, record.to_json().encode())

    def read_run(self) -> spec.GalaRun:
        """Read galarun.yaml. Raises: SpecError."""
        return spec.load(self.spec_file)

    def write_run(self, run: spec.GalaRun) -> None:
        document = run.document()
        atomic.replace(self.spec_file, loader.dump(document).encode(), private=may_hold_secrets(document))

    def read_planned_spec(self) -> spec.RunSpec:
        """Return the spec that the workers last used: the plan's, or that of galarun.yaml if there is no plan.

        The plan takes precedence because users edit galarun.yaml.

        Raises: SpecError if galarun.yaml is needed and invalid.
        """
        last = self.read_plan()
        return self.read_run().spec if last is None else last.spec

    def read_plan(self) -> RunPlan | None:
        """Read the last plan. Return None if it is missing or unreadable."""
        try:
            return RunPlan.from_json(self.plan_file.read_text(encoding="utf-8"))
        except OSError, ValueError, SpecError:
            return None

    def early_end(self, wanted: spec.RunSpec) -> int | None:
        """Return the steps at which the last plan ends early; None if `wanted` has more steps or lifts a limit."""
        last = self.read_plan()
        if last is None or wanted.total_steps > last.spec.total_steps:
            return None
        before, after = (each.model_dump(mode="json", by_alias=True) for each in (last.spec, wanted))
        return None if lifts_a_limit(before, after) else last.ends_at

    def read_plan_epoch(self) -> int:
        """Return the last plan's epoch, even if another version of GALA wrote it; -1 if there is none."""
        epoch = safe_json.count(safe_json.json_file(self.plan_file), "epoch")
        return -1 if epoch is None else epoch

    def write_plan(self, plan: RunPlan) -> None:
        """Replace plan.json atomically. Running workers pick up the change."""
        text = plan.to_json()
        atomic.replace(self.plan_file, text.encode(), private=may_hold_secrets(json.loads(text)))

    def protect_secrets(self) -> None:
        """Make the files private that may hold secrets, after they were copied here."""
        has_secrets = may_hold_secrets(safe_json.json_file(self.plan_file))
        documents = [self.spec_file, self.plan_file] if has_secrets else []
        for file in (self.path / code_file.FILE, *self.path.glob(f"{names.CODE_DIRECTORY}/*.tar.gz"), *documents):
            with contextlib.suppress(OSError):  # it is missing, or the file system has no modes
                file.chmod(0o600)


def read_last_records(metrics: Path) -> Iterator[dict[str, Any]]:
    """Return the records at the end of a learner's metrics.jsonl, the last one first."""
    try:
        with metrics.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - MAX_RECORD_BYTES))
            lines = file.read().splitlines()
    except OSError:
        lines = []
    return (safe_json.json_object(line) or {} for line in reversed(lines))  # the last line may be incomplete


def read_last_train_record(metrics: Path) -> dict[str, Any]:
    """Return the last `train` record in a learner's metrics.jsonl, or an empty dict."""
    return next((record for record in read_last_records(metrics) if record.get("kind") == "train"), {})


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _parse_seconds(value: Any) -> float:
    found = safe_json.number(value)
    if found is None:
        raise ValueError(f"a time must be a finite number, got {str(value)[:MAX_SHOWN_VALUE]}")
    return found
