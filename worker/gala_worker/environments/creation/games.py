"""PettingZoo's parallel environments, whose agents share one policy.

`GameEnv` presents a game as one Gymnasium environment, so that it is guarded, limited in time and vectorised like any
other. `AgentRows` then gives each of the N possible agents of each of the G games one of the B = G * N rows.

An agent that is not in its game, because it has left or not yet joined, has an idle row: invalid and terminated.

An agent that is terminated or truncated but stays in `agents` respawns at once: its row ends one episode and starts the
next in the same step. Some games also keep their dead agents there. These are flagged again in the next step, so a
respawn is only assumed until the game has once let such an agent play on.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import gymnasium
import numpy as np
from gymnasium import spaces
from gymnasium.vector import VectorEnv
from gymnasium.vector.utils import batch_space, concatenate, create_empty_array

from gala.errors import SimulatorError
from gala.formats.limits import is_extreme
from gala.spec import Environment
from gala_worker.environments.attributes import iter_layers
from gala_worker.environments.base import Flags
from gala_worker.environments.creation.conformance import ObservationChecker, conform_last, report_text_entries
from gala_worker.environments.creation.lookup import FIELD, accepts_keyword
from gala_worker.environments.infos import NUMBERS_KEY, PEAKS_KEY, InfoTally, Numbers
from gala_worker.environments.spaces.masks import MASK_KEY, MaskChecker
from gala_worker.environments.spaces.observations import abbreviate_space
from gala_worker.environments.spaces.tensors import list_leaves, map_leaves, select_action
from gala_worker.system.notices import notify

GAMES_KEY: Final = "games"
"""The key of a `GamesStep` in the infos of `AgentRows`."""
_COLUMNS: Final = 6
"""Per agent and step: the reward, and the flags terminated, truncated, valid, starts and whether it has a mask."""


def is_game(env: Any) -> bool:
    """Return whether it is one of PettingZoo's parallel environments."""
    return (pettingzoo := sys.modules.get("pettingzoo")) is not None and isinstance(env, pettingzoo.ParallelEnv)


def find_game(env: Any, environment_id: str) -> Any:
    """Return the parallel environment that `env` is, that it can be converted to, or that SuperSuit has vectorised.

    Returns: None if it has nothing to do with PettingZoo.
    Raises:
        SimulatorError: it is a turn-based game.
    """
    if (pettingzoo := sys.modules.get("pettingzoo")) is None:
        return None
    if type(env).__module__.startswith("supersuit.vector."):
        env = getattr(getattr(env, "vec_envs", [env])[0], "par_env", None)
    if isinstance(env, pettingzoo.AECEnv) and getattr(env, "metadata", {}).get("is_parallelizable"):
        env = pettingzoo.utils.conversions.aec_to_parallel(env)
    if not isinstance(env, pettingzoo.AECEnv | pettingzoo.ParallelEnv):
        return None
    if not is_game(env) or any(type(each).__name__.startswith("turn_based_aec") for each in iter_layers(env)):
        raise SimulatorError(
            f"{FIELD}: {environment_id} is a turn-based game (AECEnv), which is not supported; name a ParallelEnv, in "
            "which all agents act at once, or write a gymnasium.Env that plays the other side itself, as "
            "`gala init self-play` shows"
        )
    return env


class GameSpace(spaces.Dict):
    """The observation space of a `GameEnv`: what its agents observe [N, ...], their masks, and their step."""

    def __init__(self, num_agents: int, observations: gymnasium.Space[Any], actions: gymnasium.Space[Any], size: int):
        """`observations` and `actions` are the spaces of one agent, and `size` is the length of its mask, if any."""
        self.num_agents, self.agent_observations, self.agent_actions = num_agents, observations, actions
        super().__init__(
            observations=batch_space(observations, num_agents),
            steps=spaces.Box(-np.inf, np.inf, (num_agents, _COLUMNS), np.float64),
            masks=spaces.MultiBinary((num_agents, max(size, 1))),
        )


class GameEnv(gymnasium.Env[Any, Any]):
    """A game as one environment, whose return is the mean return of the agents that take part."""

    def __init__(self, game: Any, environment: Environment, *, masks: bool = True, warns: bool = True) -> None:
        """Raise SimulatorError unless all agents have the same spaces."""
        self.env, self._id = game, environment.id
        self._names = list(getattr(game, "possible_agents", None) or ())
        if not self._names:
            raise SimulatorError(f"{FIELD}: {self._id} has no possible_agents; list all agents that can ever appear")
        self._rows = {name: row for row, name in enumerate(self._names)}
        observations, actions = self._find_common_space("observation"), self._find_common_space("action")
        self._checker = ObservationChecker(self._id, observations, warns=warns)
        if warns:
            report_text_entries(self._id, self._checker)
        self._masks = MaskChecker(self._id, actions)
        self._agent_masks = [MaskChecker(self._id, game.action_space(name), actions) for name in self._names]
        """Equal Dicts may differ in the order of their keys, and so of a flat mask."""
        self._reads_masks = masks and self._masks.size > 0
        num = len(self._names)
        self.observation_space = GameSpace(num, self._checker.space, actions, self._masks.size)
        self.action_space = batch_space(actions, num)
        self.metadata = {"render_modes": [], **getattr(game, "metadata", {})}
        self.render_mode = getattr(game, "render_mode", None)
        self._tally = InfoTally(num, environment)
        self._shown: list[Any] = [None] * num
        """Each agent's latest observation."""
        self._acting = np.zeros(num, np.bool_)
        self._has_respawned = np.zeros(num, np.bool_)
        """The agents that the last step terminated or truncated, and that act again."""
        self._respawns = False
        """Whether an agent has played on after a respawn."""
        self._warns = warns
        self._has_played = np.zeros(num, np.bool_)
        self._mean_return = 0.0
        self._numbers: list[Numbers] = []
        """Those of the agents' finished episodes."""

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        result = self.env.reset(seed=seed) if accepts_keyword(self.env.reset, "seed") else self.env.reset()
        observations, infos = self._unpack("reset", result, "observations", "infos")
        acting = self._acting = self._find_agents()
        if not acting.any():
            raise SimulatorError(f"{self._id} has no agents after reset(); set self.agents there")
        self._has_played, self._mean_return, self._numbers = acting.copy(), 0.0, []
        self._tally.restart()
        nobody = self._has_respawned = np.zeros_like(acting)
        return self._observe(observations, infos, np.zeros(len(acting)), nobody, nobody, nobody), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        acted = self._acting
        result = self.env.step({name: select_action(action, self._rows[name]) for name in self.env.agents})
        observations, by_name, terminations, truncations, infos = self._unpack(
            "step", result, "observations", "rewards", "terminations", "truncations", "infos"
        )
        rewards = self._to_array("reward", by_name)
        terminated = self._to_array("terminated flag", terminations) != 0
        truncated = (self._to_array("truncated flag", truncations) != 0) & ~terminated
        flagged, present = terminated | truncated, self._find_agents()
        self._respawns |= bool((self._has_respawned & ~flagged).any())
        if not self._respawns:
            acted = acted & ~self._has_respawned
        respawned = self._find_respawned(acted & present & flagged, present & ~flagged, truncated, observations, infos)
        self._has_respawned = respawned
        acting = self._acting = (present & ~flagged) | respawned
        left = acted & (flagged | ~present)
        truncated &= left
        of_agents = [infos.get(name) for name in self._names]
        if self._tally.accumulates:
            self._tally.add(of_agents, valid=acted)
        if left.any():
            self._numbers += self._tally.finish(of_agents, np.flatnonzero(left).tolist())
        # The change of the mean return, which an agent that joins lowers or raises too.
        joined = np.count_nonzero(acting & ~self._has_played)
        self._has_played |= acting
        gained = rewards[self._has_played].sum() - (joined * self._mean_return if joined else 0.0)
        reward = float(gained / np.count_nonzero(self._has_played))
        self._mean_return += reward
        shown = self._observe(observations, infos, rewards, acted, left & ~truncated, truncated)
        # The guard calls the function if the episode ends, which a time limit between the two may decide.
        info = {NUMBERS_KEY: lambda: self._average_numbers(of_agents), PEAKS_KEY: self._tally.peaks}
        return shown, reward, not acting.any(), False, info

    def render(self) -> Any:
        return self.env.render()

    def close(self) -> None:
        self.env.close()

    def _find_common_space(self, kind: str) -> gymnasium.Space[Any]:
        first, *others = [getattr(self.env, f"{kind}_space")(name) for name in self._names]
        if not isinstance(first, gymnasium.Space):
            raise SimulatorError(f"{FIELD}: {kind}_space(agent) of {self._id} must return a space, got {first!r:.80}")
        for name, space in zip(self._names[1:], others, strict=True):
            if space != first:
                wrapper = "pad_observations_v0" if kind == "observation" else "pad_action_space_v0"
                raise SimulatorError(
                    f"{FIELD}: the agents of {self._id} share one policy, but {self._names[0]} has the {kind} space "
                    f"{abbreviate_space(first)} and {name} has {abbreviate_space(space)}; make them equal, for "
                    f"example with {{id: 'supersuit:{wrapper}'}} in spec.environment.wrappers"
                )
        return first

    def _unpack(self, method: str, result: Any, *names: str) -> list[Mapping[Any, Any]]:
        is_whole = isinstance(result, tuple | list) and len(result) == len(names)
        if not is_whole or not all(isinstance(each, Mapping | None) for each in result):
            raise SimulatorError(
                f"{self._id} does not follow PettingZoo's parallel API: {method}() must return `{', '.join(names)}`, "
                f"each a dictionary by agent, got {result!r:.80}"
            )
        return [each or {} for each in result]

    def _find_agents(self) -> Flags:
        present = np.zeros(len(self._names), np.bool_)
        for name in self.env.agents:
            if name not in self._rows:
                raise SimulatorError(f"{self._id} has the agent {name!r}, which is not in possible_agents; add it")
            present[self._rows[name]] = True
        return present

    def _find_respawned(self, stay: Flags, others: Flags, truncated: Flags, observations: Any, infos: Any) -> Flags:
        """Return which of the flagged agents that `stay` in the game act again. The `others` play on unflagged."""
        if not stay.any():
            return stay
        # Some games end by flagging all agents, and never empty `agents`.
        if not others.any() and (truncated.any() or not self._respawns or self._has_respawned.all()):
            if self._warns and not truncated.any():
                self._warns = False
                notify(
                    f"{self._id} has terminated all its agents but keeps them in `agents`, which is taken for the end "
                    "of the game; empty `agents` at the end, and do not terminate agents that all respawn together",
                    source=__name__,
                )
            return np.zeros_like(stay)
        names = zip(stay, self._names, strict=True)
        return np.array([stays and self._can_act(observations.get(name), infos.get(name)) for stays, name in names])

    def _can_act(self, observation: Any, info: Any) -> bool:
        """Return whether the observation is valid and allows an action, which a dead agent's need not."""
        try:
            self._checker.conform(observation)
        except SimulatorError:
            return False
        masks = [each.get(MASK_KEY) for each in (observation, info) if isinstance(each, Mapping)]
        return all(mask is None or any(np.any(part) for part in list_leaves(mask)) for mask in masks)

    def _to_array(self, what: str, by_name: Mapping[Any, Any]) -> Any:
        try:
            return np.array([np.asarray(by_name.get(name, 0), np.float64).item() for name in self._names])
        except TypeError, ValueError:
            raise SimulatorError(f"{self._id} must return one {what} for each agent, got {by_name!r:.80}") from None

    def _observe(
        self, observations: Any, infos: Any, rewards: Any, acted: Flags, terminated: Flags, truncated: Flags
    ) -> dict[str, Any]:
        acting, shown, space = self._acting, self._shown, self._checker.space
        masks, has_mask = np.ones((len(acting), max(self._masks.size, 1)), np.int8), np.zeros_like(acting)
        for row in np.flatnonzero(acting | truncated).tolist():
            name = self._names[row]
            if not acting[row]:
                shown[row] = conform_last(self._checker, observations.get(name), shown[row], terminated=False)
                continue
            if name not in observations:
                raise SimulatorError(f"{self._id} returned no observation for {name!r}, which is in agents; add it")
            shown[row] = self._checker.conform(observations[name])
            if self._reads_masks and isinstance(info := infos.get(name), Mapping) and info.get(MASK_KEY) is not None:
                masks[row], has_mask[row] = self._agent_masks[row].convert_one(info[MASK_KEY]), True
        # Nothing depends on an idle row, but it must be in the space.
        rows = [shown[int(acting.argmax())] if each is None else each for each in shown]
        empty: Any = create_empty_array(space, len(rows))
        starts = (acting & ~acted) | self._has_respawned
        steps = np.where(acted, rewards, 0.0), terminated | ~(acted | acting), truncated, acted, starts
        return {
            "observations": concatenate(space, rows, empty),
            "steps": np.stack([*steps, has_mask], 1),
            "masks": masks,
        }

    def _average_numbers(self, infos: list[Any]) -> Numbers:
        """Return the means and extremes over the agents. Those that are still there have met an outer time limit."""
        values = defaultdict(list)
        unfinished = np.flatnonzero(self._acting & ~self._has_respawned).tolist()
        for numbers in self._numbers + self._tally.finish(infos, unfinished):
            for name, value in numbers:
                values[name].append(value)
        extremes = {name: min if name.startswith("min") else max for name in values if is_extreme(name)}
        return tuple(
            (name, extremes[name](each) if name in extremes else sum(each) / len(each)) for name, each in values.items()
        )


class GamesStep(NamedTuple):
    """The results of `AgentRows.step` that a vector environment's `step` has no place for."""

    valid: Flags
    starts: Flags
    """[B], like `valid` as in a `Transition`."""
    rewards: Any
    ended: Flags
    """[G], like `rewards`: the steps of the games as `GameEnv` returns them."""


class AgentRows(VectorEnv[Any, Any, Any]):
    """A vector environment of `GameEnv` as one of its agents. An episode's numbers are indexed by its game."""

    def __init__(self, games: VectorEnv[Any, Any, Any]) -> None:
        space = games.single_observation_space
        assert isinstance(space, GameSpace)
        self.vector, self.num_agents = games, space.num_agents
        self.num_envs = games.num_envs * space.num_agents
        self.single_observation_space, self.single_action_space = space.agent_observations, space.agent_actions
        self.metadata, self.render_mode = games.metadata, games.render_mode

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        shown = self._to_rows(self.vector.reset(seed=seed)[0])
        _, idle, *_, has_mask = shown["steps"].T != 0
        return shown["observations"], _pass_masks(shown["masks"], has_mask, idle)

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        by_game = map_leaves(lambda part: part.reshape(-1, self.num_agents, *part.shape[1:]), actions)
        by_game, rewards, is_over, is_cut, infos = self.vector.step(by_game)
        shown = self._to_rows(by_game)
        _, terminated, truncated, valid, starts, has_mask = shown["steps"].T != 0
        if is_cut.any():  # by `max_episode_steps`, of which the game knows nothing
            cut = np.repeat(is_cut, self.num_agents)
            terminated, starts = terminated | (cut & starts & ~truncated), starts & ~cut
            truncated = truncated | (cut & ~terminated)
        infos = {**infos, **_pass_masks(shown["masks"], has_mask, terminated | truncated)}
        infos[GAMES_KEY] = GamesStep(valid, starts, rewards, is_over | is_cut)
        return shown["observations"], shown["steps"][:, 0], terminated, truncated, infos

    def render(self) -> Any:
        return self.vector.render()

    def close_extras(self, **options: Any) -> None:
        try:
            self.vector.close()
        finally:
            self.vector.closed = True  # otherwise Gymnasium tries again during garbage collection

    def _to_rows(self, by_game: Any) -> Any:
        return map_leaves(lambda part: part.reshape(self.num_envs, *part.shape[2:]), by_game)


def _pass_masks(masks: Any, has_mask: Flags, ended: Flags) -> dict[str, Any]:
    return {MASK_KEY: masks != 0, f"_{MASK_KEY}": has_mask | ended} if has_mask.any() else {}
