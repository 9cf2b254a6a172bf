"""Atari environment ids: the ROM, and the rules that an id's name stands for.

`ALE/<Game>-v5` leaves all rules to the preset. The older ids fix sticky actions (`-v0` has them, `-v4` has none), the
minimal action set and the frame skip: 2 to 4 at random, or constant with `Deterministic` and `NoFrameskip`. The latter
is meant for the usual preprocessing, which skips four frames. `-ram` selects the console's memory as the observation.
"""

from __future__ import annotations

import difflib
import functools
import re
from dataclasses import dataclass
from typing import Any, Final

import gymnasium

from gala.errors import SimulatorError

# Only versions 0, 4 and 5: Gymnasium's Blackjack-v1 is not an Atari game.
_ID: Final = re.compile(
    r"(?:ale_py:)?(?P<namespace>ALE/)?(?P<game>[A-Za-z0-9]+?)(?P<ram>-ram)?(?P<variant>NoFrameskip|Deterministic)?"
    r"(?:-v(?P<version>[045]))?"
)
_MULTIPLAYER_ONLY: Final = frozenset({"combat", "joust", "maze_craze", "warlords"})


@dataclass(frozen=True, slots=True)
class AtariId:
    """The meaning of an Atari id."""

    rom: str
    rules: dict[str, Any]
    """The emulator options that the name fixes. They override the preset."""
    gymnasium_kwargs: dict[str, Any]
    """The arguments of `ale_py.env.AtariEnv`, which has no preprocessing."""


def is_atari(environment_id: str) -> bool:
    """Return whether the id belongs to ale-py, including the misspelt ids that `parse_id` rejects."""
    return _namespace(environment_id) == "ALE" or _match(environment_id) is not None


def parse_id(environment_id: str) -> AtariId:
    """Return the ROM and the rules of an id. One without a version means the newest of its family.

    Raises:
        SimulatorError: the game is unknown. The message suggests an id.
    """
    if (match := _match(environment_id)) is None:
        raise _describe_unknown_game(environment_id)
    rom, variant = _games()[match["game"]], match["variant"]
    version = match["version"] or ("5" if match["namespace"] and not variant else "4")
    rules: dict[str, Any] = {"obs_type": "ram"} if match["ram"] else {}
    if version != "5":
        rules |= {"repeat_action_probability": 0.25 if version == "0" else 0.0, "full_action_space": False}
        if variant is None:
            rules["frameskip"] = (2, 5)
    if variant == "Deterministic":  # with four frames the lasers of Space Invaders would be invisible
        rules["frameskip"] = 3 if rom == "space_invaders" else 4
    raw = {"game": rom, "max_num_frames_per_episode": 108_000, **rules}
    return AtariId(rom, rules, raw | ({"frameskip": 1} if variant == "NoFrameskip" else {}))


def _match(environment_id: str) -> re.Match[str] | None:
    match = _ID.fullmatch(environment_id)
    if match is None or match["game"] not in _games():
        return None
    is_bare_name = not any(match[part] for part in ("namespace", "ram", "variant", "version"))
    return None if is_bare_name and f"{match['game']}-v4" not in gymnasium.registry else match  # Blackjack again


def _describe_unknown_game(environment_id: str) -> SimulatorError:
    games = _games()
    wanted = re.sub(r"(-v\d+)?$", "", environment_id.rpartition("/")[2]).replace("_", "").lower()
    by_lower = {game.lower(): game for game in games}
    close = [wanted] if wanted in by_lower else difflib.get_close_matches(wanted, by_lower, n=3)
    if close:
        remedy = f"did you mean {' or '.join(f'ALE/{by_lower[name]}-v5' for name in close)}?"
    else:
        remedy = f"use ALE/<Game>-v5, where <Game> is one of {', '.join(sorted(games))}"
    return SimulatorError(f"spec.environment.id: there is no Atari game {environment_id}; {remedy}")


def _namespace(environment_id: str) -> str:
    return environment_id.removeprefix("ale_py:").partition("/")[0]


@functools.cache
def _games() -> dict[str, str]:
    """Return the ROM names by game name: `SpaceInvaders` -> `space_invaders`."""
    try:
        from ale_py import roms
    except ModuleNotFoundError:  # other models load under a Python for which it has no wheel
        return {}
    return {rom.title().replace("_", ""): rom for rom in roms.get_all_rom_ids() if rom not in _MULTIPLAYER_ONLY}
