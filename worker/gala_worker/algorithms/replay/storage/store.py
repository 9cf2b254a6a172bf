"""A learner's share of the run's stored steps: it loads and writes their parts, and accounts for each step.

A learner answers for its own steps, and for those of ranks that have left (`replay_files.find_heir`). For each rank,

    lost = the steps that it has made - those in intact parts that fit the buffer - those that newer ones have replaced

With 1,500 steps made, 900 in parts and 500 replaced, 100 are lost. Stale steps that are left out are not lost. A kill
can turn the count of steps back to a checkpoint's; the rank's `tally` then tells how many were made.
"""

from __future__ import annotations

import json
import secrets
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import numpy as np

from gala import names
from gala.errors import CheckpointError, UsageError
from gala.formats import replay_files
from gala.formats.notices import Kind
from gala_worker.algorithms.base import Setup
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.algorithms.replay.steps.spaces import OtherSpacesError, check_spaces
from gala_worker.algorithms.replay.storage import tally
from gala_worker.algorithms.replay.storage.parts import BufferPart, PartRecord, read_part, read_record, write_part
from gala_worker.algorithms.replay.storage.stale_steps import FIELD, MAX_SHOWN, StaleSteps
from gala_worker.checkpointing.state import Counters
from gala_worker.system.identity.record import CodeRecord
from gala_worker.system.notices import notify

MAX_PART_BYTES: Final = 64 << 20
"""It bounds the memory that a write takes, and the steps that one damaged file costs."""
_MISSING: Final = "they were made after the last checkpoint, did not fit bufferSteps, or their files are gone"
_INCOMPLETE: Final = "; the count is incomplete, since its last process ended without a record of its last steps"
_LEFT_BEHIND: Final = "; a learner that leaves hands its steps over only through spec.storage or a shared folder"


def list_parts(folder: Path) -> list[Path]:
    """Return the parts in a folder, the oldest first."""
    return sorted(folder.glob("[0-9]*-*-*.safetensors"))


class ReplayStore:
    """Keeps a run's folder and a buffer in step. Paths are relative to that folder. Owned by the learner thread."""

    def __init__(
        self,
        setup: Setup,
        counters: Counters,
        buffer: ReplayBuffer,
        spaces: Mapping[str, Any],
        sources: CodeRecord,
        convert: Callable[[Steps], Steps],
        task: str | None,
    ) -> None:
        """`convert` is applied to the steps that are loaded."""
        self._run_dir, self._rank = setup.learner_dir.parent, setup.me.rank
        self._counters, self._buffer = counters, buffer
        self._spaces, self._sources, self._convert = json.loads(json.dumps(spaces)), sources, convert
        self._drops = setup.plan.spec.hyperparameters.drop_stale_steps
        self._peaks = setup.plan.spec.training_environment.watch.peak_names
        self.learners, self.given_up = setup.plan.spec.learners, {*setup.plan.given_up} - {self._rank}
        """See `replay_files.find_heir`. A learner that is started again may still find itself in the plan's list."""
        self.task = task
        """`PartRecord.task` of new steps. Unless a callback has named it, `load` takes that of the last stored ones."""
        self.rejected = self.stale = 0
        """The steps since the last write that the owner has not added, and the stale ones that are left out."""
        self._made: dict[str, int] = {}
        """`PartRecord.made` of every part that this process has read or written; 0 if it is unusable."""
        self._replaced = {names.learner_directory(self._rank): ("", 0)}
        self._saved, self._next_first = 0, counters.global_steps
        """`ReplayBuffer.added` at the last write, and the FIRST of the next part."""
        self._problems: list[str] = []
        self._first_steps, self._tally = counters.steps - counters.adopted, tally.Tally(setup.learner_dir)
        """This process's steps at its start."""
        self._earlier = {self._rank: (own := tally.count_made(setup.learner_dir))}
        self._may_lack_more = bool(own.steps or counters.steps) and not (own.is_exact and own.steps >= counters.steps)
        self._reported = 0
        """The lost steps that a notice has told of."""

    def _is_mine(self, path: str) -> bool:
        return replay_files.find_heir(replay_files.get_rank(path), self.learners, self.given_up) == self._rank

    def _list(self, *, mine: bool = True) -> list[str]:
        """Return the parts that this learner answers for, or those of the others, the newest first."""
        folders = map(names.learner_directory, names.find_learners(self._run_dir))
        paths = (f"{name}/{names.REPLAY_DIRECTORY}" for name in folders if self._is_mine(name) == mine)
        return replay_files.sort_parts(f"{it}/{file.name}" for it in paths for file in list_parts(self._run_dir / it))

    def check(self) -> None:
        """Raise UsageError if the last stored steps are of other spaces, unless the spec drops them."""
        for record in [] if self._drops else self._read_last_records(self._list())[:1]:
            try:
                check_spaces(record.spaces, self._spaces)
            except OtherSpacesError as error:
                raise UsageError(
                    f"the stored replay buffer {error}; undo that, or set {FIELD}=true to go on without it"
                ) from error

    def _read_last_records(self, paths: list[str]) -> list[PartRecord]:
        """Return the record of each rank's newest readable part, the newest first, and take over their accounts."""
        found: dict[int, PartRecord] = {}
        for path in paths:
            with suppress(CheckpointError):
                if (rank := replay_files.get_rank(path)) not in found:
                    found[rank] = read_record(self._run_dir / path)
        for rank, record in reversed(found.items()):
            for folder, (last, steps) in record.replaced.items():
                if (last, folder == names.learner_directory(rank)) > (self._replaced.get(folder, ("", 0))[0], False):
                    self._replaced[folder] = last, steps
            own = [replay_files.count_steps(path) for path in paths if replay_files.get_rank(path) == rank]
            if record.code is None and sum(own) >= self._buffer.capacity:  # the first format has no accounts
                self._replaced[names.learner_directory(rank)] = "", max(0, self._count_made(rank) - sum(own))
        if self.task is None and found:
            self.task = found.get(self._rank, next(iter(found.values()))).task
        if not self._made and self._rank in found:
            self._reported = found[self._rank].lost
        return list(found.values())

    def load(self, on_part: Callable[[], None] = lambda: None, least: int = 0) -> bool:
        """Add the steps of this learner's parts that are new to this process, and return whether there were any.

        If the buffer then has fewer than `least` steps, borrow the newest parts of the other learners.

        Raises: as `save`, which it calls first.
        """
        fitting = replay_files.select_newest(self._list(), self._buffer.capacity)
        new = [path for path in reversed(fitting) if path not in self._made]
        if not new and len(self._buffer) >= least:
            return False
        self.save()
        others = self._list(mine=False)
        self._read_last_records(replay_files.sort_parts([*self._list(), *others]))
        stale, of_others = StaleSteps(self._sources, self._drops), StaleSteps(self._sources, self._drops)
        before = self._buffer.added
        for path in (*new, *others):
            if (is_borrowed := not self._is_mine(path)) and (len(self._buffer) >= least or path in self._made):
                continue
            on_part()
            self._made[path] = 0
            try:
                steps, record = read_part(self._run_dir / path, self._peaks)
                check_spaces(record.spaces, self._spaces)
            except (CheckpointError, OtherSpacesError) as error:
                self._problems += [f"{path} " * isinstance(error, OtherSpacesError) + str(error)] * (not is_borrowed)
                continue
            self._made[path] = record.made
            judge = of_others if is_borrowed else stale
            if not judge.leaves_out(steps.size, record, task=self.task or ""):
                self._add(steps)
            self._next_first = max(self._next_first, int(Path(path).name.partition("-")[0]) + steps.size)
        self.stale += stale.steps
        stale.report(f"learner {self._rank}")
        return self._buffer.added > before

    def _add(self, steps: Steps) -> None:
        buffer = self._buffer
        buffer.add(self._convert(steps))
        buffer.moves += np.bincount(steps.simulators % len(buffer.moves), minlength=len(buffer.moves))
        self._saved = buffer.added

    def change_task(self, task: str) -> None:
        """Store the steps so far, and fill the buffer anew, with those of `task`."""
        with suppress(CheckpointError):  # they then count as lost, and the next checkpoint reports the disk
            self.save()
        self._buffer.clear()
        self.task, self._made, self._saved, self.stale = task, {}, 0, 0
        self.load()

    def save(self) -> None:
        """Write the steps that are new, and delete the parts whose steps the buffer has replaced.

        Raises: CheckpointError if a write fails. The next call tries again.
        """
        buffer, own = self._buffer, names.learner_directory(self._rank)
        if self._saved == buffer.added:
            return
        self.rejected += (skipped := max(0, buffer.added - len(buffer) - self._saved))
        self._saved += skipped
        mine = replay_files.sort_parts(filter(self._is_mine, self._made))
        replaced = mine[len(replay_files.select_newest(mine, buffer.capacity - (buffer.added - self._saved))) :]
        for path in reversed(replaced):
            last, steps = self._replaced.get(folder := path.partition("/")[0], ("", 0))
            self._replaced[folder] = max(last, path), steps + self._made[path] * (path > last)
        # After a fall back to an earlier checkpoint, more steps are stored than counted. They would hide a later loss.
        surplus = max(0, self._count_kept()[own] - self._count_made(self._rank))
        self._replaced[own] = self._replaced[own][0], self._replaced[own][1] - surplus
        while self._saved < buffer.added:
            most = max(1, MAX_PART_BYTES // sum(each[:1].nbytes for each in buffer.steps))
            self._write(buffer.read(self._saved, min(self._saved + most, buffer.added)))
        self._next_first = max(self._next_first, self._counters.global_steps)
        present = self._list()
        written = [path for path in present if path.startswith(f"{own}/")]
        old = {*filter(self._made.get, replaced), *replay_files.list_replaced(written, buffer.capacity)}
        for path in old.intersection(present):
            with suppress(OSError):
                (self._run_dir / path).unlink()

    def _write(self, steps: Steps) -> None:
        name = f"{self._next_first:012d}-{steps.size}-{secrets.token_hex(4)}.safetensors"
        path, made = (
            f"{names.learner_directory(self._rank)}/{names.REPLAY_DIRECTORY}/{name}",
            steps.size + self.rejected,
        )
        code, callbacks = self._sources.read(), self._sources.read_callbacks()
        record = PartRecord(self._spaces, made, code, self.task or "", self._replaced, self._reported, callbacks)
        write_part(self._run_dir / path, BufferPart(steps, record._replace(has_data=True)), self._peaks)
        self._made[path], self.rejected, self.task = made, 0, record.task
        self._saved, self._next_first = self._saved + steps.size, self._next_first + steps.size

    def _count_made(self, rank: int) -> int:
        """Return all steps that a rank has made, also those that the run has forgotten and makes again."""
        if rank not in self._earlier:
            self._earlier[rank] = tally.count_made(self._run_dir / names.learner_directory(rank))
        counters, (steps, repeated, _) = self._counters, self._earlier[rank]
        if rank != self._rank:
            return max(steps, counters.progress.get(rank, 0) + repeated)
        counters.repeated = max(repeated, steps - self._first_steps - counters.adopted)
        return counters.steps + counters.repeated

    def note_steps(self, rejected: int) -> None:
        """Record the number of steps so far, for the process that follows a kill. Some new ones may be `rejected`."""
        self.rejected += rejected
        self._tally.write(self._count_made(self._rank))

    def _count_kept(self) -> Counter[str]:
        """Return the steps that are not lost, by learner's folder."""
        kept = Counter({folder: steps for folder, (_, steps) in self._replaced.items()})
        for path, made in self._made.items():
            folder = path.partition("/")[0]
            kept[folder] += made * (path > self._replaced.get(folder, ("", 0))[0])
        kept[names.learner_directory(self._rank)] += self._buffer.added - self._saved + self.rejected
        return kept

    def count_lost(self) -> dict[int, int]:
        """Return the lost steps of each rank that this learner answers for, unless it has none."""
        kept, ranks = (
            self._count_kept(),
            sorted({self._rank, *self._counters.progress, *names.find_learners(self._run_dir)}),
        )
        mine = (rank for rank in ranks if self._is_mine(names.learner_directory(rank)))
        lost = {rank: self._count_made(rank) - kept[names.learner_directory(rank)] for rank in mine}
        return {rank: steps for rank, steps in lost.items() if steps > 0}

    def report_losses(self) -> None:
        """Put the lost steps into the counters, and give a notice if they have become more."""
        lost, problems, self._problems = self.count_lost(), self._problems, []
        self._counters.lost = total = sum(lost.values())
        is_short, self._may_lack_more = self._may_lack_more, False
        if problems or is_short or total > self._reported:
            whose = ", ".join(f"{steps:,} of learner {rank}" for rank, steps in [*lost.items()][:MAX_SHOWN])
            cause = f"{len(problems)} of its files are unusable ({problems[0]})" if problems else _MISSING
            notify(
                f"learner {self._rank} continues with {len(self._buffer):,} steps in its replay buffer, and {total:,} "
                f"are lost so far{f' ({whose})' * (has_left := bool(lost.keys() - {self._rank}))}: {cause}"
                f"{_LEFT_BEHIND * has_left}{_INCOMPLETE * is_short}",
                Kind.EXPERIENCE_LOST,
            )
        self._reported = total
