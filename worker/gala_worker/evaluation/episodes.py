"""Evaluation of a fixed policy on complete episodes, with raw (unclipped, undiscounted) returns."""

from __future__ import annotations

import itertools
import logging
import threading
import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from gala.spec import RunSpec
from gala_worker.environments import Episode, Simulators, Transition, make_simulators
from gala_worker.environments.atari.simulators import AtariSimulators
from gala_worker.environments.base import Flags
from gala_worker.environments.pool.remote import RemoteSimulator
from gala_worker.environments.vector import VectorSimulators
from gala_worker.evaluation.checks.batch_dependence import BatchCheck, act_singly
from gala_worker.evaluation.checks.loops import LoopDetector
from gala_worker.evaluation.results.outcomes import PlayedEpisode
from gala_worker.evaluation.results.progress import EvaluationProgress, ProgressCallback
from gala_worker.evaluation.results.result import EvaluationResult, Mode
from gala_worker.model import ActivationCache, ActorCritic, make_policy
from gala_worker.system.user_code.seeding import derive_action_seed

log = logging.getLogger(__name__)

MAX_PARALLEL_EPISODES: Final = 10
"""The maximum number of simulators among which an evaluation's episodes are divided; it usually has ten episodes."""
MAX_EPISODE_STEPS: Final = 27_000
"""The step limit of an episode (Atari's 108,000 frames), unless the environment declares a longer one."""
CACHE_STEPS: Final = 16
"""Steps after which the activation cache is reset and static pixels are computed again."""


class EvaluationInterrupted(Exception):
    """The evaluation was stopped before all its episodes had ended."""


@torch.inference_mode(False)  # a user may create a `Player` in it, where a network's trial cannot be checked
def make_evaluation_policy(spec: RunSpec, simulators: Simulators) -> ActorCritic:
    """Build the run's policy in evaluation mode. The caller loads its parameters."""
    spaces = simulators.observation_space, simulators.action_space
    return make_policy(
        *spaces,
        spec.policy,
        seed=spec.seed,
        conventions=spec.environment.conventions,
        rollout_length=spec.hyperparameters.rollout_length,
        algorithm=spec.algorithm,
    ).eval()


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
    policy: ActorCritic,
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

    Raises:
        EvaluationInterrupted: `stop` was set.
    """
    num, agents = simulators.num_simulators, getattr(simulators, "num_agents", 1)
    device = policy.device
    max_steps = max(max_episode_steps, simulators.max_episode_steps or 0)
    if as_scene:
        episodes += -episodes % num
    tracker = _EpisodeTracker(num // agents, episodes, max_steps=max_steps, skips_first=as_scene)

    observations = simulators.reset(seed if position is None else seed + position[0])
    tracker.note_starts(observations, np.ones(num, np.bool_))
    # Other environments keep the plain seed, with which stored models have their recorded scores.
    may_share = isinstance(simulators, VectorSimulators | RemoteSimulator) and simulators.may_use_torch_seed(seed)
    generator = torch.Generator(device=device).manual_seed(derive_action_seed(seed) if may_share else seed)
    simulators.pop_episodes()  # nothing else drains the episode log, which would grow with every evaluation
    cache = ActivationCache(policy, CACHE_STEPS, num, replays=False)
    starts = torch.ones(num, dtype=torch.bool, device=device)
    active: torch.Tensor | None = None
    state = policy.initial_state(num)
    loops, stuck = LoopDetector(num), np.zeros(num, np.bool_)
    atari = simulators if isinstance(simulators, AtariSimulators) and mode == "greedy" else None
    if on_progress is not None:
        on_progress(tracker.progress)
    # Gradients stay enabled outside the policy, because an environment may train a network of its own.
    for step in itertools.count():
        if tracker.done.all():
            break
        if stop is not None and stop.is_set():
            raise EvaluationInterrupted
        if step % CACHE_STEPS == 0:
            cache.begin()
        inputs = policy.encode(observations)
        observe(inputs)
        if batch_check is not None:
            batch_check.observe(inputs)
        is_single = batch_check is not None and batch_check.acts_singly
        output = act_singly(policy, inputs, state, starts) if is_single else cache.act(inputs, starts, only=active)
        state = output.state
        if mode == "greedy":
            actions = policy.actions.mode(output.parameters)
        elif position is None:
            actions = policy.actions.sample(output.parameters, generator=generator)
        else:
            actions = policy.actions.sample(output.parameters.repeat(position[1], 1), generator=generator)
            actions = actions[position[0] * num : (position[0] + 1) * num]
        transition = simulators.step(policy.actions.to_environment(actions))
        if atari and (stuck := loops.update(transition, ~tracker.done)).any():
            atari.truncate(stuck, transition)
        observations = transition.observations
        starts = torch.as_tensor(transition.starts, device=device)
        logged = simulators.pop_episodes() if with_info else ()
        if tracker.count(transition.games or transition, stuck, logged, on_episode):
            simulators.dismiss(done := np.repeat(tracker.done, agents))
            active = torch.as_tensor(np.flatnonzero(~done), device=device)
        tracker.note_starts(observations, transition.starts)
        if on_progress is not None:
            on_progress(tracker.progress)
    return EvaluationResult.from_outcomes(environment_id, mode, list(itertools.chain.from_iterable(tracker.played)))


class _EpisodeTracker:
    """Tracks the returns and lengths of `episodes` episodes that are divided among `num` simulators."""

    def __init__(self, num: int, episodes: int, *, max_steps: int, skips_first: bool = False) -> None:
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
        # After a cut, the simulator continues without a reset. A cut first episode counts, since none may ever end.
        ended = np.flatnonzero((over & ~skipped) | (self._lengths >= self._max_steps))
        self._is_skipping[skipped] = self._is_skipping[ended] = False
        details = dict(zip(np.flatnonzero(transition.terminated | transition.truncated), logged, strict=False))
        for i in ended:
            episode = replace(
                details.get(i, Episode(0.0, 0)), return_=float(self._returns[i]), steps=int(self._lengths[i])
            )
            played = PlayedEpisode(episode, not over[i], bool(stuck[i]), job=int(i), start=self._starts[i])
            self.played[i].append(played)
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
