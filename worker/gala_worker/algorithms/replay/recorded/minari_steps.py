"""A Minari data set (https://minari.farama.org) as stored steps, converted as the run's simulators convert theirs."""

from __future__ import annotations

import operator
from collections.abc import Iterator, Mapping
from functools import reduce
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

from gala.errors import UsageError, describe_exception, describe_installation
from gala.spec import Environment
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.algorithms.replay.steps.episodes import EpisodeCounter
from gala_worker.algorithms.replay.steps.spaces import OtherSpacesError
from gala_worker.environments.creation.conformance import ObservationChecker
from gala_worker.environments.spaces.actions import list_parts
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.observations import abbreviate_space, is_text, walk_space
from gala_worker.environments.spaces.rewards import narrow_rewards
from gala_worker.environments.spaces.tensors import list_leaves, map_leaves
from gala_worker.model.policy import PolicyNetwork
from gala_worker.model.scaling import compute_action_scaling, describe_bounds
from gala_worker.system.notices import notify


class MinariSteps:
    """A data set on this machine. `size` is its number of steps."""

    def __init__(
        self,
        location: str,
        subject: str,
        adapter: SpaceAdapter,
        policy: PolicyNetwork,
        *,
        keeps_terminal: bool = False,
    ) -> None:
        """Open a folder or an id. `subject` begins notices, `adapter` is the simulators', and see `StepReader`.

        Raises: UsageError if it cannot be read; OtherSpacesError.
        """
        self._subject, self._adapter, self._policy = subject, adapter.copy(), policy
        self._keeps_terminal = keeps_terminal
        try:
            import minari
            from minari.dataset.minari_storage import is_image_space

            folder = Path(location, "data")
            self._data = minari.MinariDataset(folder) if folder.is_dir() else minari.load_dataset(location)
        except ImportError as error:
            raise UsageError(f"needs Minari ({error}); {describe_installation('minari')}") from error
        except FileNotFoundError as error:
            raise UsageError(
                "is neither a data set's folder nor an id that `minari list local` shows on the learner's machine; "
                "record it there, copy it, or run `minari download`"
            ) from error
        except Exception as error:  # Minari checks its files with assertions
            raise UsageError(f"cannot be read: {describe_exception(error)}") from error
        self.size: int = self._data.total_steps
        if found := {"NormalizeObservation", "NormalizeReward"}.intersection(self._list_wrappers()):
            raise OtherSpacesError(f"was recorded behind {min(found)}, so its numbers are not the environment's")
        observed = ObservationChecker(location, self._data.observation_space, warns=False).space  # without text
        _check_space("observation", observed, adapter.environment_observation_space)
        _check_space("action", self._data.action_space, adapter.environment_action_space)
        if self._data.env_spec is None:
            notify(
                f"{subject} cannot be checked, since Minari has stored no spec of its environment; make sure that it "
                "was recorded with this run's settings and wrappers, and not behind NormalizeObservation or "
                "NormalizeReward"
            )
        if self._data.storage.jpeg_encoding and any(is_image_space(part) for _, part in walk_space(observed)):
            notify(f"{subject} has JPEG images, which differ from the simulators'; record with jpeg_encoding=False")

    def _list_wrappers(self) -> list[str]:
        return [each.name for each in self._data.env_spec.additional_wrappers] if self._data.env_spec else []

    def compare(self, environment: Environment) -> Mapping[str, tuple[object, object]]:
        """Return the recorded and the run's value of each setting of the environment, if the data set has them."""
        if (recorded := self._data.env_spec) is None:
            return {}
        registered = gymnasium.registry.get(recorded.id)
        defaults = registered.kwargs if registered else {}
        wrappers = [each.id.replace(":", ".").rpartition(".")[2] for each in environment.wrappers or ()]
        return {
            "id": (recorded.id, environment.id.rpartition(":")[2]),
            "kwargs": (recorded.kwargs, defaults | environment.kwargs),
            "wrappers": (self._list_wrappers(), wrappers),
        }

    def __iter__(self) -> Iterator[Steps]:
        """Yield each episode's steps. Raises: UsageError if one cannot be read, or does not fit the spaces."""
        number = 0
        try:
            for episode in self._data.iterate_episodes():
                yield self._convert(episode, EpisodeCounter.choose_first(self._subject) + number)
                number += 1
        except (OSError, ValueError, TypeError, LookupError, AssertionError) as error:
            raise UsageError(f"cannot be read in episode {number}: {error}") from error

    def _count_steps(self, episode: Any) -> int:
        """Return an episode's steps. Raises: ValueError if its arrays do not agree on them."""
        size, rewards = len(episode.rewards), np.size(episode.rewards)
        shown = min(list_leaves(map_leaves(len, episode.observations)))
        found = f"{rewards:,} rewards and {shown:,} observations"
        rule = "record one reward for each step, and one more observation"
        if not size or rewards != size or shown <= size:
            raise ValueError(f"it has {found}; {rule}")
        if shown > size + 1:
            notify(f"{self._subject} has an episode with {found}, whose last are ignored; {rule}", topic=self._subject)
        return size

    def _convert(self, episode: Any, episode_id: int) -> Steps:
        size = self._count_steps(episode)
        rewards = narrow_rewards(np.asarray(episode.rewards, np.float64).reshape(size))
        terminated = np.asarray(episode.terminations, np.bool_).reshape(size)
        last = list_leaves(map_leaves(lambda part: np.asarray(part[size]), episode.observations))
        # As with the simulators, a terminal observation and an unusable last one count as missing.
        is_finite = all(it.dtype.kind != "f" or np.isfinite(it).all() for it in last)
        has_last = is_finite and (self._keeps_terminal or not terminated[-1])
        observations = map_leaves(lambda part: part[: size + has_last], episode.observations)
        rows = self._adapter.convert_input(_conform(self._adapter.environment_observation_space, observations))[0]
        if self._policy.encoders is not None:
            rows = self._policy.encoders.encode(rows, self._policy.device)
        after = rows[np.minimum(np.arange(size) + 1, len(rows) - 1)]
        has_next = np.arange(size) < len(rows) - 1
        origin = np.zeros(size, np.int32), np.full(size, episode_id), np.arange(size, dtype=np.int32)
        actions = self._scale_actions(episode.actions, size)
        return Steps(
            rows[:size],
            actions,
            rewards,
            rewards,
            after,
            terminated,
            *origin,
            has_next,
            np.zeros((size, 0), np.float32),
        )

    def _scale_actions(self, recorded: Any, size: int) -> Any:
        """Return an episode's actions [T, D] with -1 and 1 for the bounds. Those that are not finite stay so."""
        space: Any = self._adapter.action_space
        parts = list_parts(self._adapter.ordered_action_space)
        columns = [np.reshape(reduce(operator.getitem, keys, recorded), (size, -1)) for keys, _ in parts]
        actions = np.concatenate(columns, 1, dtype=np.float32).reshape(size, *space.shape)
        middle, scale = compute_action_scaling(space.low, space.high)
        scaled = np.where(np.isfinite(actions), (actions - middle) / np.where(scale > 0, scale, 1), np.nan)
        if (np.abs(scaled) > 1.001).any():
            notify(
                f"{self._subject} has actions outside {describe_bounds(space.low, space.high)}, which count as these "
                "bounds; unless the environment clips them too, clip them in the controller"
            )
        return np.clip(scaled, -1, 1).astype(np.float32)


def _conform(space: gymnasium.Space[Any], batch: Any) -> Any:
    """Add or remove the axes of length 1 in which a batch of observations differs from its space."""
    if isinstance(space, gymnasium.spaces.Dict):
        return {key: _conform(part, batch[key]) for key, part in space.items()}
    if isinstance(space, gymnasium.spaces.Tuple):
        return tuple(map(_conform, space, batch, strict=False)) if len(batch) == len(space) else batch
    array, shape = np.asarray(batch), space.shape or ()
    fits = [size for size in array.shape[1:] if size != 1] == [size for size in shape if size != 1]
    return array.reshape(-1, *shape) if fits else batch


def _check_space(what: str, recorded: gymnasium.Space[Any], own: gymnasium.Space[Any]) -> None:
    """Raise OtherSpacesError for the first entry that differs. Their order does not matter, as they are read by key."""
    there, here = ({keys: it for keys, it in walk_space(space) if not is_text(it)} for space in (recorded, own))
    for keys in here | there:
        old, new = there.get(keys), here.get(keys)
        if isinstance(old, gymnasium.spaces.Box) and isinstance(new, gymnasium.spaces.Box) and old.shape == new.shape:
            is_alike = old.dtype == new.dtype or old.low.dtype.kind == new.low.dtype.kind == "f"
            # No observation depends on the bounds.
            if is_alike and (what == "observation" or np.allclose([old.low, old.high], [new.low, new.high])):
                continue
        if old != new:
            name = what + "".join(f"[{key!r}]" for key in keys)
            was, now = ("absent" if each is None else abbreviate_space(each) for each in (old, new))
            raise OtherSpacesError(f"has other {what}s than this run: {name} was {was}, and is {now}")
