"""The transfer of a run's files to a tracker: its settings, the new records of its learners, and its result."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.formats import comparison, limits
from gala.plan import RunPlan
from gala.spec.credentials import hide_credentials
from gala.support.safe_json import count, items, json_file, json_object, mapping, number, text
from gala_worker.observability.tensorboard import scalars
from gala_worker.tracking.base import Row, Source, TrackerRun
from gala_worker.tracking.thinning import Thinner

BATCH_RECORDS: Final = 64
PER_LEARNER: Final = {"meanReturn": "return", "stepsPerSecond": "steps_per_second"}
"""The keys of a `train` record that also get a curve for each learner. All other curves are shared by the learners."""
STATE_AFTER_EVENT: Final = {"started": "failed", "stopped": "stopped", "finished": None}
"""The state in which a learner leaves the run when it exits after this event. None: the results pod ends the run."""


@dataclass(slots=True)
class _Position:
    """The read position in one metrics.jsonl."""

    inode: int = 0
    offset: int = 0
    uid: str = ""
    """The run that wrote the last record. A volume may also hold those of an earlier run of the same name."""
    counts: dict[str, int] = field(default_factory=dict)
    """The records so far, by incarnation. Unlike an offset, they stay valid if the file is merged with a stored one."""
    own_counts: dict[str, int] = field(default_factory=dict)
    """The same, up to the last record that belongs to the source."""
    thinners: dict[tuple[str, str], Thinner] = field(default_factory=dict)
    """By the records' kind and mode."""


class Reporter:
    """Sends one `Source` to an open tracker run. After an error, open the run again and use a new reporter."""

    def __init__(self, source: Source, run: TrackerRun) -> None:
        self._source, self._run = source, run
        self._positions: dict[int, _Position] = {}
        self._learner_state: str | None = "stopped"
        """The state that follows from the learner's events so far, if it exits now."""

    def send_settings(self, plan: RunPlan) -> None:
        """Send the spec, without credentials and the variables of `spec.worker.env`, which may hold some."""
        spec = plan.spec.model_dump(mode="json", by_alias=True, exclude={"worker": {"env", "pod_template"}})
        self._run.configure(dict(_flatten(hide_credentials(spec), "")))

    def send_curves(self, *, is_last: bool) -> None:
        """Send the points that the tracker lacks. With `is_last`, each curve also gets its newest record."""
        if (sent := self._run.sent) is None:
            return
        for rank in self._list_ranks():
            points = self._read_points(rank, sent.setdefault(rank, {}), is_last)
            while rows := list(itertools.islice(points, BATCH_RECORDS)):
                self._run.send(rows, {rank: sent[rank]})

    def send_result(self) -> None:
        """Send the final model and its scores if the run has ended with them, and close the tracker's run."""
        source, uid = self._source, self._source.plan.run_uid
        if source.rank is not None:
            self._run.close(self._learner_state)
            return
        record = json_file(source.run_dir / names.RUN_FILE)
        state = text(record, "state") if record.get("uid") == uid else ""
        final = source.run_dir / names.FINAL_DIRECTORY
        try:
            if state in ("finished", "failed") and (card := json_file(final / names.CARD_FILE)).get("uid") == uid:
                scores = {
                    f"final/{tag.replace('/evaluation_', '_')}": value
                    for result in mapping(card, "evaluation").values()
                    for tag, value in scalars({"kind": "evaluation", **result})
                }
                self._run.send([Row(card["globalSteps"], (final / names.CARD_FILE).stat().st_mtime, scores)], {})
                self._run.annotate(_describe_results(card))
                self._run.upload([final / names.MODEL_FILE, final / names.CARD_FILE])
        finally:  # artifacts may go to a bucket, which can fail while the tracker works
            self._run.close(state if state in ("finished", "failed", "stopped") else None)

    def _read_points(self, rank: int, sent: dict[str, int], is_last: bool) -> Iterator[Row]:
        """Yield a learner's new points, and keep `sent`, the records that they stand for by incarnation, up to date."""
        for incarnation, serial, record in self._read_records(rank):
            kind, steps = text(record, "kind"), count(record, "globalSteps")
            if kind == "event":
                self._learner_state = STATE_AFTER_EVENT.get(text(record, "event"), self._learner_state)
            if kind not in ("train", "evaluation") or steps is None:
                continue
            # The learners take turns at evaluating, so together they make the evaluations of one.
            fresh = Thinner(self._source.plan.spec.learners if kind == "train" else 1)
            thinner = self._positions[rank].thinners.setdefault((kind, text(record, "mode")), fresh)
            is_due = thinner.is_due(steps)
            if serial <= sent.get(incarnation, 0):
                thinner.take()
            elif (row := _to_row(record, steps, rank)) is not None:
                thinner.add(row)
                if is_due and (point := thinner.take()) is not None:
                    sent[incarnation] = serial
                    yield point
        if is_last and (position := self._positions.get(rank)):
            rest = [row for thinner in position.thinners.values() if (row := thinner.take()) is not None]
            yield from rest[:-1]
            sent.update({key: max(serial, sent.get(key, 0)) for key, serial in position.own_counts.items()})
            yield from rest[-1:]

    def _list_ranks(self) -> list[int]:
        return [*names.find_learners(self._source.run_dir)] if self._source.rank is None else [self._source.rank]

    def _read_records(self, rank: int) -> Iterator[tuple[str, int, dict[str, Any]]]:
        """Yield a learner's new records that belong to the source, each with its incarnation and its number in that."""
        source = self._source
        for line in self._read_lines(rank, source.run_dir / names.learner_directory(rank) / names.METRICS_FILE):
            record, position = json_object(line) or {}, self._positions[rank]
            incarnation = count(record, "incarnation")
            position.uid = text(record, "uid") or position.uid
            serial = position.counts[str(incarnation)] = position.counts.get(str(incarnation), 0) + 1
            if position.uid == source.plan.run_uid and source.incarnation in (None, incarnation):
                position.own_counts[str(incarnation)] = serial
                yield str(incarnation), serial, record

    def _read_lines(self, rank: int, path: Path) -> Iterator[bytes]:
        """Yield the complete lines after the rank's position, or from the start if the file has been replaced."""
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            status, position = path.stat(), self._positions.get(rank)
            if position is None or position.inode != status.st_ino or position.offset > status.st_size:
                position = self._positions[rank] = _Position(inode=status.st_ino)
            file.seek(position.offset)
            while (line := file.readline()).endswith(b"\n"):
                position.offset += len(line)
                yield line


def _to_row(record: Mapping[str, Any], steps: int, rank: int) -> Row | None:
    """Return the values of a `train` or `evaluation` record under TensorBoard's tags; None if it is damaged."""
    if (time := number(record, "time")) is None:
        return None
    try:
        values = dict(scalars(record))
    except KeyError, TypeError, ValueError, AttributeError:  # a damaged record must not hold up the later ones
        return None
    for key, name in PER_LEARNER.items() if record["kind"] == "train" else ():
        if (value := number(record, key)) is not None:
            values[f"learners/{rank}/{name}"] = value
    return Row(steps, time, values)


def _flatten(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _flatten(item, f"{path}.{key}" if path else key)
    elif value != {}:
        yield path, value


def _describe_results(card: Mapping[str, Any]) -> dict[str, str]:
    """Return the verdict and the limits as text: a curve of the difference would not show that it is incomplete."""
    texts = {"final/limits": " | ".join(map(limits.describe, items(card, limits.KEY)))}
    if found := mapping(card, comparison.KEY):
        texts |= {
            "final/verdict": comparison.get_verdict(found),
            "final/comparison": comparison.describe_in_sentence(found),
        }
    return {key: words for key, words in texts.items() if words}
