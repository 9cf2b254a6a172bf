"""The memory between a policy's trunk and its heads: a GRU, an LSTM, or the module that `spec.policy.memory` names.

A memory knows nothing of episodes or simulators. Its callers reset the state, and cut sequences where episodes begin.
Shapes: F features, a state of S numbers and H outputs for each of B simulators, all float32.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any, Final, cast

import torch
from torch import Tensor, nn

from gala.errors import SimulatorError, describe_exception
from gala_worker.model.flat import UserModule
from gala_worker.model.networks.custom import seed_like_torch
from gala_worker.model.networks.frozen import find_frozen_tensors, fix_batch_statistics, switch_off_dropout
from gala_worker.system.user_code.user_modules import import_object

if TYPE_CHECKING:
    from gala.spec.policy import Memory as Settings

FIELD: Final = "spec.policy.memory"
TRIAL_STEPS: Final = (64, 32, 16, 8, 4, 2, 1)
"""A custom memory is checked on the first of these lengths that it bears, since it may be made for short episodes."""
TRIAL_NOISE: Final = 0.01
"""Added to the parameters for that check, because a layer that starts at zero would hide the ones before it."""
TRIAL_TOLERANCE: Final = 1e-3
"""The difference, relative to the largest output, that counts as rounding."""


class MemoryModule(nn.Module):
    """The interface. Only `sequence` has a default."""

    num_outputs: int
    """H"""

    def initial_state(self) -> Tensor:
        """Return the state [S] at the start of an episode."""
        raise NotImplementedError

    def step(self, features: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs [B, H] and the next state [B, S] for features [B, F] and a state [B, S]."""
        raise NotImplementedError

    def sequence(self, features: Tensor, state: Tensor) -> Tensor:
        """Return the outputs [T, B, H] of T calls of `step`, for features [T, B, F] and the state before the first."""
        outputs = []
        for each in features:
            output, state = self.step(each, state)
            outputs.append(output)
        return torch.stack(outputs)


class Gru(nn.GRUCell, MemoryModule):
    """A GRU, whose state is its output."""

    @property
    def num_outputs(self) -> int:  # type: ignore[override] # computed, since older pickles lack the attribute
        return self.hidden_size

    def initial_state(self) -> Tensor:
        return self.weight_hh.new_zeros(self.hidden_size)

    def step(self, features: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        state = self(features, state)
        return state, state

    def sequence(self, features: Tensor, state: Tensor) -> Tensor:
        if features.device.type != "cpu":
            return super().sequence(features, state)
        return _run_layer(torch.gru, self, features, state[None])


class Lstm(nn.LSTMCell, MemoryModule):
    """An LSTM, whose state is its output followed by its cell."""

    def __init__(self, num_features: int, size: int) -> None:
        super().__init__(num_features, size)
        self.num_outputs = size

    def initial_state(self) -> Tensor:
        return self.weight_hh.new_zeros(2 * self.hidden_size)

    def step(self, features: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        output, cell = self(features, state.chunk(2, 1))
        return output, torch.cat((output, cell), 1)

    def sequence(self, features: Tensor, state: Tensor) -> Tensor:
        if features.device.type != "cpu":
            return super().sequence(features, state)
        return _run_layer(torch.lstm, self, features, [each.contiguous() for each in state[None].chunk(2, 2)])


def _run_layer(kernel: Any, cell: nn.RNNCellBase, features: Tensor, state: object) -> Tensor:
    """Run the kernel of `nn.GRU` or `nn.LSTM` with a cell's weights. On a GPU, it would need them in its own buffer."""
    weights = [cell.weight_ih, cell.weight_hh, cell.bias_ih, cell.bias_hh]
    options = {"has_biases": True, "num_layers": 1, "dropout": 0.0, "bidirectional": False, "batch_first": False}
    outputs: Tensor = kernel(features, state, weights, train=torch.is_grad_enabled(), **options)[0]
    return outputs


class CustomMemory(UserModule, MemoryModule):
    """Wraps a user's module with the methods of `MemoryModule`. Its state may have any shape, and is flattened here."""

    sent_tensors: frozenset[str] = frozenset()
    _failed_steps: int | None = None
    """The fewest steps of an episode in which it has failed the check; 0 if in none, and None before the check."""

    def __init__(self, body: Any, num_features: int) -> None:
        """Wrap `body`, and check it on a trial sequence. Raises: TypeError or ValueError if it is no memory."""
        super().__init__()
        if not isinstance(body, nn.Module):
            raise TypeError(f"expected a torch.nn.Module, got {type(body).__name__}")
        if missing := [name for name in ("initial_state", "step") if not callable(getattr(body, name, None))]:
            raise TypeError(f"it needs the methods initial_state() and step(features, state), but lacks {missing[0]}")
        fix_batch_statistics(body)
        self.body = cast(Any, body)
        self._shape = _check("initial_state()", self.body.initial_state()).shape
        result = self.body.step(torch.zeros(2, num_features), self.body.initial_state().expand(2, *self._shape).clone())
        if not isinstance(result, tuple | list) or len(result) != 2:
            raise TypeError(f"step() must return the outputs and the next state, got {type(result).__name__}")
        self.num_outputs = _check("the outputs of step()", result[0], (2, None)).shape[1]
        _check("the state of step()", result[1], (2, *self._shape))
        self.frozen_tensors = frozenset(f"body.{name}" for name in find_frozen_tensors(body, ()))
        switch_off_dropout(body, lambda: self.step(torch.zeros(2, num_features), self.initial_state().expand(2, -1)))
        self._compare_with_steps(num_features)

    def initial_state(self) -> Tensor:
        state: Tensor = self.body.initial_state()
        return state.flatten()

    def step(self, features: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        outputs, state = self._call(self.body.step, features, state)
        return outputs, state.reshape(-1, self._shape.numel())

    def sequence(self, features: Tensor, state: Tensor) -> Tensor:
        if not hasattr(self.body, "sequence"):
            return super().sequence(features, state)
        outputs: Tensor = self._call(self.body.sequence, features, state)
        return outputs

    def _call(self, method: Any, features: Tensor, state: Tensor) -> Any:
        """Call a method with copies, which it may modify in place."""
        try:
            result = method(features.clone(), state.reshape(-1, *self._shape).clone())
        except Exception as error:  # user code may raise anything
            if (failed := self._failed_steps) is None or not (failed or isinstance(error, IndexError)):
                raise
            hint = f"it also failed on a trial episode of {failed} steps, and" if failed else "if it counts steps, it"
            raise SimulatorError(
                f"{FIELD}: {describe_exception(error)}; {hint} must bear the steps of the longest episode and one more"
            ) from error
        if self.reattach is not None and not torch.compiler.is_exporting():
            self.reattach()
        return result

    def _compare_with_steps(self, num_features: int) -> None:
        """Raise ValueError unless a batch of sequences, as in learning, gives the outputs of one simulator's steps."""
        before = [(each, each.detach().clone()) for each in self.parameters() if each.requires_grad]
        generator = torch.Generator().manual_seed(0)
        features = torch.randn(TRIAL_STEPS[0] + 2, 3, num_features, generator=generator).tanh()
        with torch.no_grad():
            for parameter, _ in before:
                parameter.add_(torch.randn(parameter.shape, generator=generator), alpha=TRIAL_NOISE)
        failed = 0
        for steps in TRIAL_STEPS:
            try:
                with torch.no_grad():
                    state = self.initial_state().expand(3, -1)
                    for each in features[:2]:
                        state = _check("the state of step()", self.step(each, state)[1])
                    acted = MemoryModule.sequence(self, features[2 : 2 + steps, 1:2], state[1:2])
                learned = self.sequence(features[2 : 2 + steps], state)
                break
            except Exception:  # user code may raise anything
                if steps == TRIAL_STEPS[-1]:
                    raise
                failed = steps + 2
        self._failed_steps = failed
        _check("the outputs of step()", acted)
        _check("sequence()", learned, (steps, 3, self.num_outputs))
        if learned.requires_grad:  # fails if an in-place operation overwrites a tensor that the backward pass needs
            torch.autograd.backward(learned.sum())
            self.zero_grad()
        for parameter, values in before:
            parameter.detach().copy_(values)
        errors = (learned.detach()[:, 1:2] - acted).abs().flatten(1).amax(1)
        if len(wrong := (errors > TRIAL_TOLERANCE * acted.abs().max()).nonzero()):
            raise ValueError(
                f"a batch of sequences gives other outputs than step() on one simulator, from step {int(wrong[0])} on "
                f"and by up to {float(errors.max()):.2g}, so learning would not match acting; look for noise, state "
                "in attributes, statistics of the batch, or a sequence() that sees other steps than step() does"
            )


def _check(subject: str, found: object, shape: tuple[int | None, ...] | None = None) -> Tensor:
    """Return a finite float32 tensor of this shape, in which None is any size. Raises: TypeError, ValueError."""
    if not isinstance(found, Tensor):
        raise TypeError(f"{subject} must be one tensor, got {type(found).__name__}; join several with torch.stack")
    wanted = tuple(found.shape) if shape is None else shape
    fits = len(wanted) == found.ndim and all(one in (None, other) for one, other in zip(wanted, found.shape))  # noqa: B905
    if not fits or found.dtype is not torch.float32 or not found.numel():
        sizes = ", ".join(str(size or "H") for size in wanted)
        raise ValueError(f"{subject} must be torch.float32 [{sizes}], got {found.dtype} {list(found.shape)}")
    if not found.isfinite().all():
        raise ValueError(f"{subject} must be finite")
    return found


def make_memory(settings: Settings, num_features: int) -> MemoryModule:
    """Build the memory behind a trunk with this many features.

    Raises:
        SimulatorError: a custom memory does not exist, fails, or does not keep to the interface.
    """
    if settings.is_custom:
        make = import_object(f"{FIELD}.id", settings.id)
        try:
            with seed_like_torch():
                return CustomMemory(make(num_features, **copy.deepcopy(settings.kwargs)), num_features)
        except (Exception, SystemExit) as error:  # user code may raise anything
            raise SimulatorError(
                f"{FIELD}: {settings.id} cannot be made for {num_features} features with kwargs {settings.kwargs}: "
                f"{describe_exception(error)}"
            ) from error
    size = settings.size or num_features
    cell = Gru(num_features, size) if settings.id == "gru" else Lstm(num_features, size)
    for weight, bias in ((cell.weight_ih, cell.bias_ih), (cell.weight_hh, cell.bias_hh)):
        for gate in torch.split(weight.data, size):
            nn.init.orthogonal_(gate)
        nn.init.zeros_(bias)
    return cell
