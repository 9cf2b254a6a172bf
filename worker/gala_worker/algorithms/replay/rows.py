"""The conversion of a collector's results to stored steps, and the description that identifies their meaning."""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Mapping
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
import torch

from gala.errors import UsageError
from gala_worker.algorithms.replay.buffer import Steps
from gala_worker.environments.spaces.layout import describe_difference, describe_layout
from gala_worker.environments.spaces.packing import RawSpace
from gala_worker.model.policy import SoftActorCritic
from gala_worker.model.scaling import describe_bounds
from gala_worker.rollout import Rollout

_NAMES: Final = {
    "encoderSettings": "encoders",
    "encoderInputs": "observations",
    "observations": "observations",
    "actions": "actions",
    "actionBounds": "action bounds",
    "rawTypes": "types of raw observations (spec.policy.rawObservations)",
    "row": "converted observations",
    "encoders": "weights in its encoders (which spec.seed initialises)",
}
"""The keys of `describe_spaces` in a user's words. A difference in one also causes differences in later ones."""


def describe_spaces(policy: SoftActorCritic, space: gymnasium.Space[Any]) -> dict[str, Any]:
    """Return JSON that is equal for two runs if their stored steps mean the same. `space` is that of the rows."""
    assert isinstance(space, gymnasium.spaces.Box)
    model, digest = policy.model_description, hashlib.sha256()
    further: dict[str, Any] = {}
    if isinstance(space, RawSpace):  # converted rows can have the same size
        further["rawTypes"] = [str(part.dtype) for part in space.parts.values()]
    if policy.encoders is not None:
        further["encoderInputs"] = describe_layout(policy.encoders.raw_space)
        further["encoderSettings"] = policy.encoders.settings
        for tensor in (*policy.encoders.parameters(), *policy.encoders.buffers()):
            digest.update(tensor.detach().to("cpu", torch.float32).contiguous().numpy().tobytes())
    described = {
        "observations": describe_layout(space),
        "row": [str(space.dtype), *space.shape],
        "actions": model.actions,
        "actionBounds": [model.action_low, model.action_high],
        "encoders": None if policy.encoders is None else digest.hexdigest(),
        **further,
    }
    return _remove_bounds(described)


def _remove_bounds(spaces: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the bounds of observed Boxes, on which no stored value depends. Those of a Discrete set its one-hot."""
    layouts = {key: spaces[key] for key in ("observations", "encoderInputs") if key in spaces}
    return {**spaces} | {
        key: [each | {"bounds": None} if each.get("space") == "Box" else each for each in layout]
        for key, layout in layouts.items()
    }


class OtherSpacesError(UsageError):
    """Recorded steps do not mean what this run's do."""


def check_spaces(recorded: Mapping[str, Any], here: Mapping[str, Any]) -> None:
    """Raise OtherSpacesError, which names the first difference, unless two results of `describe_spaces` are equal."""
    there, here = json.loads(json.dumps([_remove_bounds(recorded), here]))
    for key, name in _NAMES.items():
        if (old := there.get(key)) == (new := here.get(key)):
            continue
        difference = f"they were {old or 'none'!s:.150}, and are {new or 'none'!s:.150}"
        if key == "actionBounds" and old and new:
            was, now = (f"{describe_bounds(low, high)} for {len(low)}" for low, high in (old, new))
            difference = f"they were {was} numbers, and are {now}"
        elif key in ("observations", "actions", "encoderInputs") and old and new:
            difference = describe_difference(old, new, compares_bounds=True) or difference
        raise OtherSpacesError(f"has other {name} than this run: {difference}")


class EpisodeCounter:
    """Numbers the episodes of a process's B rows.

    An id is a random multiple of `SERIALS`, plus the number of episodes that the process has begun before.
    """

    SERIALS: Final = 1 << 24

    def __init__(self, num_rows: int) -> None:
        self._next = self.choose_first(secrets.token_hex(8))
        self._episodes, self._positions = np.zeros(num_rows, np.int64), np.zeros(num_rows, np.int32)

    @classmethod
    def choose_first(cls, origin: str) -> int:
        """Return the first id for the episodes of a process, a file or a data set with this unique name."""
        return int.from_bytes(hashlib.sha256(origin.encode()).digest()[:8]) // (2 * cls.SERIALS) * cls.SERIALS

    def count(self, starts: npt.NDArray[np.bool_], valid: npt.NDArray[np.intp]) -> tuple[Any, Any]:
        """Return the episodes and positions [N] of a step of the rows `valid` [N]. `starts` [B] begin an episode."""
        self._positions[starts] = 0
        new = valid[self._positions[valid] == 0]
        self._episodes[new], self._next = self._next + np.arange(len(new)), self._next + len(new)
        self._positions[valid] += 1
        return self._episodes[valid], self._positions[valid] - 1


def read_steps(rollout: Rollout, episodes: EpisodeCounter, *, keeps_terminal: bool = False) -> Steps:
    """Return the valid steps of a recorded segment, in which no simulator has made more than one.

    A time limit without a last observation is bootstrapped from the one before, as in `Collector`. That one also
    stands in for a terminal observation, which may hold anything, unless the run `keeps_terminal` for its goals.
    """
    recording = rollout.recording
    assert recording is not None
    assert recording.outcomes is not None
    valid = np.flatnonzero(rollout.valid[0].cpu().numpy())
    flags = rollout.terminated[0], rollout.truncated[0], recording.starts[1]
    terminated, truncated, starts = (each.cpu().numpy()[valid] for each in flags)
    before, after = recording.observations[:, valid].cpu().numpy()
    for row in np.flatnonzero(terminated | truncated | starts):
        last = (
            None
            if terminated[row] and not keeps_terminal
            else recording.outcomes.last_observations.get(int(valid[row]))
        )
        if last is not None or terminated[row] or starts[row]:
            after[row] = before[row] if last is None else last
    actions, rewards = (each[0].cpu().numpy()[valid] for each in (rollout.actions, rollout.rewards))
    origin = valid.astype(np.int32), *episodes.count(recording.starts[0].cpu().numpy(), valid)
    return Steps(before, actions, rewards, recording.outcomes.rewards[0, valid], after, terminated, *origin)


def drop_non_finite(steps: Steps, policy: SoftActorCritic) -> Steps:
    """Return the steps without those that would spoil every minibatch that has them.

    A policy that normalises its vector takes non-finite entries for missing readings, so those stay.
    """
    parts: list[Any] = [steps.rewards, steps.actions]
    for rows in (steps.observations, steps.next_observations):
        vector = policy.extract_vector(torch.from_numpy(rows).to(policy.device))
        if vector is None or policy.normalisation is None:
            parts.append(rows if vector is None else vector.cpu().numpy())
    is_finite = np.logical_and.reduce([np.isfinite(each).all(tuple(range(1, each.ndim))) for each in parts])
    return steps if is_finite.all() else steps.select(is_finite)
