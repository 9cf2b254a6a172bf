"""The final evaluation: the scores of the final model, the best intermediate one and the controller, for the card.

The card is saved as episodes end, so whatever stops the evaluation, even SIGKILL, keeps their scores.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.formats import comparison, model_card, simulator_restarts, traces, worker_status
from gala.formats.notices import Kind, Notice, parse_notice
from gala.plan import RunPlan
from gala.run_folder.rundir import read_last_train_record
from gala.scores import format_score
from gala.spec import RunSpec
from gala.spec.evaluation import DEFAULT_EPISODES, MAX_EPISODES
from gala.support.safe_json import mapping, number
from gala_worker.checkpointing.model_file import StoredModel
from gala_worker.evaluation.evaluators import evaluation_modes
from gala_worker.evaluation.final import agreement, budget, controller, verdict
from gala_worker.evaluation.final.pairing import OnEpisode, play_episodes
from gala_worker.evaluation.final.traces import select_traces
from gala_worker.evaluation.match import MatchListener
from gala_worker.evaluation.models.loading import evaluation_seed, find_endless_steps
from gala_worker.evaluation.process import EvaluationHung, EvaluationProcess, can_fork
from gala_worker.evaluation.results.outcomes import CONTROLLER, MODEL, EvaluationFailed, PlayedEpisode, Who
from gala_worker.evaluation.results.progress import EvaluationProgress, throttle
from gala_worker.evaluation.results.result import EndedEpisodes, EvaluationResult, Mode, Results
from gala_worker.evaluation.scheduling.episode_list import PlayRequest
from gala_worker.evaluation.scheduling.slots import derive_seed
from gala_worker.observability import servers
from gala_worker.observability.correction_record import make_guard

UNFINISHED: Final = "the evaluation did not finish"
SAVED_EPISODES: Final = 10
SAVE_SECONDS: Final = 0.5
"""The card is saved after each of a pass's first `SAVED_EPISODES`. Later ones are collected for this long."""
FINAL, BEST = "final model", "best intermediate model"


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
        self._can_continue, self._episodes = True, plan.spec.evaluation.usual_episodes

    def add(self, model: StoredModel, best: StoredModel | None, threads: int) -> list[Notice]:
        """Score the final `model`, and return the notices."""
        spec, endless_steps = self._spec, find_endless_steps(self._run_dir, self._plan)
        self._card |= controller.compare(spec, None, None, UNFINISHED)
        launch = partial(EvaluationProcess, threads=threads, endless_steps=endless_steps, fork=can_fork())
        if spec.evaluation.episodes is None and spec.trainer is None:
            self._episodes = self._choose_episodes(launch, model, passes=1 + (best is not None))
        with closing(launch(spec)) as process:
            self._add_models(process, model, best)
            if "greedy" in self._results:
                self._notices[:0] = verdict.list_notices(self._card)
            else:
                self._card |= controller.compare(spec, None, None, "the final model has no score")
            self._save()  # closing may hang
        return self._notices

    def _choose_episodes(self, launch: Callable[[RunSpec], EvaluationProcess], model: StoredModel, passes: int) -> int:
        """The trial has a process of its own, so that it leaves no trace in the simulators that count."""
        spec, run_dir = self._spec, self._run_dir
        players: tuple[Who, ...] = (MODEL, CONTROLLER) if spec.environment.controller else (MODEL,)
        files = (run_dir / names.learner_directory(rank) / names.METRICS_FILE for rank in self._plan.ranks)
        if not (seconds := budget.find_seconds([*map(read_last_train_record, files)], len(players))):
            return DEFAULT_EPISODES
        with closing(launch(spec)) as process, suppress(EvaluationFailed):
            process.guard = make_guard(model.record) if spec.environment.corrected else None
            process.start()
            episodes = process.layout.list_episodes(derive_seed(evaluation_seed(self._plan), MAX_EPISODES))
            request = PlayRequest(episodes, players, keeps_traces=CONTROLLER in players)
            return budget.choose_episodes(
                seconds / passes, lambda stop: process.play(model.tensors, request, MatchListener(stop))
            )
        return DEFAULT_EPISODES

    def _add_models(self, process: EvaluationProcess, model: StoredModel, best: StoredModel | None) -> None:
        card, results = self._card, self._results
        for mode in evaluation_modes(self._spec):
            if (result := self._score(process, FINAL, mode, model)) is not None:
                results[mode] = result
                card["evaluation"][mode] = result.document(by_episode=mode == "greedy")
                card["evaluation"][mode] |= verdict.bound_score(mapping(card, comparison.TRAINING), result.returns)
                self._notices += filter(None, itertools.starmap(parse_notice, result.describe_problems().items()))
                self._save()
        sampled = results.get("sampled")
        ended = sampled and sampled.without_crashes()  # as the training's episodes
        self._notices += agreement.check_final_score(self._run_dir, self._plan, card["averaged"], ended)
        if not self._spec.environment.corrected:  # its sampled actions have no verdict
            is_bounded = comparison.LEAST_MEAN in mapping(card, "evaluation", "sampled")
            self._notices += agreement.check_modes(results.get("greedy"), None if is_bounded else sampled)
        if best is not None and "greedy" in results:
            # The best of many noisy scores is biased upwards, so compare on the final model's episodes.
            result, final = self._score(process, BEST, "greedy", best), results["greedy"]
            if result and result.mean_return > final.mean_return:
                card["best"] = {**best.record, "evaluation": result.document()}

    def _score(
        self, process: EvaluationProcess, player: str, mode: Mode, model: StoredModel
    ) -> EvaluationResult | None:
        """Return a model's score; None after a failure, which the card then has."""
        if not self._can_continue:
            return None
        try:
            results = self._play(process, player, mode, model)
        except EvaluationFailed as error:
            if mode == "greedy" and not self._card["evaluation"]:
                self._card[worker_status.EVALUATION_ERROR] = str(error)
            elif self._card["evaluation"]:
                self._notices.append(Notice(Kind.GENERAL, f"no score for the {self._name(player, mode)}: {error}"))
            self._can_continue = error.has_stepped and not isinstance(error, EvaluationHung)
            return None
        result = results[MODEL]
        if (shared := next(filter(result.servers.get, result.servers), "")) and not self._spec.may_share_servers:
            self._card[worker_status.EVALUATION_ERROR], self._can_continue = servers.describe_shared(shared), False
            return None
        if (player, mode) != (FINAL, "greedy"):
            return result
        if result.blindness:
            score = format_score(result.mean_return)
            self._card[worker_status.EVALUATION_ERROR] = f"it returns {score}, and {result.blindness}"
            self._can_continue = False
            return None
        why = "a custom trainer's score has no episodes that the controller could play" if self._spec.trainer else ""
        other = results.get(CONTROLLER)
        self._card |= controller.compare(self._spec, result, other, why, mapping(self._card, comparison.TRAINING))
        if other and (episodes := select_traces(self._spec.evaluation.limits or (), result, other)):
            self._card[traces.SHA256] = traces.write_traces(self._run_dir, episodes)
        return result

    def _name(self, player: str, mode: Mode) -> str:
        return f"{player}, {mode}" if len(evaluation_modes(self._spec)) > 1 else player

    def _play(self, process: EvaluationProcess, player: str, mode: Mode, model: StoredModel) -> Results:
        """Play one pass; the first together with the controller. Raises: EvaluationFailed."""
        spec, seed = self._spec, evaluation_seed(self._plan)
        is_paired = (player, mode) == (FINAL, "greedy") and bool(spec.environment.controller) and not spec.trainer
        process.guard = make_guard(model.record) if spec.environment.corrected else None
        episodes = self._episodes if mode == "greedy" else spec.evaluation.usual_episodes
        self._progress({"event": "evaluating", "mode": mode, "episodes": episodes})
        name = f"{player} and controller" if is_paired else self._name(player, mode)
        show = throttle(self._progress_seconds, partial(self._show, name))
        so_far, due = EndedEpisodes(spec.environment.id, mode), 0.0

        def on_episode(episode: PlayedEpisode) -> None:
            nonlocal due
            if (so_far.add(episode) <= SAVED_EPISODES or time.monotonic() >= due) and player != BEST:
                planned = sum(map(len, layout.list_episodes(seed)))
                self._save_partial(so_far.summarise(), planned)
                due = time.monotonic() + SAVE_SECONDS

        def play(request: PlayRequest, on_episode: OnEpisode) -> Results:
            return process.play(model.tensors, request, MatchListener(None, show, on_episode))

        try:
            process.start()
            layout = process.layout._replace(episodes=episodes)
            results = play_episodes(play, process.close, layout, mode, seed, on_episode, is_paired=is_paired)
        except EvaluationFailed as error:
            self._progress({"event": "failed", "mode": mode, "reason": str(error)})
            raise
        chance_rate = number(self._card, simulator_restarts.KEY, simulator_restarts.CHANCE_RATE)
        results[MODEL] = results[MODEL].excuse_crashes(chance_rate)
        self._progress({"event": "evaluated", **results[MODEL].document()})
        return results

    def _show(self, name: str, update: EvaluationProgress) -> None:
        self._progress({"event": "playing", "words": f"{name}: {update.description}"})

    def _save_partial(self, so_far: Results, planned: int) -> None:
        """Save the episodes of an unfinished pass, apart from the scores, so that no reader takes them for one."""
        if (model := so_far.get(MODEL)) is None:
            return
        keys: dict[str, Any] = {model_card.PARTIAL: model.document() | {"plannedEpisodes": planned}}
        if model.mode == "greedy":
            part = f"{format_score(model.mean_return)}, over {len(model.returns):,} of {planned:,} episodes"
            keys[worker_status.EVALUATION_ERROR] = f"{UNFINISHED}; the partial mean return is {part}"
        if CONTROLLER in so_far:
            keys[comparison.KEY] = controller.compare(self._spec, model, so_far[CONTROLLER], UNFINISHED)[comparison.KEY]
        self._save_card(self._notices, keys)

    def _save(self) -> None:
        self._save_card(self._notices, {})
