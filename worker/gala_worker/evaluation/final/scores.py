"""The final evaluation: the scores of the final model, the best intermediate one and the controller, for the card.

The card is saved as episodes end, so whatever stops the evaluation, even SIGKILL, keeps their scores.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from gala.formats import comparison, limits, model_card, simulator_restarts, worker_status
from gala.formats.notices import Kind, Notice, parse_notice
from gala.plan import RunPlan
from gala.scores import format_score
from gala.support.safe_json import number
from gala_worker.checkpointing.model_file import Model
from gala_worker.evaluation.evaluators import evaluation_modes
from gala_worker.evaluation.final import agreement, controller, verdict
from gala_worker.evaluation.models.loading import evaluation_seed, find_endless_steps
from gala_worker.evaluation.process import EvaluationHung, EvaluationProcess, can_fork
from gala_worker.evaluation.results.outcomes import EpisodeId, EvaluationFailed, PlayedEpisode
from gala_worker.evaluation.results.progress import EvaluationProgress, throttle
from gala_worker.evaluation.results.result import EvaluationResult, Mode
from gala_worker.observability import servers

UNFINISHED: Final = "the evaluation did not finish"
SAVED_EPISODES: Final = 10
SAVE_SECONDS: Final = 0.5
"""The card is saved after each of a pass's first `SAVED_EPISODES`. Later ones are collected for this long."""
FINAL, BEST, CONTROLLER = "final model", "best intermediate model", "controller"


class FinalScores:
    """Plays the passes of the final evaluation, and adds their scores or failures to a card."""

    def __init__(
        self,
        card: dict[str, Any],
        run_dir: Path,
        plan: RunPlan,
        progress: Callable[[dict[str, Any]], None],
        save: Callable[[Sequence[Notice], Mapping[str, Any]], None],
        progress_seconds: float,
    ) -> None:
        """`save` writes the card with the notices so far, and with keys that hold only until the next call."""
        self._card, self._run_dir, self._plan, self._spec = card, run_dir, plan, plan.spec
        self._progress, self._save_card, self._progress_seconds = progress, save, progress_seconds
        self._notices: list[Notice] = []
        self._results: dict[Mode, EvaluationResult] = {}
        self._can_continue = True

    def add(self, tensors: Mapping[str, Tensor], best: Model | None, threads: int) -> list[Notice]:
        """Score the final model's `tensors`, and return the notices."""
        spec, endless_steps = self._spec, find_endless_steps(self._run_dir, self._plan)
        start = partial(EvaluationProcess, threads=threads, endless_steps=endless_steps, fork=can_fork())
        self._compare(None, UNFINISHED)
        with closing(start(spec)) as process:
            self._add_models(process, tensors, best)
            self._compare(None, UNFINISHED)
            self._save()  # closing may hang
        if spec.trainer is not None:
            self._compare(None, "a custom trainer's score has no episodes that the controller could play")
        elif "greedy" not in self._results:
            self._compare(None, "the final model has no score")
        elif spec.environment.controller is not None:
            # In a new process, since the model's evaluation may hold the only licence, or have changed shared state.
            with closing(start(controller.make_controller_spec(spec, spec.evaluation.episodes))) as process:
                try:
                    self._compare(self._play(process, CONTROLLER, "greedy", tensors))
                except EvaluationFailed as error:
                    self._compare(None, f"the controller has no score: {error}")
                self._save()
        if "greedy" in self._results:
            self._notices[:0] = verdict.list_notices(self._card)
        self._save()
        return self._notices

    def _add_models(self, process: EvaluationProcess, tensors: Mapping[str, Tensor], best: Model | None) -> None:
        card, results = self._card, self._results
        for mode in evaluation_modes(self._spec):
            if (result := self._score(process, FINAL, mode, tensors)) is not None:
                results[mode] = result
                card["evaluation"][mode] = result.document()
                self._notices += filter(None, itertools.starmap(parse_notice, result.describe_problems().items()))
                shared = filter(result.servers.get, result.servers)
                self._notices += (Notice(Kind.SHARED_SERVER, servers.describe_shared(server)) for server in shared)
                self._save()
        sampled = results.get("sampled")
        ended = sampled and sampled.without_crashes()  # as the training's episodes
        self._notices += agreement.check_final_score(self._run_dir, self._plan, card["averaged"], ended)
        self._notices += agreement.check_modes(results.get("greedy"), sampled)
        if best is not None and "greedy" in results:
            # The best of many noisy scores is biased upwards, so compare on the final model's episodes.
            result, final = self._score(process, BEST, "greedy", best.tensors), results["greedy"]
            if result and result.mean_return > final.mean_return:
                card["best"] = {**best.record, "evaluation": result.document()}

    def _score(
        self, process: EvaluationProcess, player: str, mode: Mode, tensors: Mapping[str, Tensor]
    ) -> EvaluationResult | None:
        """Return a model's score; None after a failure, which the card then has."""
        if not self._can_continue:
            return None
        try:
            result = self._play(process, player, mode, tensors)
        except EvaluationFailed as error:
            if mode == "greedy" and not self._card["evaluation"]:
                self._card[worker_status.EVALUATION_ERROR] = str(error)
            elif self._card["evaluation"]:
                self._notices.append(Notice(Kind.GENERAL, f"no score for the {self._name(player, mode)}: {error}"))
            self._can_continue = error.has_stepped and not isinstance(error, EvaluationHung)
            return None
        if result.blindness and (player, mode) == (FINAL, "greedy"):
            score = format_score(result.mean_return)
            self._card[worker_status.EVALUATION_ERROR] = f"it returns {score}, and {result.blindness}"
            self._can_continue = False
            return None
        return result

    def _name(self, player: str, mode: Mode) -> str:
        return f"{player}, {mode}" if player != CONTROLLER and len(evaluation_modes(self._spec)) > 1 else player

    def _play(
        self, process: EvaluationProcess, player: str, mode: Mode, tensors: Mapping[str, Tensor]
    ) -> EvaluationResult:
        """Play one pass. Raises: EvaluationFailed."""
        label = {"mode": mode} | ({"player": player} if player == CONTROLLER else {})
        self._progress({"event": "evaluating", **label, "episodes": self._spec.evaluation.episodes})
        show = throttle(self._progress_seconds, partial(self._show, self._name(player, mode)))
        ended: dict[EpisodeId, PlayedEpisode] = {}
        planned, saved, due = self._spec.evaluation.episodes, 0, 0.0

        def on_progress(update: EvaluationProgress) -> None:
            nonlocal planned, saved, due
            planned = update.episodes or planned
            if saved < len(ended) and player != BEST and (len(ended) <= SAVED_EPISODES or time.monotonic() >= due):
                so_far = EvaluationResult.from_outcomes(self._spec.environment.id, mode, list(ended.values()))
                self._save_partial(player, so_far, planned)
                saved, due = len(ended), time.monotonic() + SAVE_SECONDS
            show(update)

        try:
            result = process.evaluate(
                tensors,
                mode=mode,
                seed=evaluation_seed(self._plan),
                on_progress=on_progress,
                on_episode=lambda episode: ended.update({episode.id: episode}),
            )
        except EvaluationFailed as error:
            self._progress({"event": "failed", **label, "reason": str(error)})
            raise
        result = result.excuse_crashes(number(self._card, simulator_restarts.KEY, simulator_restarts.CHANCE_RATE))
        self._progress({"event": "evaluated", **result.document(), **label})
        return result

    def _show(self, name: str, update: EvaluationProgress) -> None:
        self._progress({"event": "playing", "words": f"{name}: {update.description}"})

    def _compare(self, result: EvaluationResult | None, error: str = "") -> None:
        if rows := controller.measure_limits(self._spec, self._results.get("greedy"), result):
            self._card[limits.KEY] = rows
        if self._spec.environment.controller is not None:
            self._card[comparison.KEY] = controller.compare(self._spec, self._results.get("greedy"), result, error)

    def _save_partial(self, player: str, so_far: EvaluationResult, planned: int) -> None:
        """Save the episodes of an unfinished pass, apart from the scores, so that no reader takes them for one."""
        part = f"{len(so_far.returns):,} of {planned:,} episodes"
        if player == CONTROLLER:
            self._compare(so_far, f"{UNFINISHED}: the controller has played {part}")
            self._save()
            return
        keys: dict[str, Any] = {model_card.PARTIAL: so_far.document() | {"plannedEpisodes": planned}}
        if so_far.mode == "greedy":
            score = format_score(so_far.mean_return)
            keys[worker_status.EVALUATION_ERROR] = f"{UNFINISHED}; the partial mean return is {score}, over {part}"
        self._save_card(self._notices, keys)

    def _save(self) -> None:
        self._save_card(self._notices, {})
