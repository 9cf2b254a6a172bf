"""The conversion between an environment's spaces and a policy's, for simulators and for `predict`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.formats.conventions import CURRENT, OWN_ORDER, KeyOrder, is_original
from gala.spec import Environment
from gala_worker.environments.base import Flags, Observations
from gala_worker.environments.spaces.actions import adapt_actions
from gala_worker.environments.spaces.layout import reorder
from gala_worker.environments.spaces.masks import MASK_KEY, MaskChecker, Masks
from gala_worker.environments.spaces.observations import (
    abbreviate_space,
    adapt_observations,
    is_text,
    walk_space,
)
from gala_worker.environments.spaces.packing import MaskedSpace, PackedSpace, RawSpace
from gala_worker.environments.spaces.stored import OWN_SPACES, EnvironmentSpaces
from gala_worker.environments.spaces.tensors import list_leaves, map_leaves
from gala_worker.environments.spaces.tokens import Tokens
from gala_worker.old_pickles import Migrated


class SpaceAdapter(Migrated):
    """Converts an environment's observations and masks to a policy's rows, and the policy's actions back."""

    def __init__(
        self,
        observation_space: gymnasium.Space[Any],
        action_space: gymnasium.Space[Any],
        *,
        conventions: int = CURRENT,
        masked: bool = False,
        raw: bool = False,
        environment_id: str = "the environment",
        order: KeyOrder = OWN_ORDER,
    ) -> None:
        """Create the adapter for the spaces of one environment.

        Args:
            conventions: the run's. Under 1, masks are ignored, and stacks and float images are vectors.
            masked: the environment gives masks through `action_masks()` or `info`. An entry of a Dict observation is
                found without this.
            raw: `spec.policy.rawObservations`. Such an adapter remembers its last batch, to replace terminal rows.
            environment_id: for messages.
            order: that of a trained policy's Dict keys.
        Raises:
            SimulatorError: a space is not supported.
        """
        self._options: dict[str, Any] = {
            "conventions": conventions,
            "masked": masked,
            "raw": raw,
            "environment_id": environment_id,
            "order": order,
        }
        self.environment_observation_space = observation_space
        self.environment_action_space = action_space
        observation_space, action_space = map(reorder, (observation_space, action_space), order, strict=False)
        self.ordered_action_space = action_space
        self._checker = MaskChecker(environment_id, self.environment_action_space, action_space)
        self.has_choices = bool(self._checker.sizes)
        """Without any, a mask may be missing at times, and a mask entry is also an observation."""
        self.can_mask = not is_original(conventions) and self._checker.size > 0
        """Whether masks apply, should the environment give any."""
        self.has_mask_entry = False
        """Whether the observations are a Dict with the entry `action_mask`."""
        if self.can_mask and isinstance(observation_space, spaces.Dict) and MASK_KEY in observation_space.spaces:
            self.has_mask_entry = True
            self._entry_space = observation_space[MASK_KEY]
            self._checker.check_space(self._entry_space)
            others = [(key, part) for key, part in observation_space.items() if key != MASK_KEY and not is_text(part)]
            if others and self.has_choices:  # without others, the mask is all that the policy can see
                observation_space = spaces.Dict(others)
        inner, self._observe = adapt_observations(environment_id, observation_space, conventions, raw=raw)
        self.masked = self.has_mask_entry or (masked and self.can_mask)
        self.observation_space: spaces.Box = MaskedSpace(inner, self._checker.size) if self.masked else inner
        """The policy's observation space; see `Simulators.observation_space`."""
        own = EnvironmentSpaces(self.environment_observation_space, self.environment_action_space, self.masked)
        vars(self.observation_space)[OWN_SPACES] = own
        self.action_space, self._act = adapt_actions(environment_id, action_space)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_observe": None, "_act": None}  # `pickle` cannot store such functions

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Create the converters anew. Those of cloudpickle are bytecode, which crashes another version of Python."""
        super().__setstate__(state)
        made = self.copy()
        vars(self).update(vars(made) | state, _observe=made._observe, _act=made._act)

    @classmethod
    def for_run(cls, environment: Environment, *own_spaces: gymnasium.Space[Any], **options: Any) -> SpaceAdapter:
        """Return the adapter for the observation and action spaces of a run's environment."""
        options = {"conventions": environment.conventions, "order": environment.key_order, **options}
        return cls(*own_spaces, environment_id=environment.id, **options)

    def copy(self) -> SpaceAdapter:
        """Return an equal adapter that does not share the memory of the last batch."""
        return SpaceAdapter(self.environment_observation_space, self.environment_action_space, **self._options)

    def convert_last(self, observations: Any, rows: npt.NDArray[np.intp]) -> dict[int, Observations]:
        """Convert a batch of last observations, and return copies of the valid, finite ones by their `rows`."""
        converted, masks = {}, np.ones((1, self._checker.size), np.bool_)
        for index, row in enumerate(rows.tolist()):
            one = map_leaves(lambda part, at=index: part[at : at + 1] if np.ndim(part) else None, observations)  # type: ignore[misc]
            if all(np.isfinite(part).all() for part in list_leaves(one) if part is not None):
                with suppress(SimulatorError):
                    converted[row] = np.array(self.convert_observations(one, masks)[0])
        return converted

    def convert_observations(
        self, observations: Any, masks: Masks | None = None, terminated: Flags | None = None
    ) -> Observations:
        """Convert a batch, as a Gymnasium vector environment returns it, to rows of `observation_space`.

        Args:
            masks: from `read_masks`; required if `masked`.
            terminated: `[B]`, the observations that end an episode and may hold anything.
        Raises:
            SimulatorError: a value is outside its discrete space.
        """
        rows = self._observe(observations, terminated)
        if not self.masked:
            return rows
        assert masks is not None
        assert isinstance(self.observation_space, MaskedSpace)
        return self.observation_space.join(rows, masks)

    def read_masks(self, observations: Any, given: Masks | None = None, ended: Flags | None = None) -> Masks:
        """Return the actions `[B, M]` that both the observations' mask entry and the `given` masks allow.

        No action follows the end of an episode, so the rows `ended` allow all. Masks must exist for the other rows.

        Raises:
            SimulatorError: a mask holds other values than 0 and 1, or leaves no action.
        """
        masks = given
        if self.has_mask_entry:
            masks = self._checker.convert_entry(self._entry_space, observations[MASK_KEY], ended)
            if given is not None:
                masks &= given
        if masks is None:
            assert ended is not None
            masks = np.zeros((len(ended), self._checker.size), np.bool_)
        if ended is not None:
            masks = masks | ended[:, None]
        self._checker.check(masks)
        return masks

    def check_actions(self, actions: npt.NDArray[Any], masks: Masks) -> None:
        """Raise ValueError if the masks `[B, M]` forbid one of the policy's actions `[B, ...]`."""
        self._checker.check_actions(actions, masks)

    def convert_actions(self, actions: npt.NDArray[Any]) -> Any:
        """Convert a batch from `action_space` to the environment's actions, as a Gymnasium vector environment takes."""
        return self._act(actions)

    def convert_input(self, observation: Any, action_mask: Any = None) -> tuple[Observations, bool]:
        """Check and convert a caller's observation, or a batch of them. Return the rows and whether it was a batch.

        A batch has one more leading axis in every array; for a Dict it may also be a list of observations.

        Args:
            action_mask: one mask, or one per observation. It applies in addition to the observation's mask entry.
        Raises:
            ValueError: the observation does not fit the space, or the mask is missing, unexpected or invalid.
        """
        if action_mask is not None and not self.masked:
            raise ValueError("the policy was trained without action masks and cannot apply one; omit the mask")
        if action_mask is None and self.masked and not self.has_mask_entry:
            raise ValueError(
                "the policy was trained with action masks; pass the mask from action_masks() or info['action_mask']"
            )
        sizes: set[int | None] = set()
        batch = to_batch(self.environment_observation_space, observation, "observation", sizes)
        if len(sizes) > 1 or 0 in sizes:
            found = sorted("no batch axis" if size is None else f"a batch of {size}" for size in sizes)
            raise ValueError(f"expected one observation or a batch of at least 1, got {' and '.join(found)}")
        (num,) = sizes
        try:
            masks = None if action_mask is None else self._checker.convert_any(action_mask, num or 1)
            masks = self.read_masks(batch, masks) if self.masked else None
            return np.array(self.convert_observations(batch, masks), order="C"), num is not None
        except SimulatorError as error:
            raise ValueError(str(error)) from None

    def extract_frame(self, row: Observations) -> npt.NDArray[np.uint8] | None:
        """Return the newest frame `[H, W, 3]` of a row's largest image, or None if the observations have no image."""
        space = self.observation_space
        if isinstance(space, MaskedSpace):
            row, _ = space.split(row)
            space = space.inner
        if isinstance(space, RawSpace):
            name = max(space.parts, key=lambda name: space.parts[name].low.size * (len(space.parts[name].shape) > 1))
            convert = adapt_observations("", space.parts[name], self._options["conventions"])[1]
            row = convert(space.unpack(row[None])[name], None)[0]
        if isinstance(space, PackedSpace):
            row = space.largest_image(row)
        if row.ndim != 3:
            return None
        colours = row[-3:] if len(row) % 3 == 0 else np.repeat(row[-1:], 3, 0)
        if colours.dtype != np.uint8:  # the bounds may be infinite, so use the frame's range
            colours = np.nan_to_num(colours, nan=0.0, posinf=0.0, neginf=0.0).astype(np.float64)
            colours = np.rint((colours - colours.min()) * (255.0 / (np.ptp(colours) or 1.0)))
        return np.ascontiguousarray(np.moveaxis(colours, 0, -1), np.uint8)


def to_batch(space: gymnasium.Space[Any], value: Any, name: str, sizes: set[int | None]) -> Any:
    """Return `value` as a batch of `space`, and add the batch size of each array to `sizes`: None if it had none."""
    if all(is_text(leaf) for _, leaf in walk_space(space)):
        return None
    if isinstance(space, Tokens) and _holds_text(value):
        value = space.encode(value) if isinstance(value, str) else [*map(space.encode, value)]
    if isinstance(space, spaces.Dict):
        keys = [key for key, part in space.items() if not is_text(part)]
        is_list = isinstance(value, list | tuple) and len(value) > 0
        for each in value if is_list else [value]:
            if not isinstance(each, Mapping) or not each.keys() >= set(keys):
                if isinstance(space, Tokens) and not isinstance(each, Mapping):
                    raise ValueError(f"{name} must be a str, a list of them, or their tokens, got {value!r:.80}")
                found = f"the keys {list(each)}" if isinstance(each, Mapping) else type(each).__name__
                raise ValueError(f"{name} must be a dictionary with the keys {keys}, got {found}")
        parts = {key: [each[key] for each in value] if is_list else value[key] for key in keys}
        return {key: to_batch(space[key], part, f"{name}[{key!r}]", sizes) for key, part in parts.items()}
    if isinstance(space, spaces.Tuple):
        if isinstance(value, list | tuple) and len(value) > len(space):  # the space may lack the text entries
            value = [part for part in value if not _holds_text(part)]
        if not isinstance(value, list | tuple | np.ndarray) or len(value) != len(space):
            raise ValueError(f"{name} must be a tuple of {len(space)} parts, got {value!r:.80}")
        return tuple(to_batch(part, value[i], f"{name}[{i}]", sizes) for i, part in enumerate(space.spaces))
    array, shape = np.asarray(value), space.shape
    if array.dtype.kind not in "biuf":
        raise ValueError(f"{name} must consist of numbers, got {value!r:.80}")
    if shape not in (array.shape, array.shape[1:]):
        raise ValueError(
            f"{name} must have shape {list(shape or ())}, or one more leading axis for a batch, got {list(array.shape)}"
        )
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete) and (array != np.floor(array)).any():
        raise ValueError(f"{name} must consist of whole numbers for {abbreviate_space(space)}, got {value!r:.80}")
    sizes.add(None if array.shape == shape else len(array))
    return array[None] if array.shape == shape else array


def _holds_text(value: Any) -> bool:
    if isinstance(value, list | tuple | np.ndarray) and np.iterable(value):
        return len(value) > 0 and all(isinstance(each, str) for each in value)
    return isinstance(value, str)
