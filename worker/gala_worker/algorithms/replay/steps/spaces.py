"""The description that identifies the meaning of stored steps."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, Final

import gymnasium
import torch

from gala.errors import UsageError
from gala_worker.environments.spaces.layout import describe_difference, describe_layout
from gala_worker.environments.spaces.packing import RawSpace
from gala_worker.model.policy import PolicyNetwork
from gala_worker.model.scaling import describe_bounds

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


def describe_spaces(policy: PolicyNetwork, space: gymnasium.Space[Any]) -> dict[str, Any]:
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
