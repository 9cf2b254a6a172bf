"""A learner's parameters as one contiguous vector.

The model is packed once, at start. Its parameters then are views into the vector, on which the optimiser, gossip and
checkpoints operate: mixing is one pass, a snapshot is one copy, and a message is one buffer.

A policy's frozen tensors are outside the vector, so they are neither sent nor optimised. Checkpoints, model files and
evaluations get the whole model: the *stored vector* has them too, as float32, in the order of the schema.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from gala.errors import SimulatorError
from gala.formats.conventions import KeyOrder


@dataclass(frozen=True, kw_only=True)
class ModelDescription:
    """The facts about a policy that its tensors do not reveal. A policy has it as its attribute `model_description`."""

    network: Mapping[str, Any] = field(default_factory=dict)
    """JSON: its `description` and its number of `parameters`; empty for a custom trainer's module."""
    action_low: tuple[float, ...] | None = None
    action_high: tuple[float, ...] | None = None
    """The environment's bounds of Box actions, flattened and possibly infinite; None for other actions."""
    observations: Sequence[Mapping[str, Any]] | None = None
    """JSON: the actor's entries of the environment's observations; see `environments.spaces.layout`."""
    actions: Sequence[Mapping[str, Any]] | None = None
    """Likewise the parts of Dict or Tuple actions."""
    spaces: Sequence[Any] | None = None
    """The result of `EnvironmentSpaces.to_json`, without a correction."""

    @property
    def key_order(self) -> KeyOrder:
        """The entries of the observations and of the actions, where there are several."""
        keys = ([str(each.get("key")) for each in layout or ()] for layout in (self.observations, self.actions))
        observations, actions = (tuple(each) if len(each) > 1 else () for each in keys)
        return observations, actions


@dataclass(frozen=True)
class Schema:
    """The names and shapes of a model's tensors, in order. Learners with different schemas reject each other."""

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    description: ModelDescription = field(default_factory=ModelDescription, compare=False)
    """Written to model files. Only its vocabularies are part of the hash."""
    frozen: frozenset[str] = field(default=frozenset(), compare=False, kw_only=True)
    """The tensors that are outside `FlatState.vector`. Those that are not among `names` are not stored either."""

    @cached_property
    def hash(self) -> str:
        """SHA-256, in hex, over every name and shape; then `:CRC` for each distinct vocabulary of the observations."""
        lines = (f"{name} {shape} float32" for name, shape in zip(self.names, self.shapes, strict=True))
        vocabularies = {f":{it['vocabulary']}" for it in self.description.observations or () if "vocabulary" in it}
        return hashlib.sha256("\n".join(lines).encode()).hexdigest() + "".join(sorted(vocabularies))

    def describe_mismatch(self, tensors: Mapping[str, Tensor]) -> str:
        """Describe the first mismatch between `tensors`, in any order, and this schema; return "" if there is none."""
        expected = {name: f"{torch.float32} {list(shape)}" for name, shape in zip(self.names, self.shapes, strict=True)}
        found = {name: f"{tensor.dtype} {list(tensor.shape)}" for name, tensor in tensors.items()}
        for name in {**expected, **found}:
            if expected.get(name) != found.get(name):
                return f"{name} is {found.get(name, 'missing')} there and {expected.get(name, 'missing')} here"
        return ""

    @cached_property
    def num_elements(self) -> int:
        """Length of `FlatState.vector`, and so of a message."""
        return sum(size for name, size in zip(self.names, self.sizes, strict=True) if name not in self.frozen)

    @cached_property
    def sizes(self) -> list[int]:
        """The number of elements of each tensor."""
        return [torch.Size(shape).numel() for shape in self.shapes]

    @property
    def num_stored(self) -> int:
        """Length of the stored vector."""
        return sum(self.sizes)


class UserModule(nn.Module):
    """A module around a user's code, which may move a packed tensor out of the vector with `tensor.data = ...`."""

    def __init__(self) -> None:
        super().__init__()
        self.reattach: Callable[[], None] | None = None
        """To be called after the user's code: `FlatState.reattach`, once the module is packed."""


class FlatState:
    """A module's parameters, then its gossiped float buffers, as one float32 vector.

    Attributes:
        vector: `[N]`, all values that neighbours mix.
        trainable: `[P]`, the first P elements, which the optimiser updates.
        gradient: `[P]`, the result of `differentiate`, in the order of `trainable`.
        trainable_names: the names of the parameters in `trainable`.
        num_frozen: the number of parameters' elements that are outside `trainable`.
        frozen_loads: the number of calls of `load_frozen`.
    """

    @torch.inference_mode(False)
    def __init__(
        self, module: nn.Module, gossiped_buffers: Iterable[str] = (), *, exclude_frozen: bool = False
    ) -> None:
        """Move the parameters of `module` into the vector. Views of its tensors taken earlier become stale.

        The tensors that the module's attribute `frozen_tensors` names, if it has one, are only stored. Those of them
        in `sent_tensors` follow the buffers in the vector, and are not trained either.

        Args:
            exclude_frozen: neither pack nor store parameters with `requires_grad=False`.

        Raises:
            TypeError: a parameter or gossiped buffer is not float32.
        """
        frozen: frozenset[str] = getattr(module, "frozen_tensors", frozenset())
        parameters = {
            name: parameter
            for name, parameter in module.named_parameters()
            if name not in frozen and (parameter.requires_grad or not exclude_frozen)
        }
        buffers = dict(module.named_buffers())
        chosen: dict[str, Tensor] = {**parameters, **{name: buffers[name] for name in gossiped_buffers}}
        sent: frozenset[str] = getattr(module, "sent_tensors", frozenset())
        chosen |= {name: each for name, each in (*module.named_parameters(), *buffers.items()) if name in sent}
        self._thawed: frozenset[str] = getattr(module, "thawed_tensors", frozenset())
        self._is_whole = not frozen
        """Whether `vector` is the stored vector."""
        for name, tensor in chosen.items():
            if tensor.dtype is not torch.float32:
                raise TypeError(f"{name} is {tensor.dtype}: only float32 can be packed")
        description = getattr(module, "model_description", None)
        if not isinstance(description, ModelDescription):
            description = ModelDescription()
        self._stored = _list_stored(module, chosen, frozen) if frozen else chosen
        self._frozen_parameters = {name: each for name, each in module.named_parameters() if name in frozen}
        shapes = tuple(tuple(tensor.shape) for tensor in self._stored.values())
        self.schema = Schema(tuple(self._stored), shapes, description, frozen=frozen - sent)
        self.num_frozen = sum(each.numel() for each in self._frozen_parameters.values())
        self.frozen_loads = 0
        self.trainable_names = tuple(parameters)
        num_trainable = sum(p.numel() for p in parameters.values())
        device = next(iter(chosen.values())).device
        # The dtype is explicit because a custom trainer may have changed torch's default.
        self.vector = torch.empty(self.schema.num_elements, device=device, dtype=torch.float32)
        self.trainable = self.vector[:num_trainable]
        self.gradient = torch.zeros_like(self.trainable)
        self._parameters = tuple(parameters.values())
        wrappers = [each for each in module.modules() if isinstance(each, UserModule)]
        exposed = {id(tensor) for each in wrappers for tensor in (*each.parameters(), *each.buffers())}
        self._exposed: list[tuple[str, Tensor, Tensor]] = []
        """The name, the tensor and the place in `vector` of everything that a user's code can reach."""
        offset = 0
        with torch.no_grad():
            for name, tensor in chosen.items():
                span = slice(offset, offset + tensor.numel())
                offset = span.stop
                view = self.vector[span].view(tensor.shape)
                view.copy_(tensor)
                tensor.data = view
                if id(tensor) in exposed:
                    self._exposed.append((name, tensor, view))
        for wrapper in wrappers:
            wrapper.reattach = self.reattach

    def reattach(self) -> None:
        """Copy the values that a user's code has assigned with `tensor.data = ...` into the vector, and repack them.

        Raises:
            SimulatorError: they have another shape or dtype.
        """
        # Copies, because two tensors may have swapped places.
        moved = [
            (*each, each[1].detach().clone()) for each in self._exposed if each[1].data_ptr() != each[2].data_ptr()
        ]
        for name, tensor, view, values in moved:
            if (values.shape, values.dtype) != (view.shape, view.dtype):
                raise SimulatorError(
                    f"spec.policy.network: {name} has become {values.dtype} {list(values.shape)}, but learners store "
                    f"and average it as {view.dtype} {list(view.shape)}; assign only values of that type and shape"
                )
            tensor.data = view.copy_(values)

    def differentiate(self, loss: Tensor) -> None:
        """Store the gradient of the scalar `loss` in `gradient`, with zeros for unused and frozen parameters.

        Raises:
            SimulatorError: a parameter outside the vector has been unfrozen.
        """
        if name := next((name for name, each in self._frozen_parameters.items() if each.requires_grad), None):
            raise SimulatorError(
                f"spec.policy.network: {name} was frozen when the network was built, and a constructor or a library "
                "has unfrozen it; do that in a function of your own, or leave requires_grad on and call that part "
                "under torch.no_grad() while it should not learn"
            )
        trainable = [p for p in self._parameters if p.requires_grad]
        parts = iter(torch.autograd.grad(loss, trainable, allow_unused=True, materialize_grads=True))
        each = [next(parts) if p.requires_grad else torch.zeros_like(p) for p in self._parameters]
        torch.cat([part.flatten() for part in each], out=self.gradient)
        self.reattach()

    def gradient_of(self, parameter: Tensor) -> Tensor:
        """Return the view of `gradient` that belongs to a packed parameter, in the parameter's shape.

        Raises:
            ValueError: the parameter is not a view into `trainable`.
        """
        offset = (parameter.data_ptr() - self.trainable.data_ptr()) // self.trainable.element_size()
        if not 0 <= offset <= len(self.trainable) - parameter.numel():
            raise ValueError("the parameter is not part of this vector")
        return self.gradient[offset : offset + parameter.numel()].view(parameter.shape)

    def find_detached_tensor(self, module: nn.Module) -> str | None:
        """Return the name of the first trainable or packed tensor of `module` that is not a view into the vector."""
        packed = set(self.schema.names)
        start = self.vector.data_ptr()
        end = start + self.vector.nbytes
        for name, tensor in itertools.chain(module.named_parameters(), module.named_buffers()):
            belongs = tensor.requires_grad or name in packed
            if belongs and tensor.numel() > 0 and not start <= tensor.data_ptr() < end:
                return name
        return None

    def list_frozen(self) -> dict[str, Tensor]:
        """Return the module's stored tensors that no message holds, by name."""
        return {name: tensor for name, tensor in self._stored.items() if name in self.schema.frozen}

    def load_frozen(self, stored: Tensor) -> None:
        """Copy only those tensors from a stored vector into the module."""
        parts = dict(zip(self.schema.names, torch.split(stored, self.schema.sizes), strict=True))
        for name, tensor in self.list_frozen().items():
            tensor.detach().copy_(parts[name].view(tensor.shape))
        self.frozen_loads += 1

    def gather(self) -> Tensor:
        """Return the stored vector. Without frozen tensors it is `vector` itself; otherwise a copy on the CPU."""
        self.reattach()
        if self._is_whole:
            return self.vector
        return torch.cat([tensor.detach().to("cpu", torch.float32).flatten() for tensor in self._stored.values()])

    def scatter(self, stored: Tensor) -> None:
        """Copy a stored vector into the module."""
        self.reattach()
        if self._is_whole:
            self.vector.copy_(stored)
            return
        for tensor, part in zip(self._stored.values(), torch.split(stored, self.schema.sizes), strict=True):
            tensor.detach().copy_(part.view(tensor.shape))

    def fit_optimizer_state(self, state: Tensor) -> Tensor:
        """Convert an optimiser's state to `[P]` if it covers the frozen parameters too, or lacks the thawed ones.

        Older checkpoints have such states.
        """
        sizes = {name: each.numel() for name, each in self._stored.items() if isinstance(each, nn.Parameter)}
        for covered in (list(sizes), [name for name in self.trainable_names if name not in self._thawed]):
            if state.shape != self.trainable.shape and state.shape == (sum(sizes[name] for name in covered),):
                parts = dict(zip(covered, torch.split(state, [sizes[name] for name in covered]), strict=True))
                return torch.cat([parts.get(name, state.new_zeros(sizes[name])) for name in self.trainable_names])
        return state

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Copy `tensors`, which must match the schema, into the module."""
        self.scatter(torch.cat([tensors[name].flatten() for name in self.schema.names]))

    def tensors(self, vector: Tensor | None = None) -> dict[str, Tensor]:
        """Return CPU copies of the named tensors in a stored `vector` (default: the current one)."""
        parts = torch.split((self.gather() if vector is None else vector).detach().to("cpu"), self.schema.sizes)
        return {
            name: part.view(shape).clone()
            for name, shape, part in zip(self.schema.names, self.schema.shapes, parts, strict=True)
        }


def merge_views(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return flat views without gradients that cover contiguous tensors in order: one for all that adjoin in memory."""
    views: list[Tensor] = []
    for tensor in tensors:
        view = tensor.detach().view(-1)
        is_shared = views and views[-1].untyped_storage().data_ptr() == view.untyped_storage().data_ptr()
        if is_shared and views[-1].data_ptr() + views[-1].nbytes == view.data_ptr():
            last = views.pop()
            view = last.as_strided((len(last) + len(view),), (1,))
        views.append(view)
    return views


def _list_stored(module: nn.Module, packed: Mapping[str, Tensor], frozen: frozenset[str]) -> dict[str, Tensor]:
    """Return the packed tensors and the frozen ones that finite float32 numbers can hold, parameters first.

    The others, such as a mask of -inf or a non-persistent table of indices, come from the network's constructor alone.
    """
    persistent, stored = module.state_dict().keys(), {}
    for name, tensor in itertools.chain(module.named_parameters(), module.named_buffers()):
        if name in packed:
            stored[name] = tensor
        elif name in frozen and (tensor.dtype is torch.float32 or name in persistent) and _fits_float32(tensor):
            tensor.data = tensor.data.contiguous()  # an expanded tensor cannot be written to
            stored[name] = tensor
    return stored


def _fits_float32(tensor: Tensor) -> bool:
    if tensor.is_complex() or tensor.layout is not torch.strided:
        return False
    converted = tensor.detach().to(torch.float32)
    return bool(converted.isfinite().all()) and torch.equal(converted.to(tensor.dtype), tensor)
