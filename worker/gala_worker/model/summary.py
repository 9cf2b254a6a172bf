"""The description of a policy's network for the terminal, the run's card and the report."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import gymnasium
import numpy as np

from gala_worker.environments.spaces.actions import count_switches
from gala_worker.environments.spaces.observations import describe_encoding
from gala_worker.environments.spaces.packing import EntrySpace, MaskedSpace, PackedSpace, RawSpace, list_entries


class NetworkSummary(NamedTuple):
    """The network that was chosen for an environment."""

    name: str
    """`mlp`, `small-cnn`, `nature-32`, or the name of a custom network."""
    parameters: int
    """The number of parameters, including the memory and the heads."""
    text: str
    """One line with the name, the inputs, the number of parameters and notes on the treatment of the spaces."""


def summarise_network(
    name: str,
    parameters: int,
    observations: gymnasium.spaces.Box,
    actions: gymnasium.Space[Any],
    *,
    memory: str | None,
    smallest: float,
    further_notes: Sequence[str] = (),
) -> NetworkSummary:
    """Describe a network that flattens images with a side shorter than `smallest` pixels."""
    space = observations.inner if isinstance(observations, MaskedSpace) else observations
    images = [entry.space.shape for entry in list_entries(space).values() if len(entry.space.shape) == 3]
    kinds = {None: "", "gru": " with a GRU", "lstm": " with an LSTM"}
    subject = name + kinds.get(memory, f" with the memory {memory}")
    notes = [f"{subject} on {describe_shapes(space)}, {parameters:,} parameters"]
    if any(min(shape[1:]) < smallest for shape in images):
        subject = "images" if smallest == math.inf else f"images under {smallest} pixels a side"
        notes.append(f"{subject} are flattened, without convolutions")
    if isinstance(observations, MaskedSpace):
        notes.append("action masks are applied" + " (1 forces a binary action on)" * bool(count_switches(actions)))
    return NetworkSummary(name, parameters, "; ".join((*notes, *further_notes)))


def describe_shapes(space: gymnasium.spaces.Box) -> str:
    """Return text such as `an image 3x64x64 and a vector of 8`."""
    if isinstance(space, RawSpace):
        return "raw observations"
    shapes = [entry.space.shape for entry in list_entries(space).values()]
    inputs = [f"an image {'x'.join(map(str, shape))}" for shape in shapes if len(shape) == 3]
    if num_floats := sum(math.prod(shape) for shape in shapes if len(shape) != 3):
        inputs.append(f"a vector of {num_floats:,}")
    return " and ".join(inputs)


def describe_custom_inputs(space: gymnasium.spaces.Box, *, normalises: bool) -> str:
    """Describe what a custom network receives. The list of entries is last, because a long line is cut."""
    entries, state = list_entries(space), "normalised" if normalises else "unnormalised"

    def describe(part: gymnasium.spaces.Box) -> str:
        return f"[{', '.join(map(str, ('B', *part.shape)))}]"

    if isinstance(space, RawSpace):
        listed = (f"{name} {each.space.dtype} {describe(each.space)}".strip() for name, each in entries.items())
        return f"the observation's numbers as the environment gives them: {', '.join(listed)}"
    remedy = "(for the environment's own keys, shapes and dtypes, set policy.rawObservations: true)"
    if len(space.shape) == 1 and not isinstance(space, PackedSpace):
        columns = space.slices if isinstance(space, EntrySpace) else {"": slice(0, space.shape[0])}
        listed = (
            f"{name} {describe_encoding(entries[name])} at {at.start}:{at.stop}".strip() for name, at in columns.items()
        )
        return f"one {state} float32 vector {describe(space)} {remedy}: {', '.join(listed)}"
    parts = []
    for name, entry in entries.items():
        scale = (
            "scaled to 0 to 1" if entry.space.dtype == np.uint8 else "unscaled" if len(entry.space.shape) > 1 else state
        )
        parts.append(f"{name} {describe(entry.space)} {describe_encoding(entry)} and {scale}".strip())
    kind = "a dictionary of float32 tensors" if isinstance(space, PackedSpace) else "one float32 image"
    return f"{kind} {remedy}: {', '.join(parts)}"
