"""The defaults that depend on a document's other fields: its algorithm, its network's inputs and its hyperparameters.

The operator cannot create an environment, so the choice rests on the document alone.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from gala import names
from gala.algorithms import ALGORITHMS, GALA, GALA_A2C, GALA_MB, GALA_PPO, GALA_SAC, UNKNOWN, VECTOR_PPO_DEFAULTS
from gala.support.safe_json import at, count, mapping, text

OF_CORRECTIONS: Final = GALA_MB
"""The default algorithm of a correction to a controller, if it can train the document's policy."""
DEFAULT_STEPS: Final = 40_000_000
DEFAULT_MODEL_STEPS: Final = 10_000
CORRECTION_RATE: Final = 1.5e-3
"""GALA-MB's with a correction, whose pull and imagined comparisons keep it from following a young model."""
SCRATCH_GRADIENT_NORM: Final = 1.0
"""GALA-MB's without a correction. If all gradients got one length, the few that meet a sharp choice would not count."""
DEFAULT_SIMULATORS: Final = 16
MINIBATCH_STEPS: Final = 64
MIN_MINIBATCHES: Final = 4
MIN_DERIVED_ROLLOUT: Final = 16
"""The least rollout that follows from `stepsPerUpdate`. An advantage has only the rewards within its rollout."""

_OF_REPLAY: Final = ("bufferSteps", "gradientStepsPerStep")
"""The hyperparameters, besides hindsight, that ask for a replay buffer."""
_GAMES: Final = """
    Adventure AirRaid Alien Amidar Assault Asterix Asteroids Atlantis Atlantis2 Backgammon BankHeist BasicMath
    BattleZone BeamRider Berzerk Blackjack Bowling Boxing Breakout Carnival Casino Centipede ChopperCommand
    CrazyClimber Crossbow Darkchambers Defender DemonAttack DonkeyKong DoubleDunk Earthworld ElevatorAction Enduro
    Entombed Et FishingDerby FlagCapture Freeway Frogger Frostbite Galaxian Gopher Gravitar Hangman HauntedHouse
    Hero HumanCannonball IceHockey Jamesbond JourneyEscape Kaboom Kangaroo KeystoneKapers KingKong Klax Koolaid
    Krull KungFuMaster LaserGates LostLuggage MarioBros MiniatureGolf MontezumaRevenge MrDo MsPacman NameThisGame
    Othello Pacman Phoenix Pitfall Pitfall2 Pong Pooyan PrivateEye Qbert Riverraid RoadRunner Robotank Seaquest
    SirLancelot Skiing Solaris SpaceInvaders SpaceWar StarGunner Superman Surround Tennis Tetris TicTacToe3D
    TimePilot Trondead Turmoil Tutankham UpNDown Venture VideoCheckers VideoChess VideoCube VideoPinball WizardOfWor
    WordZapper YarsRevenge Zaxxon
"""
_ATARI: Final = re.compile(
    rf"(ale_py:)?(ALE/.*|({'|'.join(_GAMES.split())})(-ram)?(NoFrameskip|Deterministic)?(-v[045])?)"
)


def names_atari_game(environment_id: str) -> bool:
    """Return whether an id is that of an Atari game. `Blackjack` alone is Gymnasium's card game."""
    return _ATARI.fullmatch(environment_id) is not None and environment_id != "Blackjack"


def choose_algorithm(spec: Mapping[str, Any]) -> str:
    """Return the algorithm that a spec names, or else the one that suits it. The spec need not be valid."""
    if name := text(spec, "algorithm"):
        return name
    if at(spec, "trainer") is not None:
        return GALA
    policy = {key: value for key, value in mapping(spec, "policy").items() if value is not None}
    needs_rollouts = policy.get("recurrent") or policy.keys() & {"memory", "stateDependentExploration"}
    if at(spec, "environment", "controller", "correction") and not needs_rollouts:
        is_plain = policy.get("network", "auto") in ("auto", "mlp") and policy.get("normalizeObservations", True)
        return OF_CORRECTIONS if is_plain and "critic" not in policy else GALA_SAC
    if at(spec, "experience") or any(at(spec, "hyperparameters", key) for key in ("hindsight", *_OF_REPLAY)):
        return GALA_SAC
    return GALA_A2C if names_atari_game(text(spec, "environment", "id")) else GALA_PPO


def choose_learners(spec: Mapping[str, Any]) -> Any:
    """Return a spec's `learners`, which need not be valid, or else the default. An API server always fills in 1."""
    has_server = ALGORITHMS.get(choose_algorithm(spec), UNKNOWN).server_role is not None
    asked = max(count(spec, "topology", "peers") or 1, count(spec, "runPolicy", "minLearners") or 1)
    default = 4 if has_server or asked > 1 else 1
    return default if spec.get("learners") is None else spec["learners"]


def choose_total_steps(algorithm: str) -> int:
    """Return the default of `totalSteps`."""
    return DEFAULT_MODEL_STEPS if ALGORITHMS.get(algorithm, UNKNOWN).learns_model else DEFAULT_STEPS


def build_algorithm_test(algorithms: Collection[str], spec: str = "self") -> str:
    """Return the CEL for "`choose_algorithm` gives one of these". An API server can fill in only constant defaults."""
    hyper, policy, controller = f"{spec}.hyperparameters", f"{spec}.policy", f"{spec}.environment.controller"
    replays = [
        f"(has({spec}.experience) && size({spec}.experience) > 0)",
        f"(has({hyper}.hindsight) && {hyper}.hindsight)",
        *(f"has({hyper}.{key})" for key in _OF_REPLAY),
    ]
    game = f"{spec}.environment.id"
    is_atari = f"has({spec}.environment) && {game} != 'Blackjack' && {game}.matches('^{_ATARI.pattern}$')"
    corrects = (
        f"has({spec}.environment) && has({controller}) && {controller}.correction && !{policy}.recurrent"
        f" && !has({policy}.memory) && !has({policy}.stateDependentExploration)"
    )
    is_plain = (
        f"{corrects} && {policy}.network in ['auto', 'mlp'] && !has({policy}.critic)"
        f" && (!has({policy}.normalizeObservations) || {policy}.normalizeObservations)"
    )
    rising = (GALA_A2C, is_atari), (GALA_SAC, " || ".join([*replays, corrects])), (OF_CORRECTIONS, is_plain)
    test = str(GALA_PPO in algorithms).lower()
    for name, condition in (*rising, (GALA, f"has({spec}.trainer)")):
        if (answer := str(name in algorithms).lower()) != test:
            test = f"{condition} ? {answer} : {test}"
    return f"(has({spec}.algorithm) ? {spec}.algorithm in {list(algorithms)} : {test})"


def shows_atari_screen(spec: Mapping[str, Any]) -> bool:
    """Return whether a spec, which need not be valid, gives the built-in network the images of an Atari game."""
    game, policy = text(spec, "environment", "id"), at(spec, "policy")
    is_ram = "-ram" in game or at(spec, "environment", "kwargs", "obs_type") == "ram"
    is_built_in = at(policy, "network") in (None, "auto", "nature-32") and not at(policy, "encoders")
    return names_atari_game(game) and not is_ram and is_built_in and at(spec, "trainer") is None


def trains_on_images(spec: Mapping[str, Any]) -> bool:
    """Return whether a spec, which need not be valid, names an Atari game or the network for images."""
    is_atari = names_atari_game(text(spec, "environment", "id"))
    return is_atari or at(spec, "policy", "network") == "nature-32" or at(spec, "policy", "normalizeImages") is True


def divide_rounded(dividend: int, divisor: int) -> int:
    """Return the integer nearest to the quotient. A half is rounded up."""
    return (2 * dividend + divisor) // (2 * divisor)


def derive_rollout_length(steps: int, simulators: int) -> int:
    """Return the rollout length, within its bounds, with which these simulators make about `steps` in all."""
    return min(max(divide_rounded(steps, simulators), MIN_DERIVED_ROLLOUT), names.MAX_ROLLOUT_LENGTH)


def divide_simulators(spec: Mapping[str, Any]) -> dict[str, int]:
    """Return the defaults of `simulators` and `totalSimulators`, or {}. Only the spec's algorithm must be valid."""
    traits, total = ALGORITHMS[spec["algorithm"]], count(spec, "environment", "totalSimulators")
    total = total or (DEFAULT_SIMULATORS if _shares_batch(spec) else 0)
    if not total or at(spec, "environment", "simulators") is not None:
        return {"simulators": 1} if traits.learns_model else {}
    acting = max(1, traits.count_acting_ranks(count(spec, "learners") or 1))
    return {"totalSimulators": total, "simulators": -(-total // acting)}


def _shares_batch(spec: Mapping[str, Any]) -> bool:
    """Atari has the published batch for each learner. Its runs are long, and few emulators would leave a GPU idle."""
    asks = at(spec, "hyperparameters", "stepsPerUpdate") or at(spec, "environment", "totalSimulators")
    is_atari = names_atari_game(text(spec, "environment", "id"))
    return ALGORITHMS[spec["algorithm"]].update == "PPO" and bool(asks or not is_atari)


def choose_defaults(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that differ from GALA-A2C's, by Python name. Only the spec's algorithm must be valid."""
    traits = ALGORITHMS[spec["algorithm"]]
    defaults = dict(traits.defaults)
    if traits.learns_model and at(spec, "environment", "controller", "correction"):
        defaults["learning_rate"] = CORRECTION_RATE
    elif traits.learns_model:
        defaults["max_gradient_norm"] = SCRATCH_GRADIENT_NORM
    if traits.update != "PPO":
        return defaults
    length, steps = (count(spec, "hyperparameters", key) for key in ("rolloutLength", "stepsPerUpdate"))
    if length or not steps:
        total, each = (count(spec, "environment", key) for key in ("totalSimulators", "simulators"))
        steps = (length or defaults["rollout_length"]) * (total or each or DEFAULT_SIMULATORS)
    if not length and _shares_batch(spec):
        del defaults["rollout_length"]
    if trains_on_images(spec):
        return defaults
    defaults |= VECTOR_PPO_DEFAULTS
    # A recurrent policy's minibatch is unrolled step by step, which costs the same for any number of sequences.
    has_memory = at(spec, "policy", "recurrent") is True or at(spec, "policy", "memory") is not None
    most = MIN_MINIBATCHES if has_memory else steps // MINIBATCH_STEPS
    return defaults | {"minibatches": max(MIN_MINIBATCHES, min(most, defaults["minibatches"]))}
