"""Replays recorded mixings to compute the exact weight of each local update in each learner's parameters.

Let u_j(s) be the local update that produced learner j's version s, y_i(v) = x_i(v - 1) + u_i(v) the message that
learner i then sends, and w its mixing weights. A trace records x_i(v) = w_ii y_i(v) + sum over messages of
w_ij y_j(v_j). From a common start x_0, and for any delays, skipped mixings and topology changes,

    x_i(v) = x_0 + sum over j, s of W_iv(j, s) u_j(s)

A row W_iv is computed from the rows of the states that were mixed. The table holds one row for each state that is still
to be mixed, and one column for each update on which those rows still differ. A column on which they agree is dropped:
later states are combinations of these rows with weights that sum to 1, so they agree on it too. The remaining
difference, times the update's norm, is added to the result's `remainder`. (A late message is compared with an earlier
version of its receiver, which then appears among the mixed states with a negative weight.)

A process that did not start from x_0 (after a restart or a join) starts from a known state plus a pseudo-update whose
norm is the distance between the two recorded parameter vectors. If a message is missing from the traces because a crash
lost the last lines, the receiver's parameters are unknown until its next snapshot, which is treated in the same way.
"""

from __future__ import annotations

import math
import weakref
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gala.studies.analysis.traces import Array, MixedMessage, ProcessTrace, TraceError, TraceSnapshot, index_snapshots

AGREED = 1e-10
"""Weights that differ by at most this count as equal."""
MAX_BYTES = 1 << 30
"""Memory limit of the rows. It is reached only if learners are many thousands of updates apart."""

Indices = npt.NDArray[np.int64]

_MessageKey = tuple[int, int, int]
"""A message's identity: sender rank, process index, version."""


@dataclass(frozen=True, slots=True)
class UpdateWeights:
    """The weight rows of all learners at one version, for n learners and C columns."""

    matrix: Array
    """[n, C], ranks ascending."""
    norms: Array
    """[C]: the norm of each update."""
    groups: Indices
    """[C]: columns of one group are different learners' updates that produced the same version."""
    learners: Indices
    """[C]: the learner that made each update, as a row index of `matrix`."""
    remainder: float
    """Sum over dropped columns of the largest difference between two weights times the update's norm."""


def propagate(
    traces: Mapping[int, tuple[ProcessTrace, ...]], versions: Collection[int]
) -> Iterator[tuple[int, UpdateWeights | str]]:
    """Yield the weights at each of `versions` for which every learner has a snapshot, or why they are unknown.

    Each learner is taken at its own such version. Results come in replay order, which need not be ascending.

    Raises:
        TraceError: the traces are inconsistent (invalid mixing weights, or a message mixed before it was sent).
    """
    if traces:
        yield from _Replay(traces, set(versions)).run()


class _WeightRow:
    """The weight of each column's update in one parameter state."""

    __slots__ = ("__weakref__", "weights")

    def __init__(self, weights: Array) -> None:
        self.weights = weights


class _WeightTable:
    """Weight rows over a shared, sliding set of columns. Rows are held by weak reference."""

    def __init__(self) -> None:
        self.count = 0
        self.remainder = 0.0
        self.norms = np.zeros(1024)
        self.labels = np.zeros((3, 1024), np.int64)
        """Learner, version and process index of each column's update; the version is -1 for a pseudo-update."""
        self._rows: weakref.WeakSet[_WeightRow] = weakref.WeakSet()

    def new_row(self, like: _WeightRow | None = None) -> _WeightRow:
        """Return a new row: zeros, or a copy of `like`."""
        row = _WeightRow(np.zeros(len(self.norms)) if like is None else like.weights.copy())
        self._rows.add(row)
        self._check_memory(len(self.norms))
        return row

    def add(self, row: _WeightRow, norm: float, label: tuple[int, int, int]) -> None:
        """Add a column for an update, with weight 1 in `row` and 0 in all other rows."""
        if self.count == len(self.norms):
            self._compact()
        row.weights[self.count] = 1.0
        self.norms[self.count] = norm
        self.labels[:, self.count] = label
        self.count += 1

    def _compact(self) -> None:
        rows = list(self._rows)
        used = np.stack([row.weights for row in rows])
        spread = used.max(axis=0) - used.min(axis=0)
        dropped = spread <= AGREED
        self.remainder += float((spread * self.norms)[dropped].sum())
        kept = np.flatnonzero(~dropped)
        capacity = len(self.norms)
        if 2 * len(kept) > capacity:
            capacity *= 2
            self._check_memory(capacity)
        self.count, room = len(kept), (0, capacity - len(kept))
        self.norms, self.labels = np.pad(self.norms[kept], room), np.pad(self.labels[:, kept], ((0, 0), room))
        for row in rows:
            row.weights = np.pad(row.weights[kept], room)

    def _check_memory(self, num_columns: int) -> None:
        if 8 * len(self._rows) * num_columns > MAX_BYTES:
            raise TraceError("the learners are too many updates apart to replay their mixings in memory")


class _TraceCursor:
    """One rank's position in its traces."""

    def __init__(self, index: int, rank: int, processes: tuple[ProcessTrace, ...]) -> None:
        self.index, self.rank, self.processes = index, rank, processes
        self.process = -1
        self.done = 0
        """The number of updates replayed in the current process."""
        self.mixing = False
        """Whether the mixing after the last update is still to be replayed."""
        self.row: _WeightRow | None = None
        """None while the parameters are unknown."""
        self.unknown = ""
        """The reason why `row` is None."""
        self.keys: list[list[tuple[_MessageKey | None, ...]]] = []
        """The mixed messages, by process and update."""

    @property
    def version(self) -> int:
        return self.processes[self.process].version + self.done

    @property
    def next_version(self) -> int | None:
        """The version of the next replay step; None at the end."""
        if self.mixing:
            return self.version
        if self.process >= 0 and self.done < len(self.processes[self.process].norms):
            return self.version + 1
        return self.processes[self.process + 1].version if self.process + 1 < len(self.processes) else None

    def find_sender(self, message: MixedMessage) -> int | None:
        """Return the index of the process that sent `message`; None if the traces do not identify it.

        The version alone is not enough: a crash loses a trace's last lines, so another process may have sent it too.
        """
        for i, process in enumerate(self.processes):
            if message.incarnation == process.incarnation or (message.incarnation is None and len(self.processes) == 1):
                return i if process.version < message.version <= process.last_version else None
        return None


class _Replay:
    """Replays all learners in an order in which every message is sent before it is mixed."""

    def __init__(self, traces: Mapping[int, tuple[ProcessTrace, ...]], versions: set[int]) -> None:
        self._learners = {
            rank: _TraceCursor(index, rank, processes) for index, (rank, processes) in enumerate(sorted(traces.items()))
        }
        chosen = {rank: index_snapshots(processes) for rank, processes in traces.items()}
        common = versions.intersection(*chosen.values())
        self._wanted = {(rank, chosen[rank][version][0], version) for rank in traces for version in common}
        self._pending: dict[int, dict[int, _WeightRow | str]] = {}
        self._table = _WeightTable()
        self._uses: Counter[_MessageKey] = Counter()
        self._messages: dict[_MessageKey, _WeightRow | None] = {}
        complete = True
        for learner in self._learners.values():
            for process in learner.processes:
                for mixed in process.mixed:
                    _check_weights(learner.rank, mixed)
                learner.keys.append([tuple(map(self._find_key, mixed)) for mixed in process.mixed])
                for keys in learner.keys[-1]:
                    self._uses.update(key for key in keys if key is not None)
                    complete = complete and None not in keys
        firsts = [processes[0] for processes in traces.values()]
        self._seed = min(firsts, key=lambda process: process.version).start
        self._reference: tuple[_WeightRow, TraceSnapshot] | None = None
        """The newest state known both as a row and as parameters; None if no process will start from it."""
        if (
            not complete
            or any(len(processes) > 1 for processes in traces.values())
            or len({x.version for x in firsts}) > 1
        ):
            self._reference = (self._table.new_row(), self._seed)

    def run(self) -> Iterator[tuple[int, UpdateWeights | str]]:
        limit = 0
        while left := [learner for learner in self._learners.values() if learner.next_version is not None]:
            moved = False
            for learner in left:
                while (version := learner.next_version) is not None and version <= limit and self._can_advance(learner):
                    moved = True
                    finished = self._advance(learner)
                    if finished is not None and len(self._pending[finished]) == len(self._learners):
                        yield finished, self._collect(finished)
            if not moved:
                later = [version for learner in left if (version := learner.next_version or 0) > limit]
                if not later:
                    raise TraceError(f"learner {left[0].rank}'s trace mixes a message before it was sent")
                limit = min(later)

    def _find_key(self, message: MixedMessage) -> _MessageKey | None:
        """Return a message's key; None if the message is not in its sender's traces."""
        sender = self._learners.get(message.rank)
        process = sender.find_sender(message) if sender else None
        return None if process is None else (message.rank, process, message.version)

    def _can_advance(self, learner: _TraceCursor) -> bool:
        if not learner.mixing:
            return True
        keys = learner.keys[learner.process][learner.done - 1]
        return all(key is None or key in self._messages for key in keys)

    def _advance(self, learner: _TraceCursor) -> int | None:
        """Replay one step. Return the learner's version if it has reached a requested snapshot."""
        if learner.mixing:
            learner.mixing = False
            self._mix(learner, learner.processes[learner.process].mixed[learner.done - 1])
            return self._record_snapshot(learner)
        if learner.process < 0 or learner.done == len(learner.processes[learner.process].norms):
            learner.process += 1
            learner.done = 0
            self._anchor(learner, learner.processes[learner.process].start)
            return None
        norm = learner.processes[learner.process].norms[learner.done]
        learner.done += 1
        learner.mixing = True
        if learner.row is not None:
            self._table.add(learner.row, norm, (learner.index, learner.version, learner.process))
        key = (learner.rank, learner.process, learner.version)
        if self._uses[key]:
            self._messages[key] = None if learner.row is None else self._table.new_row(like=learner.row)
        return None

    def _mix(self, learner: _TraceCursor, mixed: tuple[MixedMessage, ...]) -> None:
        rows: list[tuple[float, _WeightRow]] = []
        unknown = ""
        keys = learner.keys[learner.process][learner.done - 1]
        for message, key in zip(mixed, keys, strict=True):
            row = None if key is None else self._messages[key]
            if row is None:
                unknown = f"learner {message.rank}'s version {message.version}, which learner {learner.rank} mixed in,"
                unknown += " is missing from its trace"
            else:
                rows.append((message.weight, row))
        if unknown and learner.row is not None:
            learner.row, learner.unknown = None, unknown
        if learner.row is not None:
            learner.row.weights *= 1.0 - sum(weight for weight, _ in rows)
            for weight, row in rows:
                learner.row.weights += weight * row.weights
        for key in keys:
            if key is not None:
                self._uses[key] -= 1
                if self._uses[key] == 0:
                    del self._messages[key]

    def _record_snapshot(self, learner: _TraceCursor) -> int | None:
        """Record the learner's row if it is at a snapshot. Return the version if that snapshot was requested."""
        process, version = learner.processes[learner.process], learner.version
        snapshot = process.snapshots.get(version)
        if snapshot is None:
            return None
        wanted = (learner.rank, learner.process, version) in self._wanted
        if wanted:
            row = learner.unknown if learner.row is None else self._table.new_row(like=learner.row)
            self._pending.setdefault(version, {})[learner.index] = row
        if self._reference is not None:
            if learner.row is None:
                self._anchor(learner, snapshot)
            if learner.row is not None:
                self._reference = (self._table.new_row(like=learner.row), snapshot)
        return version if wanted else None

    def _collect(self, version: int) -> UpdateWeights | str:
        rows = []
        for _, row in sorted(self._pending.pop(version).items(), key=lambda item: item[0]):
            if isinstance(row, str):
                return row
            rows.append(row)
        table = self._table
        columns = slice(table.count)
        learners, versions, processes = table.labels[:, columns]
        unique = np.where(versions < 0, np.arange(table.count), 0)  # each pseudo-update forms its own group
        _, groups = np.unique(np.stack([versions, processes, unique]), axis=1, return_inverse=True)
        return UpdateWeights(
            np.stack([row.weights[columns] for row in rows]),
            table.norms[columns].copy(),
            groups.reshape(-1),
            learners.copy(),
            table.remainder,
        )

    def _anchor(self, learner: _TraceCursor, at: TraceSnapshot) -> None:
        """Restart the learner's row at snapshot `at`: the nearest known state plus a pseudo-update for the rest."""
        parameters = at.parameters()
        distance = float(np.linalg.norm(parameters - self._seed.parameters())) if at != self._seed else 0.0
        origin = None
        if distance > 0 and self._reference is not None:
            apart = float(np.linalg.norm(parameters - self._reference[1].parameters()))
            if apart < distance:
                distance, origin = apart, self._reference[0]
        if not math.isfinite(distance):
            learner.row, learner.unknown = None, f"{at.path} holds parameters that are not finite"
            return
        learner.row = self._table.new_row(like=origin)
        if distance > 0:
            self._table.add(learner.row, distance, (learner.index, -1, learner.process))


def _check_weights(rank: int, mixed: tuple[MixedMessage, ...]) -> None:
    weights = [message.weight for message in mixed]
    if any(math.isnan(weight) for weight in weights):
        raise TraceError(f"learner {rank}'s trace has no mixing weights")
    self_weight = sum(message.weight for message in mixed if message.rank == rank)
    others = sum(weights) - self_weight
    signed = all(message.weight <= 0 if message.rank == rank else message.weight >= 0 for message in mixed)
    if not (signed and -self_weight <= others + 1e-6 and others <= 1 + 1e-6):
        raise TraceError(f"learner {rank}'s trace has mixing weights that do not form an average: {weights}")
