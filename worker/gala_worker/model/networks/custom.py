"""Custom trunks: any torch module, built by the function or class that `spec.policy.network` names."""

from __future__ import annotations

import copy
import itertools
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import gymnasium
import numpy as np
import torch
from torch import Tensor, nn

from gala.errors import SimulatorError, describe_exception
from gala_worker.environments.spaces.packing import RawSpace
from gala_worker.model.flat import UserModule
from gala_worker.model.networks.frozen import (
    find_frozen_tensors,
    fix_batch_statistics,
    set_evaluation_mode,
    switch_off_dropout,
)
from gala_worker.model.networks.inputs import nest, nest_spaces, unpack_raw
from gala_worker.model.networks.multi_input import PackedReader
from gala_worker.model.networks.placement import call_on, move_to_cpu
from gala_worker.model.summary import describe_custom_inputs
from gala_worker.system.user_code.user_modules import import_object

if TYPE_CHECKING:
    from gala.spec import Policy

_FIELD = "spec.policy.network"


def convert_inputs(inputs: Tensor, reader: PackedReader | None, raw: RawSpace | None) -> Any:
    """Return a trunk's inputs [B, ...] as a user's module takes them: in new tensors, which it may modify in place."""
    if raw is not None:
        return nest(zip((each.keys for each in raw.entries.values()), unpack_raw(raw, inputs), strict=True))
    if reader is not None:
        return reader.split_by_name(inputs)
    return inputs / (255.0 if inputs.dtype == torch.uint8 else 1.0)


def make_trial_rows(space: RawSpace) -> Tensor:
    """Return two rows of ones, within the bounds. Zeros could be a set with every item masked."""
    ones = {name: np.ones((2, *part.shape), part.dtype).clip(part.low, part.high) for name, part in space.parts.items()}
    return torch.from_numpy(space.pack(ones))


class CustomTrunk(UserModule):
    """Wraps a user's module that maps observations [B, ...] to features [B, H].

    uint8 inputs are scaled to [0, 1], unless they are raw.
    """

    _gpu: torch.device | None = None
    """The device on which the module must run, if it has chosen one; see `placement`."""

    def __init__(self, body: nn.Module, space: gymnasium.spaces.Box, reader: PackedReader | None = None) -> None:
        """Wrap `body`, and check with a trial batch that it can be trained and averaged.

        `space` describes one observation. If it is `PackedSpace`, the module receives a dictionary from `reader`.

        Raises:
            ValueError, TypeError: `body` cannot serve as a trunk.
        """
        super().__init__()
        if not isinstance(body, nn.Module):
            raise TypeError(f"expected a torch.nn.Module, got {type(body).__name__}")
        fix_batch_statistics(body)
        self.body = body
        self._reader = reader
        self.raw_space = space if isinstance(space, RawSpace) else None
        self.explanation = ""
        """The network and its inputs, for an error that the trial batch did not reveal."""
        if isinstance(space, RawSpace):
            self.sees_images = any(len(part.shape) > 2 for part in space.parts.values())
            trial = make_trial_rows(space)
        else:
            self.sees_images = space.dtype == np.uint8 or len(space.shape) == 3
            trial = torch.zeros(2, *space.shape, dtype=torch.float32 if reader is None else torch.uint8)
        self._gpu = move_to_cpu(body, lambda: self(trial))
        if self._gpu is not None:  # the checks must see what it writes, which it would write to copies
            body.to(self._gpu)
            trial = trial.to(self._gpu)
        features = self(trial)  # also initialises lazy layers
        if not isinstance(features, Tensor):
            raise TypeError(f"forward() must return one tensor of features, got {type(features).__name__}")
        if features.ndim != 2 or len(features) != 2 or features.dtype is not torch.float32:
            found = f"{features.dtype} {list(features.shape)}"
            observed = [2, *space.shape] if reader is None and self.raw_space is None else space
            raise ValueError(f"forward() must return torch.float32 [2, H] for 2 observations {observed}, got {found}")
        if features.is_inference():
            raise TypeError("forward() runs under torch.inference_mode(), which prevents training; use torch.no_grad()")
        if features.requires_grad:  # fails if an in-place operation overwrites a tensor that the backward pass needs
            torch.autograd.backward(features.sum())
            body.zero_grad()
        buffers, versions = dict(body.named_buffers()), _read_versions(body)
        self(trial)
        for name, tensor in body.named_buffers():
            if tensor is not buffers.get(name):
                raise TypeError(
                    f"forward() replaces the buffer {name} with a new tensor, which would be neither averaged nor "
                    "saved; update it in place, for example with copy_()"
                )
            if tensor.requires_grad:
                raise TypeError(
                    f"forward() writes a tensor that requires grad into the buffer {name}, so gradients would flow "
                    "into all earlier calls; detach() it first"
                )
        written = {name for name, _ in _read_versions(body).items() - versions.items()}
        self.frozen_tensors = frozenset(f"body.{name}" for name in find_frozen_tensors(body, written))
        self.num_features = features.shape[1]
        # Zeros would leave a running mean as it is.
        other = trial if self.raw_space is not None or reader is not None else trial + 1
        changing = set_evaluation_mode(body, lambda: self(other))
        switch_off_dropout(body, lambda: self(trial))
        self.sent_tensors = self.frozen_tensors & {f"body.{name}" for name in changing}
        """Those that are written through `.data`, which torch does not count."""
        if self._gpu is not None:
            body.to("cpu")

    @property
    def is_raw(self) -> bool:
        """Whether the module receives the observation as the environment gives it."""
        return self.raw_space is not None

    def forward(self, observations: Tensor) -> Tensor:
        """Map observations [B, ...] to features [B, H].

        Raises:
            SimulatorError: the module takes converted inputs for indices.
        """
        inputs = convert_inputs(observations, self._reader, self.raw_space)
        if self.raw_space is not None:
            return self._call_body(inputs, observations.device)
        try:
            return self._call_body(inputs, observations.device)
        except IndexError as error:
            if not self.explanation:
                raise
            raise SimulatorError(f"{self.explanation}; it has failed with {describe_exception(error)}") from error

    def forward_raw(self, entries: Sequence[Tensor]) -> Tensor:
        """Map the entries [B, ...] of raw observations, in the order of their space, to features [B, H]."""
        assert self.raw_space is not None
        inputs = nest(zip((each.keys for each in self.raw_space.entries.values()), entries, strict=True))
        return self._call_body(inputs, entries[0].device)

    def _call_body(self, inputs: object, device: torch.device) -> Tensor:
        features: Tensor = call_on(self._gpu, self.body, inputs, device)
        if self.reattach is not None and not torch.compiler.is_exporting():
            self.reattach()
        return features


def make_custom_trunk(
    policy: Policy, space: gymnasium.spaces.Box, reader: PackedReader | None, field: str = _FIELD
) -> CustomTrunk:
    """Call the factory that `policy.network` names with the space of its inputs and `policy.kwargs`.

    Raises:
        SimulatorError: the factory does not exist, fails, or returns a module that cannot be trained. The message
            names the spec's `field`.
    """
    make = import_object(field, policy.network)
    argument: gymnasium.Space[Any] = space if reader is None else gymnasium.spaces.Dict({**reader.parts})
    if isinstance(space, RawSpace):
        argument = nest_spaces((entry.keys, entry.original) for entry in space.entries.values())
    receives = f"receives {describe_custom_inputs(space, normalises=policy.normalize_observations is not False)}"
    try:
        with seed_like_torch():
            trunk = CustomTrunk(make(argument, **copy.deepcopy(policy.kwargs)), space, reader)
    except (Exception, SystemExit) as error:  # user code may raise anything
        detail = "" if reader is None else f" for {space}"
        raise SimulatorError(
            f"{field}: {policy.network} cannot be made with kwargs {policy.kwargs}{detail}: "
            f"{describe_exception(error)}; it {receives}"
        ) from error
    trunk.explanation = f"{field}: {policy.network} {receives}"
    return trunk


def _read_versions(module: nn.Module) -> dict[str, int]:
    """Return torch's count of in-place writes for each parameter and buffer."""
    return {name: each._version for name, each in itertools.chain(module.named_parameters(), module.named_buffers())}


@contextmanager
def seed_like_torch() -> Iterator[None]:
    """Seed Python's and NumPy's RNGs inside the context: frozen tensors must be equal in all processes."""
    before = random.getstate(), np.random.get_state()
    random.seed(torch.initial_seed())
    np.random.seed(torch.initial_seed() % 2**32)
    # `default_rng()` without a seed takes its entropy from this function.
    entropy = vars(np.random.bit_generator)
    original, entropy["randbits"] = entropy["randbits"], random.Random(torch.initial_seed()).getrandbits
    try:
        yield
    finally:
        entropy["randbits"] = original
        random.setstate(before[0])
        np.random.set_state(before[1])
