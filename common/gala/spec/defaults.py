"""The hyperparameter defaults of a document, which depend on its algorithm and, for PPO, on what it trains on.

The operator cannot create an environment, so the choice rests on the document alone.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from gala import names
from gala.algorithms import ALGORITHMS, VECTOR_PPO_DEFAULTS
from gala.support.safe_json import at, count, text

DEFAULT_SIMULATORS: Final = 16
MINIBATCH_STEPS: Final = 64
MIN_MINIBATCHES: Final = 4
MIN_DERIVED_ROLLOUT: Final = 16
"""The least rollout that follows from `stepsPerUpdate`. An advantage has only the rewards within its rollout."""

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


def choose_defaults(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that differ from GALA-A2C's, by Python name. Only the spec's algorithm must be valid."""
    traits = ALGORITHMS[spec["algorithm"]]
    defaults = dict(traits.defaults)
    if traits.update != "PPO":
        return defaults
    length, steps = (count(spec, "hyperparameters", key) for key in ("rolloutLength", "stepsPerUpdate"))
    if length or not steps:
        steps = (length or defaults["rollout_length"]) * (
            count(spec, "environment", "simulators") or DEFAULT_SIMULATORS
        )
    else:
        del defaults["rollout_length"]
    if trains_on_images(spec):
        return defaults
    defaults |= VECTOR_PPO_DEFAULTS
    # A recurrent policy's minibatch is unrolled step by step, which costs the same for any number of sequences.
    has_memory = at(spec, "policy", "recurrent") is True or at(spec, "policy", "memory") is not None
    most = MIN_MINIBATCHES if has_memory else steps // MINIBATCH_STEPS
    return defaults | {"minibatches": max(MIN_MINIBATCHES, min(most, defaults["minibatches"]))}
