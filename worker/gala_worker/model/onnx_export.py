"""Conversion of a policy to an ONNX model, which runs without GALA or torch. `gala_worker.export` writes the file.

The graph is traced from the policy's forward pass and accepts any batch size B.

Inputs: `observation` as the run's simulators return it, or one named input per part of a packed observation, or, per
key, each entry as the environment gives it; for a masked environment `action_mask`, bool [B, A], for its choices and
the optional `binary_mask`, int8 [B, S]; for a recurrent policy also `state` [B, H] and `episode_start`.
The metadata `inputs` describe them all, as JSON.
Outputs: `action` in the environment's action space, the tensors of `ActionDistribution.describe_parameters`, `value` in
the learner's reward units and, for a recurrent policy, `next_state`. Dict and Tuple actions have the first ones for
each part, such as `action/gear` and `logits/gear`.
A policy that corrects a controller also takes `controller_action`; `action` is then the corrected one, and the other
outputs describe the correction. Where the policy's `Guard` blocks an observation, they describe a correction of 0,
and the further output `handed_over` is true.
"""

from __future__ import annotations

import io
import json
import logging
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import gymnasium
import numpy as np
import torch
from torch import Tensor, nn

from gala.errors import SimulatorError, UsageError, describe_exception
from gala_worker.environments.creation.control.correction import ACTION_KEY, compute_change
from gala_worker.environments.spaces.actions import list_parts
from gala_worker.environments.spaces.observations import (
    OneHotEncoder,
    abbreviate_space,
    describe_encoding,
    split_image_shape,
)
from gala_worker.environments.spaces.packing import Entry, EntrySpace, MaskedSpace, PackedSpace, RawSpace, list_entries
from gala_worker.model.distributions import Product, make_distribution
from gala_worker.model.guard import Guard
from gala_worker.model.networks.custom import CustomTrunk
from gala_worker.model.networks.memory import CustomMemory
from gala_worker.model.policy import PolicyNetwork, SquashedActor

if TYPE_CHECKING:
    import onnx_ir

OPSET: Final = 18
"""The oldest ONNX operator set that torch writes natively, so that old runtimes can load the model."""
IR_VERSION: Final = 8
"""The version of the file format that came with `OPSET`. torch writes 10, which onnxruntime reads only from 1.18 on."""
INPUTS_KEY: Final = "inputs"
"""The metadata that describe each input: its `description`, and the `entries` of the observation that it holds."""
_OTHER_INPUTS: Final = {
    "state": "the next_state of the previous call; anything where episode_start is true",
    "episode_start": "true for the first observation of an episode",
    "action_mask": "true for the legal actions",
    "binary_mask": "optional; for each binary action 0 for off, 1 for on and 2 for either",
}


class _Correction(NamedTuple):
    """The inputs' entries, the largest correction, and whether the policy takes the entries unconverted."""

    entries: Mapping[str, Entry]
    reach: float
    is_raw: bool

    @property
    def space(self) -> Any:
        """The environment's actions."""
        return self.entries[ACTION_KEY].original

    def find_blocked(self, guard: Guard, parts: Sequence[Tensor]) -> Tensor:
        """Return the guard's flags [B] for the inputs."""
        inputs = zip(self.entries.items(), parts, strict=True)
        return guard.trace_blocked(
            {name: x if self.is_raw else _convert_entry(it, x) for (name, it), x in inputs}, self.entries
        )

    def limit(self, action: Tensor) -> Tensor:
        """Return the nearest actions [B, ...] of the space, in its dtype."""
        low, high = torch.tensor(self.space.low), torch.tensor(self.space.high)
        whole = action if low.is_floating_point() or not action.is_floating_point() else action.round()
        dtype = action.dtype if action.is_floating_point() else torch.int64  # runtimes cannot clamp all narrower ones
        return whole.to(dtype).clamp(low.to(dtype), high.to(dtype)).to(low.dtype)

    def apply(self, action: Tensor, correction: Tensor) -> Tensor:
        """Return the controller's actions [B, ...] with the policy's corrections, as `Correction.apply` does."""
        width = torch.tensor(self.space.high.astype(np.float32) - self.space.low.astype(np.float32))
        return self.limit(action + compute_change(correction, self.reach, width))


class ExportedPolicy(nn.Module):
    """The module that is traced: the policy with the inputs and outputs of the ONNX model."""

    def __init__(
        self,
        policy: PolicyNetwork,
        action_space: gymnasium.Space[Any],
        *,
        entries: Sequence[Entry] = (),
        with_value: bool = True,
        correction: _Correction | None = None,
    ) -> None:
        """Wrap `policy`.

        Args:
            action_space: the environment's original action space.
            entries: those that the inputs give as the environment does, to be converted in the graph.
        """
        super().__init__()
        is_soft = isinstance(policy, SquashedActor)
        self._entries, self._with_value = entries, with_value and not is_soft
        self.policy, self._correction = policy, correction
        parts = list_parts(action_space)
        self._suffixes = [f"/{part.name}" if part.keys else "" for part in parts]
        self._actions = Product([make_distribution(part.space, policy.conventions, squashed=is_soft) for part in parts])
        self.outputs = [
            *self._describe_actions(torch.zeros(1, self._actions.num_parameters)),
            *(["value"] if self._with_value else []),
            *(["next_state"] if policy.memory is not None else []),
            *(["handed_over"] if correction is not None else []),
        ]

    def forward(
        self,
        parts: list[Tensor],
        state: Tensor | None = None,
        episode_start: Tensor | None = None,
        action_mask: Tensor | None = None,
        binary_mask: Tensor | None = None,
    ) -> tuple[Tensor, ...]:
        """Return the tensors that `outputs` names. `parts` are the inputs that hold the observation."""
        policy, correction, parts = self.policy, self._correction, [*parts]
        if correction is not None:
            place = [*correction.entries].index(ACTION_KEY)
            uncorrected = parts[place] = correction.limit(parts[place])
            blocked = correction.find_blocked(policy.guard or Guard(), parts)
        if binary_mask is not None:  # its default has one row for any batch
            pins = binary_mask.to(torch.int32)[torch.arange(parts[0].shape[0]).clamp(max=binary_mask.shape[0] - 1)]
            flags = torch.stack((pins != 1, pins != 0), -1).flatten(1)
            action_mask = flags if action_mask is None else torch.cat((action_mask, flags), 1)
        if policy.encoders is not None:
            parts = policy.encoders.forward(parts)
        if isinstance(policy.trunk, CustomTrunk) and policy.trunk.is_raw:
            features = policy.trunk.forward_raw([part.clone() for part in parts])
            output = policy.apply_heads(features, None, state, episode_start, action_mask, with_value=self._with_value)
        else:
            if self._entries:
                parts = [_convert_entry(entry, part) for entry, part in zip(self._entries, parts, strict=True)]
            row = parts[0] if len(parts) == 1 else torch.cat([part.flatten(1).to(torch.float32) for part in parts], 1)
            if action_mask is not None:
                row = torch.cat((row.flatten(1), action_mask.to(row.dtype)), 1)
            output = policy(row, state, episode_start)
        actions, state = self._describe_actions(output.parameters), output.state
        if correction is not None:
            rows = blocked.reshape(-1, *[1] * len(correction.space.shape))
            actions = {name: torch.where(rows, 0.0, each) for name, each in actions.items()}
            actions["action"] = correction.apply(uncorrected, actions["action"])
            state = policy.restart_memory(state, blocked)
        optional = output.value if self._with_value else None, state, None if correction is None else blocked
        return *actions.values(), *(each for each in optional if each is not None)

    def _describe_actions(self, parameters: Tensor) -> dict[str, Tensor]:
        """Return the greedy action's parts, and then their distributions' parameters, by the names of the outputs."""
        actions: dict[str, Tensor] = {}
        described: dict[str, Tensor] = {}
        for suffix, (part, own) in zip(self._suffixes, self._actions.split(parameters), strict=True):
            actions[f"action{suffix}"] = part.to_space(part.mode(own))
            described |= {name + suffix: tensor for name, tensor in part.describe_parameters(own).items()}
        return actions | described


def _convert_entry(entry: Entry, batch: Tensor) -> Tensor:
    """Convert an entry [B, ...] from the environment's form to the rows', as `environments.observations` does."""
    if len(entry.space.shape) == 3:
        frames = batch.reshape(-1, *split_image_shape(entry.original.shape or ())).permute(0, 1, 4, 2, 3)
        return frames.reshape(-1, *entry.space.shape).to(
            torch.uint8 if entry.space.dtype == np.uint8 else torch.float32
        )
    numbers = batch.reshape(batch.shape[0], -1)
    if not isinstance(entry.original, gymnasium.spaces.Discrete | gymnasium.spaces.MultiDiscrete):
        return numbers.to(torch.float32)
    code = OneHotEncoder("", entry.original, "")
    digits = (numbers.to(torch.int64) - torch.tensor(code.starts))[:, torch.tensor(code.columns)]
    if code.units.max() > 1:
        digits = digits // torch.tensor(code.units) % torch.tensor(code.lengths)
    vectors = np.repeat(np.arange(len(code.lengths)), code.lengths)
    values = np.arange(code.size) - code.offsets[vectors]
    return (digits[:, torch.tensor(vectors)] == torch.tensor(values)).to(torch.float32)


def make_onnx(
    policy: PolicyNetwork,
    observation_space: gymnasium.Space[Any],
    action_space: gymnasium.Space[Any],
    *,
    per_key: bool = False,
    with_value: bool = True,
    reach: float | None = None,
) -> onnx_ir.Model:
    """Convert a policy on the CPU to an ONNX model in `eval()` mode, with the parameters embedded.

    Args:
        observation_space: the space of one simulator, as the policy receives it.
        action_space: the environment's original action space.
        per_key: take each entry of the observation as the environment gives it. Raw observations are always taken so.
        with_value: False for the actor of `model.actor`.
        reach: the largest correction, if the policy corrects a controller. Its entries are always taken per key.

    Raises:
        SimulatorError: a custom network does something that ONNX cannot express.
    """
    import onnx_ir
    from onnx_ir.passes.common import ClearMetadataAndDocStringPass, NameFixPass

    other_inputs = {}
    if (state := policy.initial_state(2)) is not None:
        other_inputs = {"state": state, "episode_start": torch.ones(2, dtype=torch.bool)}
    if isinstance(observation_space, MaskedSpace):
        if options := observation_space.mask_size - 2 * policy.actions.num_switches:
            other_inputs["action_mask"] = torch.ones(2, options, dtype=torch.bool)
        if policy.actions.num_switches:
            other_inputs["binary_mask"] = torch.full((2, policy.actions.num_switches), 2, dtype=torch.int8)
        observation_space = observation_space.inner
    assert isinstance(observation_space, gymnasium.spaces.Box)
    entries = list_entries(observation_space)
    if reach is not None and ACTION_KEY not in entries:
        raise UsageError(f"gala export: the actor must see {ACTION_KEY}; remove it from spec.policy.critic.privileged")
    correction = None if reach is None else _Correction(entries, reach, isinstance(observation_space, RawSpace))
    per_key = per_key or reach is not None or (isinstance(policy.trunk, CustomTrunk) and policy.trunk.is_raw)
    converted = [*entries.values()] if per_key and isinstance(observation_space, EntrySpace) else []
    if policy.encoders is not None:
        per_key, converted = True, [*policy.encoders.entries.values()]
    graph = ExportedPolicy(policy, action_space, entries=converted, with_value=with_value, correction=correction).eval()
    parts: dict[str, gymnasium.Space[Any]] = {"observation": observation_space}
    columns = observation_space.slices if isinstance(observation_space, EntrySpace) and len(entries) > 1 else {}
    descriptions = [_describe_input(entries, columns)]
    if per_key or isinstance(observation_space, PackedSpace):
        parts = {name or "observation": each.original if per_key else each.space for name, each in entries.items()}
        descriptions = [_describe_input({name: entry}, is_converted=not per_key) for name, entry in entries.items()]
    names = _input_names(parts, [*graph.outputs, *other_inputs])
    inputs = dict(zip(names, descriptions, strict=True))
    inputs |= {name: {"description": _OTHER_INPUTS[name], "entries": []} for name in other_inputs}
    example = {"parts": [_make_example(part) for part in parts.values()], **other_inputs}
    batch = {0: torch.export.Dim("batch")}
    axes = {"parts": [batch] * len(parts), **dict.fromkeys(other_inputs, batch)}
    if "binary_mask" in axes:
        axes["binary_mask"] = {0: torch.export.Dim("batch_or_1")}
    try:
        with _silence(), torch.no_grad():
            # Trace first: `torch.onnx.export` alone would accept a network that only works with the example's batch
            # size.
            traced = torch.export.export(graph, (), example, dynamic_shapes=axes, strict=False)
            program = torch.onnx.export(
                traced,
                dynamic_shapes=axes,  # names the dynamic axes
                input_names=[*inputs],
                output_names=graph.outputs,
                opset_version=OPSET,
                dynamo=True,
            )
    except Exception as error:
        custom = {
            "spec.policy.network": isinstance(policy.trunk, CustomTrunk),
            "spec.policy.memory": isinstance(policy.memory, CustomMemory),
            "spec.policy": policy.encoders is not None,
        }
        if not (fields := [field for field, is_custom in custom.items() if is_custom]):
            raise
        reason: BaseException = error
        while reason.__cause__ is not None:  # each export stage wraps the root cause in generic advice
            reason = reason.__cause__
        field = "spec.policy" if fields[1:] else fields[0]
        raise SimulatorError(
            f"{field}: cannot be exported to ONNX; the network must accept any batch size and must not "
            f"branch on tensor values: {describe_exception(reason)}"
        ) from error
    assert program is not None
    NameFixPass()(program.model)  # an intermediate value may have the same name as an input
    ClearMetadataAndDocStringPass()(program.model)  # removes source locations, which contain this machine's paths
    program.model.ir_version, program.model.metadata_props[INPUTS_KEY] = IR_VERSION, json.dumps(inputs)
    for value in program.model.graph.inputs:
        value.doc_string = inputs[str(value.name)]["description"]
        if value.name == "binary_mask" and value.name in other_inputs:
            value.const_value = onnx_ir.tensor(other_inputs[value.name][:1].numpy(), name=value.name)
            program.model.graph.register_initializer(value)
    return program.model


def _describe_input(
    entries: Mapping[str, Entry], columns: Mapping[str, slice] | None = None, *, is_converted: bool = True
) -> dict[str, Any]:
    """Return the metadata of an input that holds `entries`: one, or several in `columns`."""
    listed, lines = [], []
    for name, entry in entries.items():
        encoding = describe_encoding(entry) if is_converted else "as the environment gives it"
        item: dict[str, Any] = {"key": name, "space": abbreviate_space(entry.original), "encoding": encoding}
        place = ""
        if columns:
            item["columns"] = [columns[name].start, columns[name].stop]
            place = f"columns {columns[name].start}:{columns[name].stop} are "
        listed.append(item)
        lines.append(f"{place}{name or 'the observation'}, {encoding}: {item['space']}")
    return {"description": "\n".join(lines), "entries": listed}


def _make_example(space: gymnasium.Space[Any]) -> Tensor:
    """Return a batch of two observations. They are not sampled, which fails for the widest bounds."""
    assert space.shape is not None
    return torch.as_tensor(np.zeros((2, *space.shape), space.dtype))


def _input_names(parts: Mapping[str, object], reserved: Iterable[str]) -> list[str]:
    """Return the parts' names, prefixed with `observation_` if taken or not starting with a letter (as in a Tuple)."""
    names = []
    for part in parts:
        taken = {"state", "episode_start", *reserved, *(parts.keys() - {part})}
        name = part
        while not name[:1].isalpha() or name in taken:
            name = f"observation_{name}"
        names.append(name)
    return names


def to_bytes(model: onnx_ir.Model) -> bytes:
    """Serialise the model to the contents of an .onnx file."""
    import onnx_ir

    return onnx_ir.to_proto(model).SerializeToString()


@contextmanager
def _silence() -> Iterator[None]:
    """Suppress the warnings, logs and printed graphs that torch emits for its developers."""
    discarded = io.StringIO()
    logging.disable()
    try:
        with warnings.catch_warnings(action="ignore"), redirect_stdout(discarded), redirect_stderr(discarded):
            yield
    finally:
        logging.disable(logging.NOTSET)
