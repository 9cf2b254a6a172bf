"""A run's state and outcome for programs and CI jobs: as an object, as JSON and as Markdown. No I/O."""

from __future__ import annotations

import dataclasses
import json
import re
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from pydantic.alias_generators import to_camel

from gala.crd.status_schema import Condition, FinalModel
from gala.display.table import format_duration, format_score
from gala.formats.comparison import get_verdict
from gala.remote.view import RunView, build_snapshot
from gala.run_folder.summaries import describe_judgement, format_info
from gala.support.safe_json import count, number, text

FORMAT: Final = 1
"""Version of the JSON document. Keys may be added without a new version."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RunSummary:
    """The state of a run in a cluster at one moment. Unknown values are None."""

    name: str
    namespace: str
    uid: str
    state: str
    """Pending, Starting, Running, Degraded, Suspended, Succeeded or Failed."""
    ended: bool
    reason: str | None
    """The cause of a failure, such as ScoreTooLow."""
    message: str | None
    algorithm: str
    environment: str
    """The environment's id, or the trainer's."""
    learners: int
    ready_learners: int
    steps: int
    total_steps: int
    wall_seconds: float
    training_return: float | None
    """The mean return of recent training episodes."""
    score: float | None
    """The final model's mean return with greedy actions, or a custom trainer's score."""
    sampled_score: float | None
    success_rate: float | None
    """The share of the final model's greedy episodes that ended with is_success."""
    min_return: float | None
    """spec.evaluation.minReturn."""
    storage_uri: str | None
    model_uri: str | None
    model_sha256: str | None
    code_sha256: str | None
    warnings: tuple[str, ...]
    output: str | None = None
    """The folder that `gala submit --output` has downloaded the results to."""
    error: str | None = None
    """The error that ends `gala submit`, such as a timeout or a failed download."""
    info: dict[str, float] | None = dataclasses.field(default=None, hash=False)
    """With a controller, the means of the final model's recorded `info` values."""
    controller: dict[str, Any] | None = dataclasses.field(default=None, hash=False)
    """status.finalModel.controller: its score, the difference to it, and the verdict."""
    limits: list[dict[str, Any]] | None = dataclasses.field(default=None, hash=False)
    """status.finalModel.limits: how the model and the controller have kept each."""

    def to_json(self) -> str:
        """Return one JSON object with the fields in camelCase."""
        fields = {to_camel(key): value for key, value in dataclasses.asdict(self).items()}
        return json.dumps({"format": FORMAT, **fields}, indent=2) + "\n"

    def to_markdown(self) -> str:
        """Return a heading and a table in GitHub's Markdown. Text from the cluster is quoted as code."""
        score, judged = self.score, describe_judgement({"controller": self.controller, "limits": self.limits})
        rows = {
            "Reason": _quote(self.reason),
            "Message": _quote(self.message),
            "Error": _quote(self.error),
            "Score": None if score is None else f"{score:g}",
            "Required score": None if self.min_return is None else f"{self.min_return:g}",
            "Score with sampled actions": None if self.sampled_score is None else f"{self.sampled_score:g}",
            "Success rate": None if self.success_rate is None else f"{self.success_rate:.0%}",
            "Recorded values": _quote(format_info({"info": self.info}).removeprefix(", ")),
            **{
                label.capitalize(): "<br>".join(_quote(words) or "" for each, words in judged if each == label)
                for label, _ in judged
            },
            "Training return": None if self.training_return is None else format_score(self.training_return),
            "Environment": _quote(self.environment),
            "Algorithm": _quote(self.algorithm),
            "Learners": str(self.learners),
            "Steps": f"{self.steps:,} of {self.total_steps:,}",
            "Time": format_duration(self.wall_seconds),
            "Namespace": _quote(self.namespace),
            "Model": _quote(self.model_uri),
            "Storage": None if self.model_uri else _quote(self.storage_uri),
            "Model's SHA-256": _quote(self.model_sha256),
            "Code's SHA-256": _quote(self.code_sha256),
            "Downloaded to": _quote(self.output),
        }
        cells = [*rows.items(), *(("Warning", _quote(warning)) for warning in self.warnings)]
        lines = [f"| {label} | {value} |" for label, value in cells if value]
        heading = f"### GALA run {_quote(self.name)}: {_quote(self.state)}"
        # The blank lines separate it from what other steps append to the same page.
        return "\n".join(["", heading, "", "| Item | Value |", "|---|---|", *lines, "", ""])


def summarise_run(run: RunView, now: datetime) -> RunSummary:
    """Return the summary of a run as the API server has it."""
    shown, model = build_snapshot(run, now), FinalModel.read(run.recorded.final_model)
    failed = run.recorded.condition("Failed") if run.state == "Failed" else Condition.empty()
    no_score = [f"the final model has no score: {run.missing_score}"] if run.missing_score else []
    return RunSummary(
        name=run.name,
        namespace=run.namespace,
        uid=run.uid,
        state=run.state,
        ended=run.ended,
        reason=failed.reason or None,
        message=failed.message or run.refusal or run.message or None,
        algorithm=run.algorithm,
        environment=run.task_id,
        learners=count(run.spec, "learners") or 0,
        ready_learners=run.recorded.ready_learners or 0,
        steps=max(shown.global_steps, model.global_steps or 0),
        total_steps=shown.total_steps,
        wall_seconds=round(shown.wall_seconds, 3),
        training_return=run.recorded.mean_return,
        score=model.mean_return,
        sampled_score=model.sampled_mean_return,
        success_rate=model.success_rate,
        min_return=number(run.spec, "evaluation", "minReturn"),
        storage_uri=run.storage_uri or None,
        model_uri=model.uri or None,
        model_sha256=model.sha256 or None,
        code_sha256=text(run.spec, "code", "bundle", "sha256") or None,
        warnings=(*no_score, *run.warnings.values()),
        info=model.info,
        controller=model.controller.to_json() | {"verdict": get_verdict(run.controller)} if model.controller else None,
        limits=model.to_json().get("limits"),
    )


def _quote(value: str | None) -> str | None:
    """Return a code span for a table's cell. In it HTML, links, mentions and emoji are all plain text."""
    words = " ".join("".join(each if each.isprintable() else " " for each in value or "").split())
    if not words:
        return None
    fence = "`" * (1 + max(map(len, re.findall("`+", words)), default=0))
    padding = " " if "`" in words else ""
    return f"{fence}{padding}{words}{padding}{fence}".replace("|", r"\|")
