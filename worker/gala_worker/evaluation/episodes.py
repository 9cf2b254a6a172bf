"""Evaluation of a fixed policy on complete episodes, with raw (unclipped, undiscounted) returns."""

from __future__ import annotations

import itertools
import logging
import math
import random
import threading
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

import numpy as np
import torch
from torch import Tensor

from gala import scores
from gala.formats.notices import Kind
from gala.spec import RunSpec
from gala.support.safe_json import number
from gala_worker.environments import Episode, Simulators, Transition, make_simulators
from gala_worker.environments.atari.simulators import AtariSimulators
from gala_worker.environments.base import Flags
from gala_worker.environments.creation import connections
from gala_worker.environments.pool.remote import RemoteSimulator
from gala_worker.environments.vector import VectorSimulators
from gala_worker.evaluation.batch_dependence import BatchCheck, act_singly
from gala_worker.evaluation.loops import LOOP_STEPS, LoopDetector
from gala_worker.evaluation.outcomes import (
    EpisodeId,
    FailedEpisode,
    Outcome,
    PlayedEpisode,
    select_counted,
    summarise_info,
)
from gala_worker.evaluation.progress import EvaluationProgress, ProgressCallback
from gala_worker.model import ActivationCache, ActorCritic, make_policy
from gala_worker.system.user_code.seeding import derive_action_seed

log = logging.getLogger(__name__)

Mode = Literal["greedy", "sampled"]
"""greedy takes the most probable action; sampled draws from the policy, as in training."""

MAX_PARALLEL_EPISODES: Final = 10
"""The maximum number of simulators among which an evaluation's episodes are divided; it usually has ten episodes."""
MAX_EPISODE_STEPS: Final = 27_000
"""The step limit of an episode (Atari's 108,000 frames), unless the environment declares a longer one."""
ENDLESS_REMEDY: Final = "if episodes never end, give them a time limit with spec.environment.kwargs.max_episode_steps"
CHANCE_ERRORS: Final = 3.0
MAX_LISTED_FAILURES: Final = 10
SLOW_SECONDS: Final = 60.0
"""The time of an evaluation in turn above which a notice names the faster way."""
MAX_LISTED_RETURNS: Final = 10_000
"""The most returns in a JSON document, whose readers limit its size. Only the largest scenes play more episodes."""
CACHE_STEPS: Final = 16
"""Steps after which the activation cache is reset and static pixels are computed again."""


class EvaluationInterrupted(Exception):
    """The evaluation was stopped before all its episodes had ended."""


@dataclass(frozen=True, kw_only=True, slots=True)
class EvaluationResult:
    """Scores of one evaluation."""

    environment_id: str
    mode: Mode
    returns: tuple[float, ...]
    """Raw, undiscounted, unclipped; one for each episode. The last `crashed_episodes` did not end."""
    episode_steps: tuple[int, ...]
    """The length of each episode; empty if a custom trainer produced the scores."""
    episode_ids: tuple[EpisodeId, ...] = field(default=(), compare=False)
    played: tuple[PlayedEpisode, ...] = field(default=(), compare=False, repr=False)
    """The episodes that ended, whether they count or not."""
    info_summary: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """`successRate` and `info`, where the environment reports them; see `outcomes.summarise_info`."""
    failures: tuple[FailedEpisode, ...] = ()
    """The episodes that failed without `spec.supervision.failurePenalty`. Others were played in their place."""
    crashed_episodes: int = 0
    """The number of those that count, each with what it had earned, but at most as the worst episode that ended."""
    cut_episodes: int = 0
    """The number of episodes that had not ended at the evaluation's step limit."""
    penalised_episodes: int = 0
    stuck_episodes: int = 0
    """The number of episodes that were cut because they were stuck in a loop."""
    scene_problem: str = ""
    """A sentence that says why the score covers only a part of a batched environment, if it does."""
    batch_problem: str = ""
    """`BatchCheck.problem`."""
    blindness: str = ""
    """The result of `BlindnessCheck.run`."""
    seconds_in_turn: float = field(default=0.0, compare=False)
    """The time that it took, if `spec.evaluation.parallel` could have shortened it."""
    servers: Mapping[str, bool] = field(default_factory=connections.list_servers, compare=False)

    @classmethod
    def from_outcomes(cls, environment_id: str, mode: Mode, outcomes: Sequence[Outcome]) -> EvaluationResult:
        """Return the result of these episodes."""
        counted = select_counted(outcomes)
        played = [each for each in counted if isinstance(each, PlayedEpisode)]
        crashed = [each for each in counted if isinstance(each, FailedEpisode)]
        ended = tuple(each for each in outcomes if isinstance(each, PlayedEpisode))
        worst = min((each.episode.return_ for each in ended), default=0.0)
        return cls(
            environment_id=environment_id,
            mode=mode,
            returns=(*(each.episode.return_ for each in played), *(min(each.earned or 0.0, worst) for each in crashed)),
            episode_steps=(*(each.episode.steps for each in played), *(each.steps or 0 for each in crashed)),
            episode_ids=(*(each.id for each in played), *(each.id or EpisodeId(None, each.seed) for each in crashed)),
            played=ended,
            info_summary=summarise_info((each.episode for each in played), len(crashed)),
            crashed_episodes=len(crashed),
            failures=tuple(each for each in outcomes if isinstance(each, FailedEpisode) and not each.is_scored),
            cut_episodes=sum(each.is_cut for each in played),
            penalised_episodes=sum(each.episode.is_failed for each in played),
            stuck_episodes=sum(each.is_stuck for each in played),
        )

    def without_crashes(self) -> EvaluationResult:
        """Return the result of the episodes that ended."""
        if not self.crashed_episodes:
            return self
        ended = self.from_outcomes(self.environment_id, self.mode, self.played)
        fields = {name: getattr(ended, name) for name in ("returns", "episode_steps", "episode_ids", "cut_episodes")}
        return replace(self, **fields, crashed_episodes=0)

    def excuse_crashes(self, chance_rate: float | None) -> EvaluationResult:
        """Return `without_crashes` if this rate of failures per step, which no policy can avoid, explains them."""
        expected = (chance_rate or 0.0) * sum(self.episode_steps)
        is_chance = expected > 0 and self.crashed_episodes <= 1 + expected + CHANCE_ERRORS * math.sqrt(expected)
        return self.without_crashes() if is_chance else self

    @property
    def mean_return(self) -> float:
        """The mean raw score."""
        return float(np.mean(self.returns))

    @property
    def std_return(self) -> float:
        """The standard deviation over the episodes (not of the mean)."""
        return float(np.std(self.returns))

    @property
    def mean_episode_steps(self) -> float | None:
        """The mean episode length in steps; None for a custom trainer."""
        return float(np.mean(self.episode_steps)) if self.episode_steps else None

    @property
    def human_normalised(self) -> float | None:
        """The score on a scale of 0 (random) to 1 (human); None without reference scores."""
        return scores.human_normalised(self.environment_id, self.mean_return)

    def document(self) -> dict[str, Any]:
        """Return the result as JSON, for metrics.jsonl and the model card. Non-finite scores become None."""
        listed_returns = self.returns
        if len(listed_returns) > MAX_LISTED_RETURNS:
            listed_returns = tuple(random.Random(0).sample(listed_returns, MAX_LISTED_RETURNS))
        document = {
            "mode": self.mode,
            "episodes": len(self.returns),
            "meanReturn": number(self.mean_return),
            "stdReturn": number(self.std_return),
            "returns": [number(score) for score in listed_returns],
            "meanEpisodeSteps": self.mean_episode_steps,
            "humanNormalised": number(self.human_normalised),
            **self.info_summary,
        }
        if self.failures:
            document["failedEpisodes"] = len(self.failures)
            listed = self.failures[:MAX_LISTED_FAILURES]
            document["failures"] = [{"seed": failure.seed, "error": failure.error} for failure in listed]
        if earned := [each.earned for each in self.failures if each.earned is not None]:
            document |= {"interruptedEpisodes": len(earned), "interruptedReturn": number(float(np.mean(earned)))}
        if self.crashed_episodes:
            document["crashedEpisodes"] = self.crashed_episodes
        if cut := self.cut_episodes + self.stuck_episodes:
            document["cutEpisodes"] = cut
        return document

    def describe_problems(self) -> dict[str, str]:
        """Return a sentence, by topic, about each problem. A topic that is a `Kind` is that of the card's notice."""
        problems = {"partial scene": self.scene_problem} if self.scene_problem else {}
        if self.blindness:
            problems["blind network"] = self.blindness
        if self.batch_problem:
            problems[Kind.DEPENDS_ON_BATCH] = self.batch_problem
        if self.seconds_in_turn > SLOW_SECONDS:
            problems[Kind.EVALUATION_IN_TURN] = (
                f"the {self.mode} evaluation took {self.seconds_in_turn:,.0f} s in one simulator; if instances share "
                "no server and no episode depends on earlier ones, set spec.evaluation.parallel: true to use several"
            )
        if self.failures:
            first, ended = self.failures[0], len(self.played)
            score = f"the score is that of the other {ended:,}"
            if self.crashed_episodes:
                score = f"the score counts {self.crashed_episodes:,} of them, at most as the worst of the others"
            problems["failed episodes"] = (
                f"{len(self.failures):,} of {len(self.failures) + ended:,} {self.mode} evaluation episodes "
                f"failed and were retried with other seeds; {score}; seed {first.seed} failed with {first.error}"
            )
        if self.penalised_episodes:
            problems["penalised episodes"] = (
                f"the simulator failed in {self.penalised_episodes:,} of {len(self.returns):,} {self.mode} evaluation "
                "episodes, which count with spec.supervision.failurePenalty; the log has the causes"
            )
        if self.cut_episodes:
            problems["cut episodes"] = (
                f"{self.cut_episodes:,} of {len(self.returns):,} {self.mode} evaluation episodes did not end and were "
                f"cut after {max(self.episode_steps):,} steps; {ENDLESS_REMEDY}"
            )
        if self.stuck_episodes:
            problems["stuck episodes"] = (
                f"{self.stuck_episodes:,} of {len(self.returns):,} {self.mode} evaluation episodes were stuck in a "
                f"loop and were cut after {LOOP_STEPS:,} repeated steps without a reward; their returns count"
            )
        return problems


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
