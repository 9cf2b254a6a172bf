"""The wrapper that turns text observations into a tokeniser's ids."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import gymnasium
from gymnasium import spaces

from gala.errors import SimulatorError
from gala_worker.environments.spaces.observations import abbreviate_space, is_text, walk_space
from gala_worker.environments.spaces.packing import Keys
from gala_worker.environments.spaces.tokens import Tokens as Tokens


class NoSuchText(SimulatorError):
    """The observation lacks a text that is to be tokenised."""


class Tokenize(gymnasium.ObservationWrapper[Any, Any, Any], gymnasium.utils.RecordConstructorArgs):
    """Replaces the texts of an observation by `Tokens`: the whole of it, or entries of its Dicts and Tuples."""

    def __init__(
        self,
        env: gymnasium.Env[Any, Any],
        tokenizer: str | None = None,
        length: int = 32,
        keys: Sequence[str] | None = None,
    ) -> None:
        """Wrap `env`. `keys` selects some of its texts, nested ones as `task/goal`; the others are those of `Tokens`.

        Raises:
            SimulatorError: as `Tokens`, or the observation has no such text.
        """
        gymnasium.utils.RecordConstructorArgs.__init__(self, tokenizer=tokenizer, length=length, keys=keys)
        super().__init__(env)
        space = env.observation_space
        texts = {"/".join(map(str, path)): path for path, part in walk_space(space) if is_text(part)}
        chosen = [keys] if isinstance(keys, str) else [*map(str, keys or texts)]
        if not texts:
            raise NoSuchText(f"the observation space {abbreviate_space(space)} has no Text; declare it as one")
        if not texts.keys() >= set(chosen):
            raise NoSuchText(f"keys must be among the observation's texts {[*texts]}, got {chosen}")
        self._tokens, self._paths = Tokens(tokenizer, length), {texts[key] for key in chosen}
        for path in self._paths:
            space = _replace(space, path, lambda _: self._tokens)
        self.observation_space = space

    def observation(self, observation: Any) -> Any:
        """Return a copy with tokens in place of the texts. None, which may end an episode, stays."""
        for path in self._paths if observation is not None else ():
            observation = _replace(observation, path, self._tokens.encode)
        return observation


def _replace(whole: Any, path: Keys, convert: Callable[[Any], Any]) -> Any:
    """Return a copy of a nested space or observation, with the part at `path` converted."""
    if not path:
        return convert(whole)
    is_keyed = hasattr(whole, "items")
    parts: dict[Any, Any] = dict(whole.items() if is_keyed else enumerate(whole))
    parts[path[0]] = _replace(parts[path[0]], path[1:], convert)
    if isinstance(whole, gymnasium.Space):
        return spaces.Dict([*parts.items()]) if is_keyed else spaces.Tuple(parts.values())
    return parts if is_keyed else tuple(parts.values())
