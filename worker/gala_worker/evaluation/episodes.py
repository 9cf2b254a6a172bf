"""The steps of complete episodes after one seeded reset, with raw (unclipped, undiscounted) returns."""

from __future__ import annotations

import itertools
import logging
import threading
import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from gala.spec import RunSpec
from gala_worker.environments import Episode, Simulators, Transition, make_simulators
from gala_worker.environments.atari.simulators import AtariSimulators
from gala_worker.environments.base import Flags
from gala_worker.environments.creation.control.recorder import Trace
from gala_worker.environments.pool.remote import RemoteSimulator
from gala_worker.environments.vector import VectorSimulators
from gala_worker.evaluation.checks.batch_dependence import BatchCheck
from gala_worker.evaluation.checks.loops import LoopDetector
from gala_worker.evaluation.model_player import ModelPlayer
from gala_worker.evaluation.results.outcomes import CONTROLLER, MODEL, PlayedEpisode, Who
from gala_worker.evaluation.results.progress import EvaluationProgress, ProgressCallback
from gala_worker.evaluation.results.result import EvaluationResult, Mode
from gala_worker.model import PolicyNetwork
from gala_worker.model.policy import make_run_policy

log = logging.getLogger(__name__)

MAX_PARALLEL_EPISODES: Final = 10
"""The maximum number of simulators among which an evaluation's episodes are divided; it usually has ten episodes."""
MAX_EPISODE_STEPS: Final = 27_000
"""The step limit of an episode (Atari's 108,000 frames), unless the environment declares a longer one."""


class EvaluationInterrupted(Exception):
    """The evaluation was stopped before all its episodes had ended."""


@torch.inference_mode(False)  # a user may create a `Player` in it, where a network's trial cannot be checked
def make_evaluation_policy(spec: RunSpec, simulators: Simulators) -> PolicyNetwork:
    """Build the run's policy in evaluation mode. The caller loads its parameters."""
    return make_run_policy(spec, simulators.observation_space, simulators.action_space).eval()


def make_evaluation_simulators(spec: RunSpec, episodes: int, *, batch_size: int | None = None) -> Simulators:
    """Create simulators for complete episodes: one for each episode, up to `MAX_PARALLEL_EPISODES`.

    A batched environment gets `batch_size` simulators instead, if that is given.

    Raises:
        SimulatorError: the environment cannot be made.
    """
    return make_simulators(
        spec.evaluation_environment,
        count_simulators(episodes),
        for_evaluation=True,
        seed=spec.seed,
        raw=spec.policy.needs_raw_rows,
        batch_size=batch_size,
    )


def count_simulators(episodes: int) -> int:
    """Return the number of simulators among which `episodes` episodes are divided."""
    return max(1, min(episodes, MAX_PARALLEL_EPISODES))


def evaluate(
    policy: PolicyNetwork,
    simulators: Simulators,
    *,
    environment_id: str,
    episodes: int,
    mode: Mode,
    seed: int,
    stop: threading.Event | None = None,
    on_progress: ProgressCallback | None = None,
    max_episode_steps: int = MAX_EPISODE_STEPS,
    on_episode: Callable[[PlayedEpisode], None] | None = None,
    position: tuple[int, int] | None = None,
    with_info: bool = False,
    as_scene: bool = False,
    batch_check: BatchCheck | None = None,
    observe: Callable[[Tensor], None] = lambda inputs: None,
    controlled: Flags | None = None,
    trace_points: int = 0,
) -> EvaluationResult:
    """Run `episodes` complete episodes and return their raw returns.

    Each simulator runs a fixed quota of episodes and is then dismissed. Taking the first episodes to end would favour
    short ones, which in many environments are the bad ones. A greedy Atari episode that is stuck in a loop is cut.
    With several agents, an episode is a whole game.

    Args:
        policy: run without gradients; must be in `eval()` mode, on any device.
        simulators: created with `for_evaluation`; they are reset first, and left open.
        seed: seeds the simulators and the sampled actions, so that equal seeds give equal episodes.
        stop: when set, the evaluation ends within one step.
        on_progress: called after the reset and after every step.
        max_episode_steps: a longer episode is cut here and counted, unless the environment declares a longer limit.
            Its remainder counts as the next episode.
        on_episode: called with each episode when it ends.
        position: `(i, n)` for a single simulator that stands in for simulator i of n. It is seeded with `seed + i`
            and gets the sampled actions of that simulator.
        with_info: take `is_success` and the `info` numbers from the simulators' episode log, which empties it.
        as_scene: for a batched environment. Its simulators may have different tasks, so all play the same number of
            episodes, which add up to at least `episodes`. Each first plays one that does not count, because a scene
            may shorten those to spread its later resets over time.
        batch_check: receives the observations, and says whether the policy must act on them one by one.
        observe: receives them too.
        controlled: [B, episodes of each], those that the simulators' controller plays in place of the policy.
        trace_points: the steps that `PlayedEpisode.trace` keeps, in simulators with a controller.

    Raises:
        EvaluationInterrupted: `stop` was set.
    """
    num, agents = simulators.num_simulators, getattr(simulators, "num_agents", 1)
    max_steps = max(max_episode_steps, simulators.max_episode_steps or 0)
    if as_scene:
        episodes += -episodes % num
    tracker = _EpisodeTracker(num // agents, episodes, max_steps=max_steps, skips_first=as_scene, controlled=controlled)

    observations = simulators.reset(seed if position is None else seed + position[0])
    starts, model = np.ones(num, np.bool_), None
    tracker.note_starts(observations, starts)
    if controlled is None or not controlled.all():
        model = ModelPlayer(policy, simulators, mode, seed, position, batch_check, observe)
    if trace_points:
        assert isinstance(simulators, VectorSimulators | RemoteSimulator)
        simulators.apply_to_one(VectorSimulators.record, trace_points)
        tracker.pop_trace = partial(simulators.apply_to_one, VectorSimulators.pop_trace)
    simulators.pop_episodes()  # nothing else drains the episode log, which would grow with every evaluation
    loops, stuck = LoopDetector(num), np.zeros(num, np.bool_)
    atari = simulators if isinstance(simulators, AtariSimulators) and mode == "greedy" else None
    if on_progress is not None:
        on_progress(tracker.progress)
    # Gradients stay enabled outside the policy, because an environment may train a network of its own.
    while not tracker.done.all():
        if stop is not None and stop.is_set():
            raise EvaluationInterrupted
        actions: Any = model and model.act(observations, starts)
        if controlled is None:
            transition = simulators.step(actions)
        else:
            assert isinstance(simulators, VectorSimulators | RemoteSimulator)
            transition = simulators.step(actions, tracker.is_controlled)
        if atari and (stuck := loops.update(transition, ~tracker.done)).any():
            atari.truncate(stuck, transition)
        observations, starts = transition.observations, transition.starts
        logged = simulators.pop_episodes() if with_info else ()
        if tracker.count(transition.games or transition, stuck, logged, on_episode):
            simulators.dismiss(done := np.repeat(tracker.done, agents))
            if model is not None:
                model.dismiss(done)
        tracker.note_starts(observations, starts)
        if on_progress is not None:
            on_progress(tracker.progress)
    return EvaluationResult.from_outcomes(environment_id, mode, list(itertools.chain.from_iterable(tracker.played)))


class _EpisodeTracker:
    """Tracks the returns and lengths of `episodes` episodes that are divided among `num` simulators."""

    def __init__(self, num: int, episodes: int, *, max_steps: int, skips_first: bool, controlled: Flags | None) -> None:
        self._controlled = np.zeros((num, 1), np.bool_) if controlled is None else controlled
        self.is_controlled = self._controlled[:, 0].copy()
        """bool [B]: the simulators whose present episode is the controller's."""
        self.pop_trace: Callable[[int], Trace | None] = lambda row: None
        self._quotas = [episodes // num + (i < episodes % num) for i in range(num)]
        self._max_steps = max_steps
        self.done = np.array(self._quotas) == 0
        """bool [B]: the simulators that have completed their quota."""
        self.played: list[list[PlayedEpisode]] = [[] for _ in range(num)]
        """Each simulator's finished episodes."""
        self._returns = np.zeros(num, dtype=np.float64)
        self._lengths = np.zeros(num, dtype=np.int64)
        self._resetting = np.zeros(num, dtype=np.bool_)
        self._is_skipping = np.full(num, skips_first)
        self._starts: list[int | None] = [None] * num
        self.progress = EvaluationProgress(0, episodes)

    def note_starts(self, observations: Any, starts: Flags) -> None:
        """Keep checksums of the rows `starts` [B], which show whether two players got the same episodes."""
        if isinstance(observations, np.ndarray) and observations.dtype != object and len(starts) == len(self._starts):
            for i in np.flatnonzero(starts):
                self._starts[i] = zlib.crc32(observations[i].tobytes())

    def count(
        self,
        transition: Transition,
        stuck: Flags,
        logged: Sequence[Episode],
        on_episode: Callable[[PlayedEpisode], None] | None,
    ) -> bool:
        """Add one step of every simulator. Returns whether any simulator completed its quota with it.

        `stuck` [B] marks the truncations of stuck episodes. `logged` are the episodes that the simulators report for
        this step, which carry the `info`.
        """
        # Do not mask by `valid`: an automatic step (FIRE after a lost life) can score and can end an episode.
        active = ~(self._resetting | self.done)
        rewards = np.where(active, transition.rewards, 0.0)
        self._returns += rewards
        self._lengths += active
        over = (transition.terminated | transition.truncated) & active
        self._resetting = over & (not transition.resets_at_once)
        skipped = over & self._is_skipping
        self._returns[skipped] = self._lengths[skipped] = 0
        for i in np.flatnonzero(skipped):
            self.pop_trace(int(i))
        # After a cut, the simulator continues without a reset. A cut first episode counts, since none may ever end.
        ended = np.flatnonzero((over & ~skipped) | (self._lengths >= self._max_steps))
        self._is_skipping[skipped] = self._is_skipping[ended] = False
        details = dict(zip(np.flatnonzero(transition.terminated | transition.truncated), logged, strict=False))
        for i in ended:
            episode = replace(
                details.get(i, Episode(0.0, 0)), return_=float(self._returns[i]), steps=int(self._lengths[i])
            )
            played = PlayedEpisode(episode, not over[i], bool(stuck[i]), job=int(i), start=self._starts[i])
            who: Who = CONTROLLER if self.is_controlled[i] else MODEL
            self.played[i].append(played._replace(player=who, trace=self.pop_trace(int(i))))
            self.is_controlled[i] = self._controlled[i, len(self.played[i]) % self._controlled.shape[1]]
            self._returns[i] = self._lengths[i] = 0
            self.done[i] = len(self.played[i]) == self._quotas[i]
            if on_episode is not None:
                on_episode(self.played[i][-1])
        self.progress = self.progress._replace(
            ended=self.progress.ended + len(ended),
            steps=self.progress.steps + int(active.sum()),
            score=self.progress.score + sum(rewards.tolist()),
        )
        return bool(self.done[ended].any())
