"""The mode of a learner: how it updates, how its simulators step, and how it mixes. Only `choose_mode` decides it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from gala.algorithms import ALGORITHMS
from gala.formats.mode import Batch, Mixing, Mode
from gala.spec.batch import Seen, derive_batch, describe_unmet_batch
from gala.spec.defaults import names_atari_game, trains_on_images
from gala.spec.run import RunSpec

MIN_WINDOW_LENGTH: Final = 4
"""A shorter window would get new steps too rarely to differ from a whole rollout."""
MAX_GAIN: Final = 4.0
"""Learners whose windows share a batch multiply their rate by the root of their number, up to this, as outer momentum
does with whole rollouts. They step from parameters that lack the others' last steps, and would learn more slowly."""
MAX_GAINED_RATE: Final = 1e-3
"""Without a memory, which has few minibatches, the gain ends at this rate. Beyond it the KL limits a ring."""
_DIAGNOSTICS: Final = "diagnostics.everyUpdates"


@dataclass(frozen=True, kw_only=True, slots=True)
class ModeFacts:
    """The facts about the environment and the policy on which the mode depends."""

    sees_images: bool = False
    is_native_atari: bool = False
    """Whether the simulators are emulator threads, which cannot move to processes."""
    is_debugged: bool = False
    """Whether a debugger keeps all simulators in the learner's process."""
    stands_for_ring: bool = False
    """Whether this learner is debugged alone in place of a ring, whose update it then makes."""
    takes_index: bool = False
    """Whether the environment is told its simulator's index, from which it may choose its task."""
    seen: Seen = field(default_factory=Seen)
    rows: int | None = None
    """The steps in one move of a learner's simulators, if known. In a game, each agent makes one."""

    @classmethod
    def guess(cls, spec: RunSpec) -> ModeFacts:
        """Return the traits as far as the document shows them."""
        is_atari = names_atari_game(spec.environment.id) and not spec.environment.wrappers
        return cls(sees_images=trains_on_images(spec.model_dump(mode="json", by_alias=True)), is_native_atari=is_atari)


class Marks(NamedTuple):
    """The choices that a run keeps in its checkpoints. They apply while it has several learners."""

    window: bool
    independent: bool


class Decision(NamedTuple):
    """The result of `choose_mode`."""

    mode: Mode
    marks: Marks
    warnings: tuple[str, ...]
    """One line, `field: consequence; remedy`, for each thing that the file asks for and the run does not get."""


def choose_mode(spec: RunSpec, traits: ModeFacts, began: Marks | None = None) -> Decision:
    """Decide the mode. A run that `began` earlier keeps its update and stepping, unless its spec asks for others."""
    algorithm = ALGORITHMS[spec.algorithm]
    if algorithm.replays:
        return _choose_replay_mode(spec, traits)
    environment, gossip, asks_window = spec.environment, spec.gossip, spec.hyperparameters.rolling_window
    is_ring = algorithm.gossips and spec.learners > 1
    obstacles = _list_window_obstacles(spec)
    no_window = f"{obstacles[0]} needs whole rollouts" if obstacles else ""

    is_default = environment.is_async and environment.independent is None
    wants = began or Marks(window=is_default or spec.derives_rollout or not traits.sees_images, independent=is_default)
    window = wants.window or bool(asks_window or environment.independent)
    independent = bool(environment.independent) or (window and wants.independent)
    marks = Marks(window and not obstacles, independent and not obstacles)
    applies = is_ring or traits.stands_for_ring or bool(environment.independent)
    no_processes = _find_process_obstacle(traits)
    rolls, steps_alone = marks.window and applies, marks.independent and applies and not no_processes

    exact = _find_relay_obstacle(spec)
    wants_relay = spec.trainer is None if gossip.relay is None else gossip.relay
    relay = wants_relay and not exact
    mixing: Mixing = gossip.mixing
    if rolls and mixing == "average":  # correcting a message that is many exchanges late would diverge
        mixing = "by-steps"

    rows = traits.rows or environment.simulators
    batch = derive_batch(spec, rows, traits.seen, has_window=rolls, replays_memory=rolls and not traits.sees_images)
    if batch and rolls and not traits.sees_images:
        batch = batch._replace(rate_weight=batch.rate_weight * _choose_gain(spec, batch))
    unmet_batch = describe_unmet_batch(spec, rows)

    is_ppo_ring, can_roll = is_ring and algorithm.update == "PPO", not obstacles and not rolls
    reasons = {
        no_window: is_ppo_ring and obstacles,
        "the run began with whole rollouts": is_ppo_ring and can_roll and began,
        "the policy sees images": is_ppo_ring and can_roll and not began,
        "shorter rollouts might cut off late rewards or a memory": (
            batch and (shortest := derive_batch(spec, rows)) and shortest.steps < batch.steps
        ),
        "the run began in lockstep": rolls and is_default and not independent,
        no_processes: marks.independent and applies and no_processes,
        f"{exact} accounts for every message": is_ring and wants_relay and exact,
        "gossip.relay is unset, and data may differ with a custom trainer": (
            is_ring and spec.trainer and gossip.relay is None
        ),
    }
    is_only_obstacle = applies and obstacles == [_DIAGNOSTICS]
    lost = _select(
        {
            "hyperparameters.rollingWindow": window and is_only_obstacle,
            "environment.independent": independent and is_only_obstacle,
            "gossip.relay": is_ring and wants_relay and exact == _DIAGNOSTICS,
        }
    )
    warnings = {
        unmet_batch: unmet_batch,
        f"spec.hyperparameters.rollingWindow: has no effect, because {no_window}; remove one of the two": (
            asks_window and obstacles
        ),
        f"spec.environment.independent: the simulators step together, because {no_window}; remove one of the two": (
            environment.independent and obstacles
        ),
        f"spec.environment.kwargs.vectorization_mode: the simulators step together, because {no_window}; remove that,"
        " or set spec.environment.independent to false": is_ppo_ring and is_default and independent and obstacles,
        f"spec.environment.{'independent' if environment.independent else 'processes'}: the simulators step together"
        f" in the learner's process, because {no_processes}; remove the field, or add a wrapper": (
            traits.is_native_atari and (environment.independent or environment.processes)
        ),
        _describe_unused_relay(exact): gossip.relay and exact,
        f"spec.{_DIAGNOSTICS}: changes the algorithm, because it turns off {' and '.join(lost)}; remove it, or set"
        f" {'these' if lost[1:] else 'that'} to false, also in the runs that you compare with": lost,
    }
    mode = Mode(
        update="custom" if spec.trainer else "window" if rolls else "rollouts",
        stepping=None if spec.trainer else "independent" if steps_alone else "lockstep",
        mixing=mixing if is_ring else None,
        relay=relay,
        boosts_late_steps=traits.takes_index and gossip.relay is None,
        batch=batch,
        reasons=_select(reasons),
    )
    return Decision(mode, marks, _select(warnings))


def _choose_gain(spec: RunSpec, batch: Batch) -> float:
    hyper = spec.hyperparameters
    sharing = min(spec.learners, hyper.minibatches / (batch.minibatches * batch.rate_weight))
    most = MAX_GAIN if spec.policy.chosen_memory else min(MAX_GAIN, MAX_GAINED_RATE / hyper.learning_rate)
    return max(1.0, min(math.sqrt(sharing), most))


def _choose_replay_mode(spec: RunSpec, traits: ModeFacts) -> Decision:
    """Decide GALA-SAC's mode. Simulators in processes are independent by default, and step while it learns.

    Its learners make equally many gradient steps, whatever their own steps. The relay weighs parameters by those,
    which would favour fast simulators, so it is off by default.
    """
    environment, gossip, exact = spec.environment, spec.gossip, _find_relay_obstacle(spec)
    wants = bool(environment.num_processes) and environment.independent is not False
    no_processes = _find_process_obstacle(traits)
    mode = Mode(
        update="replay",
        stepping="independent" if wants and not no_processes else "lockstep",
        mixing=None if spec.learners == 1 else "by-steps" if gossip.mixing == "average" else gossip.mixing,
        relay=bool(gossip.relay) and not exact,
        reasons=_select({no_processes: wants and no_processes}),
    )
    unmet_batch = describe_unmet_batch(spec, environment.simulators)
    warnings = {
        unmet_batch: unmet_batch,
        f"spec.hyperparameters.rollingWindow: has no effect with algorithm {spec.algorithm}; remove it": (
            spec.hyperparameters.rolling_window is not None
        ),
        _describe_unused_relay(exact): gossip.relay and exact,
    }
    return Decision(mode, Marks(window=False, independent=False), _select(warnings))


def _describe_unused_relay(obstacle: str) -> str:
    return f"spec.gossip.relay: has no effect, because {obstacle} rules it out; remove one of the two"


def _select(lines: Mapping[str, object]) -> tuple[str, ...]:
    return tuple(line for line, applies in lines.items() if applies)


def _list_window_obstacles(spec: RunSpec) -> list[str]:
    hyper, gossip = spec.hyperparameters, spec.gossip
    obstacles = {
        f"algorithm {spec.algorithm}": not ALGORITHMS[spec.algorithm].allows_independent,
        "hyperparameters.rollingWindow: false": hyper.rolling_window is False,
        "hyperparameters.momentumWeight": hyper.momentum_weight is not None,
        f"a hyperparameters.rolloutLength below {MIN_WINDOW_LENGTH}": hyper.rollout_length < MIN_WINDOW_LENGTH,
        "gossip.maxStaleness": gossip.max_staleness is not None,
        "gossip.everyUpdates": gossip.every_updates > 1,
        _DIAGNOSTICS: spec.diagnostics.every_updates is not None,
    }
    return list(_select(obstacles))


def _find_process_obstacle(traits: ModeFacts) -> str:
    if traits.is_native_atari:
        return "Atari games without wrappers run in threads"
    return "the debugger needs the simulators in its process" if traits.is_debugged else ""


def _find_relay_obstacle(spec: RunSpec) -> str:
    obstacles = {
        f"algorithm {spec.algorithm}": not ALGORITHMS[spec.algorithm].gossips,
        f"gossip.mixing: {spec.gossip.mixing}": spec.gossip.mixing != "average",
        "gossip.maxStaleness": spec.gossip.max_staleness is not None,
        _DIAGNOSTICS: spec.diagnostics.every_updates is not None,
    }
    return next(iter(_select(obstacles)), "")
