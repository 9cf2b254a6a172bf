"""Frozen encoders (`spec.policy.encoders`), which replace entries of an observation by their features.

    the simulators' raw rows -> `Encoders.encode` -> the rows of an environment that had returned the features itself

Rollouts hold the encoded rows, so networks and updates know nothing of encoders.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

import numpy as np
import torch
from gymnasium import spaces
from torch import Tensor, nn

from gala.errors import Problem, SimulatorError, SpecError, describe_exception
from gala_worker.environments.base import Observations, Transition
from gala_worker.environments.spaces.observations import TOKENIZE_REMEDY, adapt_observations
from gala_worker.environments.spaces.packing import Entry, Keys, MaskedSpace, RawSpace, list_entries
from gala_worker.model.networks.custom import make_trial_rows, seed_like_torch
from gala_worker.model.networks.inputs import nest, nest_spaces, unpack_raw
from gala_worker.model.networks.placement import call_on, move_to_cpu
from gala_worker.system.notices import notify
from gala_worker.system.user_code.user_modules import import_object

if TYPE_CHECKING:
    from gala.spec import Policy
    from gala.spec.policy import Encoder

FIELD: Final = "spec.policy.encoders"
PREFIX: Final = "encoders."
"""The beginning of their tensors' names in a policy."""
OUTPUT: Final = " (its output)"
MAX_BATCH: Final = 256
"""Inputs in one forward pass, which bounds its memory."""
CACHE_BYTES: Final = 16 << 20
"""The size of each encoder's cache of features. An instruction usually lasts for an episode, and then recurs."""
MAX_CACHED: Final = 16_384
MAX_RELATIVE_ERROR: Final = 0.05
"""Between two outputs for one input. bfloat16 rounds differently in batches of different sizes."""


class FrozenEncoder(nn.Module):
    """A user's module that maps some entries [B, ...] of an observation to features [B, ...]."""

    _gpu: torch.device | None = None
    """The device on which the module must run, if it has chosen one; see `placement`."""
    _device: torch.device | None = None
    """That of the last `encode`."""

    def __init__(self, spec: Encoder, field: str, keys: Keys, entries: Mapping[str, Entry]) -> None:
        """Build the module for the `entries` at or below `keys`. Raises: SimulatorError, which names `field`."""
        super().__init__()
        self.keys, self.space, self._subject = keys, RawSpace(entries), f"{field}: {spec.id}"
        self._inner_keys = [entry.keys[len(keys) :] for entry in entries.values()]
        make = import_object(f"{field}.id", spec.id)
        self._given = nest_spaces(zip(self._inner_keys, (entry.original for entry in entries.values()), strict=True))
        try:
            with seed_like_torch():
                body = make(self._given, **copy.deepcopy(spec.kwargs))
        except (Exception, SystemExit) as error:  # user code may raise anything
            raise SimulatorError(
                f"{self._subject} cannot be made with a space and kwargs {spec.kwargs}: {describe_exception(error)}"
            ) from error
        if not isinstance(body, nn.Module):
            raise SimulatorError(f"{self._subject} must return a torch.nn.Module, got {type(body).__name__}")
        self.body = body
        body.eval()
        self.shape: tuple[int, ...] = ()
        trial = partial(self._compute, make_trial_rows(self.space), torch.device("cpu"))
        self._gpu = move_to_cpu(body, trial)
        self.trial_features = trial()
        """[2, ...], for a fixed input and with the constructor's weights."""
        self.shape = self.trial_features.shape[1:]
        """The shape of one observation's features."""
        body.requires_grad_(False)  # after the trial, which initialises lazy layers
        self._tensors = [*body.parameters(), *body.buffers()]
        self._cache: dict[bytes, Observations] = {}
        self._version, self._is_checked, self._was_finite = 0, False, True
        stored = set(map(id, self._tensors))
        if unstored := [name for name, each in body.state_dict(keep_vars=True).items() if id(each) not in stored]:
            notify(
                f"{self._subject} has state that is no parameter or buffer ({unstored[-1]}), as quantised layers do. "
                "No model file holds it, so the constructor must load the same weights wherever the model is used",
                source=__name__,
            )

    def train(self, mode: bool = True) -> Self:
        """Stay in evaluation mode."""
        return self

    def forward(self, entries: Sequence[Tensor]) -> Tensor:
        """Map the entries [B, ...], in the order of `space`, to float32 features [B, ...]."""
        features = call_on(self._gpu, self.body, nest(zip(self._inner_keys, entries, strict=True)), entries[0].device)
        if not isinstance(features, Tensor):
            raise TypeError(f"forward() must return one tensor of features, got {type(features).__name__}")
        return features.to(torch.float32)

    def encode(self, rows: Observations, device: torch.device) -> Observations:
        """Return the features [B, ...] of rows [B, N] of `space`. Only inputs that are not cached are computed."""
        if device != self._device:  # a move replaces the buffers
            self._device, self._tensors, self._cache = device, [*self.body.parameters(), *self.body.buffers()], {}
        # A copy that was made in inference mode does not count its writes, so nothing shows that its cache is valid.
        is_counted = not any(map(Tensor.is_inference, self._tensors))
        version = sum(tensor._version for tensor in self._tensors) if is_counted else self._version + 1
        if version != self._version:  # weights were loaded
            self._version, self._cache = version, {}
        cache, digests = self._cache, [hashlib.blake2b(row, digest_size=16).digest() for row in rows]
        if new := {digest: row for digest, row in zip(digests, rows, strict=True) if digest not in cache}:
            inputs = torch.from_numpy(np.stack([*new.values()]))
            computed = [row for batch in torch.split(inputs, MAX_BATCH) for row in self._compute(batch, device)]
            if not self._is_checked and len(new) > 1:
                self._check_function(self._compute(inputs[:1], device)[0], computed[0])
            if self._was_finite and not np.isfinite(computed).all():
                self._was_finite = False
                notify(
                    f"{self._subject} has returned NaN or infinite features; check its divisions and dtype",
                    source=__name__,
                )
            cache.update(zip(new, computed, strict=True))
        features = np.stack([cache[digest] for digest in digests])
        if len(cache) > min(MAX_CACHED, CACHE_BYTES // features[0].nbytes):
            self._cache = dict(zip(digests, features.copy(), strict=True))
        return features

    @torch.no_grad()
    def _compute(self, rows: Tensor, device: torch.device) -> Observations:
        try:
            features = self.forward(unpack_raw(self.space, rows.to(device)))
        except Exception as error:  # user code
            raise SimulatorError(
                f"{self._subject} has failed for a batch of {len(rows)} of {self._given}: {describe_exception(error)}"
            ) from error
        if features.ndim < 2 or features.shape != (len(rows), *(self.shape or features.shape[1:])):
            expected = ", ".join(map(str, (len(rows), *(self.shape or ["H"]))))
            raise SimulatorError(
                f"{self._subject} must return features [{expected}] for a batch of {len(rows)}, got "
                f"{list(features.shape)}; keep the batch axis, and pool or pad the others to a fixed size"
            )
        return features.detach().to("cpu", copy=True).numpy()

    def _check_function(self, alone: Observations, in_batch: Observations) -> None:
        self._is_checked = True
        alone, in_batch = (np.nan_to_num(each, posinf=0.0, neginf=0.0) for each in (alone, in_batch))
        if np.abs(alone - in_batch).max() > MAX_RELATIVE_ERROR * np.abs(in_batch).max() + 1e-6:
            raise SimulatorError(
                f"{self._subject} gives other features for an observation alone than in a batch, but must be a function"
                " of that observation; remove its noise, state or statistics of the batch"
            )


def name_module(key: str | None) -> str:
    """Return the name of the submodule that encodes this key of the observation."""
    return f"of_{key or 'observation'}".replace(".", "_")


def is_privileged(encoder: Encoder, policy: Policy) -> bool:
    """Return whether only the critic sees an encoder's features."""
    return any(f"{encoder.key}/".startswith(f"{key}/") for key in (policy.critic and policy.critic.privileged) or ())


class Encoders(nn.Module):
    """A policy's encoders. Each is a submodule that is named after its key."""

    def __init__(self, space: spaces.Box, policy: Policy, conventions: int) -> None:
        """Build them for raw rows of `space`, with torch's global RNG.

        Raises:
            SpecError: a key is not in the observation, or two overlap.
            SimulatorError: an encoder cannot be made.
        """
        super().__init__()
        self._masked = space if isinstance(space, MaskedSpace) else None
        self.raw_space = RawSpace(list_entries(space.inner if isinstance(space, MaskedSpace) else space))
        """The simulators' rows without their action mask."""
        self._members: list[FrozenEncoder] = []
        self.notes: list[str] = []
        """For the network's summary."""
        self.settings = {each.key or "": {"id": each.id, "kwargs": each.kwargs} for each in policy.encoders or ()}
        """By the key of the observation. With the weights, they determine the features."""
        # The critic's come last, so that shared weights are stored under a name that the actor alone has too.
        for index, spec in sorted(enumerate(policy.encoders or ()), key=lambda each: is_privileged(each[1], policy)):
            encoder = FrozenEncoder(spec, f"{FIELD}[{index}]", *self._find_entries(spec.key, f"{FIELD}[{index}].key"))
            self._members.append(encoder)
            self.add_module(name_module(spec.key), encoder)
            shape = "x".join(map(str, encoder.shape))
            self.notes.append(f"{spec.id} encodes {spec.key or 'the observation'} as {shape} features")
        originals = {name: entry.original for name, entry in self.raw_space.entries.items()}
        features = [spaces.Box(-np.inf, np.inf, each.shape, np.float32) for each in self._members]
        inner, self._convert = adapt_observations(
            "the environment",
            nest_spaces(self._substitute(originals, features).items()),
            conventions,
            raw=bool(policy.raw_observations),
        )
        self.entries = list_entries(inner)
        """Those of the encoded rows."""
        self.space = inner if self._masked is None else MaskedSpace(inner, self._masked.mask_size)
        """The space of the encoded rows."""

    def _find_entries(self, key: str | None, field: str) -> tuple[Keys, dict[str, Entry]]:
        entries = self.raw_space.entries
        prefixes = (entry.keys[:end] for entry in entries.values() for end in range(len(entry.keys) + 1))
        paths = {"/".join(map(str, keys)): keys for keys in prefixes}
        if (keys := paths.get(key or "")) is None:
            known = ", ".join(filter(None, paths))
            remedy = f"its keys are {known}; for text, {TOKENIZE_REMEDY}" if known else "remove it to encode the whole"
            raise SpecError([Problem(path=field, value=key, message="must be a key of the observation", remedy=remedy)])
        found = {name: entry for name, entry in entries.items() if entry.keys[: len(keys)] == keys}
        if any(found.keys() & other.space.entries.keys() for other in self._members):
            message, remedy = "must not overlap another encoder's", "give each its own key, or join them in one module"
            raise SpecError([Problem(path=field, value=key, message=message, remedy=remedy)])
        return keys, found

    def _substitute[Value](self, values: Mapping[str, Value], features: Sequence[Value]) -> dict[Keys, Value]:
        """Return the raw entries' `values` by their keys, with each encoder's `features` in place of its entries."""
        pairs = zip(self._members, features, strict=True)
        encoded = {name: (each.keys, value) for each, value in pairs for name in each.space.entries}
        return dict(encoded.get(name, (entry.keys, values[name])) for name, entry in self.raw_space.entries.items())

    def list_tensor_names(self) -> frozenset[str]:
        """Return the names that their parameters and buffers have in a policy."""
        return frozenset(PREFIX + name for name, _ in itertools.chain(self.named_parameters(), self.named_buffers()))

    def list_trial_features(self) -> dict[str, Tensor]:
        """Return each one's `trial_features`, under a name that ends with `OUTPUT`."""
        return {PREFIX + name + OUTPUT: torch.as_tensor(each.trial_features) for name, each in self.named_children()}

    def forward(self, entries: Sequence[Tensor]) -> list[Tensor]:
        """Map the entries [B, ...] of `raw_space` to those of `entries`, not yet converted. For tracing."""
        values = dict(zip(self.raw_space.entries, entries, strict=True))
        features = [each([values[name].clone() for name in each.space.entries]) for each in self._members]
        by_keys = self._substitute(values, features)
        return [by_keys[entry.keys] for entry in self.entries.values()]

    def encode(self, observations: Any, device: torch.device) -> Observations:
        """Map the simulators' rows [B, ...] to new rows of `space`, on the host. The modules are on `device`."""
        rows, masks = observations.cpu().numpy() if isinstance(observations, Tensor) else observations, None
        if not len(rows):
            return np.empty((0, *self.space.shape), self.space.dtype)
        if self._masked is not None:
            rows, masks = self._masked.split(rows)
        values = self.raw_space.unpack(rows.reshape(len(rows), -1))
        features = [each.encode(each.space.pack(values), device) for each in self._members]
        encoded = np.ascontiguousarray(self._convert(nest(self._substitute(values, features).items()), None))
        return self.space.join(encoded, masks) if isinstance(self.space, MaskedSpace) and masks is not None else encoded

    def encode_step(self, step: Transition, device: torch.device) -> Transition:
        """Return a step with all its observations encoded."""
        final, last = step.final_observations, step.last_observations
        return replace(
            step,
            observations=self.encode(step.observations, device),
            final_observations=None if final is None else self.encode(final, device),
            last_observations=last and dict(zip(last, self.encode(np.stack([*last.values()]), device), strict=True)),
        )
