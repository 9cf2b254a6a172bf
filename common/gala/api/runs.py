"""`TrainingRun`, the result of `gala.train`."""

from __future__ import annotations

import functools
import html
import math
import os
from pathlib import Path
from typing import Any, Final

from gala import names, spec
from gala.api.loading import Model, load
from gala.display.chart import MAX_POINTS, render_curve
from gala.display.remarks import format_notice
from gala.errors import RunError, UsageError
from gala.formats.limits import KEY as LIMITS
from gala.formats.worker_status import LATEST_RETURN
from gala.report import facts, metrics, read
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import read_snapshot
from gala.run_folder.summaries import describe_judgement, format_evaluation
from gala.support.safe_json import items

_STATES: Final = {
    "Succeeded": "finished",
    "Failed": "failed",
    "Suspended": "suspended",
    **dict.fromkeys(("Stopped", "Interrupted", "Unknown"), "stopped"),
}


class TrainingRun:
    """A run's folder, finished or not. Every property but `model` reads the files again.

    Only `metrics` and `evaluations` take longer as the run grows.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Open the run in the folder `path`. Raises: UsageError if there is none."""
        self.path = Path(path).absolute()
        self.name = self._read().name

    def __repr__(self) -> str:
        return f"TrainingRun({os.fspath(self.path)!r}, state={self.state!r}, steps={self.steps}, score={self.score})"

    def _repr_html_(self) -> str:
        """Return the run's state, curve, scores and notices, for a notebook."""
        run = read.read_thinned_run(self.path)
        points = metrics.combine_learners(run.learners, metrics.STEPS, LATEST_RETURN, MAX_POINTS)
        evaluations = facts.evaluation_records(run)["greedy"]
        dots = [(read.get_number(each, metrics.STEPS), read.get_number(each, "meanReturn")) for each in evaluations]
        lines = [
            *(f"{mode} actions: {format_evaluation(each)}" for mode, each in facts.get_final_evaluation(run).items()),
            *(f"{label}: {words}" for label, words in describe_judgement(facts.get_final_card(run))),
            *map(format_notice, facts.get_notices(run)),
        ]
        return (
            f"<div><p><b>{html.escape(self.name)}</b>: {self.state}, {self.steps:,} steps</p>"
            f"{render_curve([point[:2] for point in points], dots, run.total_steps)}"
            f"<ul>{''.join(f'<li>{html.escape(line)}</li>' for line in lines)}</ul></div>"
        )

    def __fspath__(self) -> str:
        return os.fspath(self.path)

    @property
    def state(self) -> str:
        """`running`, `suspended`, `stopped`, `finished` or `failed`."""
        return _STATES.get(read_snapshot(self._read()).state, "running")

    @property
    def steps(self) -> int:
        """The steps taken so far, summed over all learners."""
        return read_snapshot(self._read()).global_steps

    @property
    def score(self) -> float | None:
        """The final model's mean return with greedy actions; None if it has no score."""
        score: float | None = self.scores.get("greedy", {}).get("meanReturn")
        return score

    @property
    def scores(self) -> dict[str, dict[str, Any]]:
        """The final model's evaluations by mode (`greedy`, `sampled`), as in final/card.json."""
        return {mode: dict(record) for mode, record in facts.get_final_evaluation(self._read()).items()}

    @property
    def controller(self) -> dict[str, Any] | None:
        """The controller's score, the `difference` to it and the `verdict`, as in final/card.json; else None."""
        return dict(facts.get_comparison(self._read())) or None

    @property
    def limits(self) -> list[dict[str, Any]]:
        """How the final model and the controller have kept each of `evaluation.limits`, as in final/card.json."""
        return [dict(row) for row in items(facts.get_final_card(self._read()), LIMITS)]

    @property
    def evaluations(self) -> list[dict[str, Any]]:
        """The greedy evaluations in order of `globalSteps`. In a finished run, the last is the final model's."""
        return [dict(record) for record in facts.evaluation_records(read.read_thinned_run(self.path))["greedy"]]

    @property
    def metrics(self) -> list[dict[str, Any]]:
        """The `train` records of all learners in order of `globalSteps`, each with its `rank`."""
        learners = read.read_run(self.path).learners
        records = [{**record, "rank": learner.rank} for learner in learners for record in learner.train]
        return sorted(records, key=lambda record: read.get_integer(record, "globalSteps") or 0)

    @property
    def model_file(self) -> Path:
        """The final model's path. The file exists once training has ended."""
        return self.path / names.FINAL_DIRECTORY / names.MODEL_FILE

    @functools.cached_property
    def model(self) -> Model:
        """The result of `gala.load` for this run, loaded on first use."""
        return load(self.path)

    def finish(self) -> None:
        """End the run within seconds, with its final model and score. Returns at once; does nothing after training.

        This sets `spec.runPolicy.finishAtSteps` in the run's galarun.yaml.

        Raises: GalaError if the run is stopped, or that file is unusable.
        """
        directory = RunDirectory(self.path)
        record = directory.read_record()
        if record is not None and (record.is_ending or record.state == "finished"):
            return
        if not directory.is_live():
            raise UsageError(
                f"run {self.name} is not running here; to make its final model, resume it with "
                f"spec.runPolicy.finishAtSteps={max(1, directory.saved_steps())}"
            )
        document, steps = directory.read_run().document(), max(1, self.steps)
        policy = document["spec"]["runPolicy"]
        if steps < policy.get("finishAtSteps", math.inf):
            policy["finishAtSteps"] = steps
            try:
                directory.write_run(spec.parse(document))
            except OSError as error:
                raise RunError(f"{directory.spec_file} cannot be written: {error.strerror}") from error

    def _read(self) -> read.Run:
        return read.read_latest(self.path)
