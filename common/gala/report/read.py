"""Reads run directories.

Reports are often written during a run or after a crash, so a truncated last line, a missing learner or a null in place
of a number is normal. None of these raises: unreadable data is skipped, and unreadable lines are counted.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from gala import names
from gala.algorithms import ALGORITHMS, GALA_A2C, UNKNOWN
from gala.errors import UsageError, translate_read_errors
from gala.formats import metric_records
from gala.report import thinning
from gala.support import safe_json
from gala.support.safe_json import items, json_file, json_object, mapping, text

Record = Mapping[str, Any]

MAX_NUMBER: Final = 1e150
"""Larger values count as missing. No measurement is this large, and the limit keeps axes and variances finite."""
SET_BACK_SECONDS: Final = 1.0
"""A backward jump in time above this means the clock was set back. Smaller ones come from threads writing out of order.
"""
MAX_TRAIN_RECORDS: Final = 32_768
"""The train records that a thinned run keeps, of all learners together. Each takes about 8 kB of memory."""
MIN_LEARNER_RECORDS: Final = 512
"""A learner's least share of them, so that its curves stay detailed in a run with very many learners."""
RECENT_GAPS: Final = 4
"""The intervals between a learner's last train records that show how often it reports."""
RUN_FILES = (names.SPEC_FILE, names.PLAN_FILE, names.RUN_FILE)


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerRecords:
    """One learner's records in the order written, across all its restarts."""

    rank: int
    train: tuple[Record, ...] = ()
    evaluations: tuple[Record, ...] = ()
    events: tuple[Record, ...] = ()
    unreadable_lines: int = 0
    """The number of complete lines that are not JSON objects. A truncated last line is not counted."""
    stride: int = 1
    """`train` has every `stride`-th record, and the first and last of each process."""

    @property
    def last(self) -> Record:
        """The last train record; empty if there is none yet."""
        return self.train[-1] if self.train else {}

    @property
    def incarnations(self) -> tuple[int, ...]:
        """The process incarnations seen, in order."""
        seen = (get_integer(record, "incarnation") for record in (*self.events, *self.train))
        return tuple(dict.fromkeys(value for value in seen if value is not None))


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One run directory. Every mapping is empty if its file is missing or unreadable."""

    directory: Path
    name: str
    document: Record
    """galarun.yaml"""
    plan: Record
    state: Record
    """run.json"""
    card: Record
    """final/card.json, which exists once the run has finished."""
    learners: tuple[LearnerRecords, ...]

    @property
    def spec(self) -> Record:
        """The spec in camelCase, from the first of galarun.yaml, card.json, plan.json that has one."""
        return next(filter(None, (mapping(file, "spec") for file in (self.document, self.card, self.plan))), {})

    @property
    def environment(self) -> str:
        """The environment's id, or "" if the spec is unknown."""
        return text(self.spec, "environment", "id")

    @property
    def algorithm(self) -> str:
        """The algorithm's name; GALA-A2C if the spec has none."""
        return text(self.spec, "algorithm") or GALA_A2C

    @property
    def has_trainer(self) -> bool:
        """Whether the run uses a custom trainer instead of a built-in policy."""
        return bool(mapping(self.spec, "trainer"))

    @property
    def gossips(self) -> bool:
        """Whether its learners mix parameters with their neighbours'."""
        return ALGORITHMS.get(self.algorithm, UNKNOWN).gossips

    @property
    def centre(self) -> str | None:
        """The role of rank 0 if it is a central rank without simulators; otherwise None."""
        return ALGORITHMS.get(self.algorithm, UNKNOWN).server_role

    @property
    def ends_at(self) -> int | None:
        """The step count of the policy whose score stopped the run early; otherwise None."""
        return get_integer(self.plan, "endsAtSteps")

    @property
    def total_steps(self) -> int:
        """The step count at which the run ends or has ended; 0 if unknown."""
        return self.ends_at or get_integer(self.spec, "totalSteps") or 0

    def role(self, rank: int) -> str:
        """Return a rank's role from the plan, or else from the algorithm; "" if unknown."""
        planned = [text(entry, "role") for entry in items(self.plan, "learners") if get_integer(entry, "rank") == rank]
        return next(filter(None, planned), ALGORITHMS.get(self.algorithm, UNKNOWN).role(rank))

    @property
    def ranks(self) -> frozenset[int]:
        """The ranks in the current plan, or those found on disk if there is no plan."""
        planned = {rank for entry in items(self.plan, "learners") if (rank := get_integer(entry, "rank")) is not None}
        return frozenset(planned or {learner.rank for learner in self.learners})

    @property
    def num_learners(self) -> int:
        """Learners planned, or seen on disk if there is no plan."""
        return len(self.ranks)

    @property
    def evaluations(self) -> tuple[Record, ...]:
        """Evaluations of all learners, in the order of global steps."""
        found = [record for learner in self.learners for record in learner.evaluations]
        return tuple(
            sorted(found, key=lambda record: (get_integer(record, "globalSteps") or 0, get_number(record, "time")))
        )

    @property
    def wall_seconds(self) -> float:
        """The time from the first to the last train record, excluding stops of the whole run; NaN without records."""
        walls = (get_number(learner.last, "wallSeconds") for learner in self.learners)
        return max((wall for wall in walls if not math.isnan(wall)), default=math.nan)

    @property
    def trained_until(self) -> float:
        """The Unix time of the last train record; 0 without any."""
        return max((safe_json.number(learner.last, "time") or 0.0 for learner in self.learners), default=0.0)

    @property
    def global_steps(self) -> int:
        """The total steps of all learners: the highest count in any last record or the card."""
        known = [get_integer(self.card, "globalSteps")]
        known += [get_integer(learner.last, "globalSteps") for learner in self.learners]
        return max((value for value in known if value is not None), default=0)


def get_number(record: object, *path: str) -> float:
    """Return the number at `path`; NaN if it is missing, not a number or beyond MAX_NUMBER."""
    value = safe_json.number(record, *path)
    return value if value is not None and abs(value) <= MAX_NUMBER else math.nan


def get_integer(record: object, *path: str) -> int | None:
    """Return the number at `path` as an int; None if it is missing or not a number."""
    value = get_number(record, *path)
    return None if math.isnan(value) else int(value)


def get_numbers(record: object, *path: str) -> list[float]:
    """Return the valid numbers in the list at `path`; see `get_number`."""
    value = safe_json.at(record, *path)
    found = [get_number(item) for item in value] if isinstance(value, list) else []
    return [item for item in found if not math.isnan(item)]


def read_run(directory: Path) -> Run:
    """Read one run directory, with every record.

    Raises:
        UsageError: `directory` does not exist, is not a run or cannot be read.
    """
    return _read_run(directory, lambda rank, path, _: _collect(rank, read_lines(path)))


def read_thinned_run(directory: Path) -> Run:
    """Like `read_run`, but keep about `MAX_TRAIN_RECORDS` train records at most. Evaluations are complete."""
    return _read_run(directory, _read_thinned)


def read_latest(directory: Path) -> Run:
    """Like `read_run`, but read only from each learner's last few train records on, at any length of the run."""
    return _read_run(directory, lambda rank, path, _: _collect(rank, _read_end(path)))


def _read_run(directory: Path, read_learner: Callable[[int, Path, int], LearnerRecords]) -> Run:
    """Read a run. `read_learner` is called with a rank, its metrics file and the number of learners."""
    with translate_read_errors(directory):
        _require_run(directory)
    folders = names.find_learners(directory).items()
    document = _read_yaml(directory / names.SPEC_FILE)
    plan = json_file(directory / names.PLAN_FILE)
    card = json_file(directory / names.FINAL_DIRECTORY / names.CARD_FILE)
    candidates = (text(document, "metadata", "name"), text(plan, "runName"), text(card, "run"))
    return Run(
        directory=directory,
        name=next((name for name in candidates if name), directory.resolve().name),
        document=document,
        plan=plan,
        state=json_file(directory / names.RUN_FILE),
        card=card,
        learners=tuple(read_learner(rank, folder / names.METRICS_FILE, len(folders)) for rank, folder in folders),
    )


def _require_run(directory: Path) -> None:
    if not directory.is_dir():
        what = "it is a file" if directory.exists() else "there is no such folder"
        raise UsageError(f"{directory}: not a run directory: {what}; give a folder such as runs/pong")
    if not any((directory / name).is_file() for name in RUN_FILES) and not names.find_learners(directory):
        lacks = f"no {', '.join(RUN_FILES)} or learner-<rank>/ in it"
        raise UsageError(f"{directory}: not a run directory: {lacks}; give a folder such as runs/pong")


def _read_thinned(rank: int, path: Path, num_learners: int) -> LearnerRecords:
    lines, stride = thinning.thin_lines(_iter_lines(path), max(MIN_LEARNER_RECORDS, MAX_TRAIN_RECORDS // num_learners))
    return _collect(rank, _parse_lines(lines), stride)


def _read_end(path: Path) -> list[Record]:
    """Return the train records that span `RECENT_GAPS`, and the records among and after them."""
    records: list[Record] = []
    num_train = 0
    with contextlib.suppress(OSError), path.open("rb") as file:
        for record in filter(None, map(json_object, thinning.iter_lines_backwards(file))):
            records.append(record)
            num_train += text(record, "kind") == "train"
            if num_train > RECENT_GAPS:
                break
    return records[::-1]


def _collect(rank: int, parsed: Iterable[Record | None], stride: int = 1) -> LearnerRecords:
    kinds: dict[str, list[Record]] = {"train": [], "evaluation": [], "event": []}
    lines = list(parsed)
    records = [record for record in lines if record is not None]
    for record in _correct_clock_jumps(records):
        if text(record, "kind") in kinds:
            kinds[text(record, "kind")].append(record)
    return LearnerRecords(
        rank=rank,
        train=tuple(map(metric_records.migrate, kinds["train"])),
        evaluations=tuple(_drop_superseded(kinds["evaluation"])),
        events=tuple(kinds["event"]),
        unreadable_lines=len(lines) - len(records),
        stride=stride,
    )


def _drop_superseded(evaluations: Sequence[Record]) -> list[Record]:
    """Drop the evaluations of progress that was lost when the learner resumed from a checkpoint."""
    least: dict[str, float] = {}
    kept = []
    for record in reversed(evaluations):
        mode, steps = text(record, "mode"), get_number(record, "globalSteps")
        if not steps >= least.get(mode, math.inf):
            least[mode] = steps
            kept.append(record)
    return kept[::-1]


def _correct_clock_jumps(records: Iterable[Record]) -> Iterator[Record]:
    """Yield the records with `time` corrected where the machine's clock was set back.

    Within a process, time then advances by the learner's `wallSeconds`. Between processes it advances by a millisecond,
    because the downtime is unknown. The recorded time is used again once it has caught up.
    """
    last: Record = {}
    for record in records:
        moment, before = get_number(record, "time"), get_number(last, "time")
        if moment < before - SET_BACK_SECONDS:
            is_same = get_integer(record, "incarnation") == get_integer(last, "incarnation")
            passed = get_number(record, "wallSeconds") - get_number(last, "wallSeconds") if is_same else 0.0
            record = {**record, "time": before + (passed if passed > 0 else 1e-3)}
        yield record
        if not math.isnan(moment):
            last = record


def read_lines(path: Path) -> Iterator[Record | None]:
    """Yield the JSON object on each line, or None for a complete line that is not one."""
    return _parse_lines(_iter_lines(path))


def _iter_lines(path: Path) -> Iterator[bytes]:
    with contextlib.suppress(OSError), path.open("rb") as file:
        yield from file


def _parse_lines(lines: Iterable[bytes]) -> Iterator[Record | None]:
    for line in lines:
        if line.strip() and ((value := json_object(line)) is not None or line.endswith(b"\n")):
            yield value


def _read_yaml(path: Path) -> Record:
    try:
        value = yaml.safe_load(path.read_bytes())
    except OSError, ValueError, yaml.YAMLError, RecursionError:
        return {}
    return value if isinstance(value, dict) else {}
