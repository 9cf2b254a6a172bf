"""A strict stand-in for a GPU: CPU arithmetic under CUDA's rules.

Tensors are ordinary CPU tensors, and some of their *storages* are marked as being on the GPU. Views, `.data =`, `out=`
and autograd therefore need no special handling, and a run really learns.

Rejected as on CUDA: conversion to NumPy, operations that mix devices, a generator of the other device, GPU use in a
forked child, pinning a GPU tensor, and Triton kernels without a C compiler. Exposed although CUDA would be silent:
pinned memory that changes while a non-blocking copy may still read it, and reading the target of a non-blocking copy to
the host before the next synchronisation.

A CUDA graph records each operation with its tensors and its numbers, and replays only those. Its capture changes
nothing, and fails at a wait. Streams are one queue, and an event completes the copies that were queued before it.

It does not model cuDNN, TF32, memory limits or speed. `install` patches torch for the rest of the process and
uses private names of torch, so tests use it in subprocesses (`gpu_process`).
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import threading
import types
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

aten, TensorBase = torch.ops.aten, torch._C.TensorBase
GPU, CPU = torch.device("cuda", 0), torch.device("cpu")

_SYNCHRONISING = {aten._local_scalar_dense, aten.nonzero, aten.equal, aten.masked_select, aten.is_nonzero}
_INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
_FROM_DATA = (torch.tensor, torch.as_tensor, torch.asarray, Tensor.new_tensor)


class _State:
    """The process's CUDA context."""

    def __init__(self):
        self.pid = None
        """The process that initialised CUDA."""
        self.uploads = []
        """Pending non-blocking copies to the GPU: the pinned source, and its content when the copy began."""
        self.downloads = []
        """Pending non-blocking copies to the host: the target, and the content that it will receive."""
        self.host_waits = self.replays = self.launches = 0
        self.finished = [0, 0]
        """The uploads and the downloads that have left their lists."""
        self.seed = 0
        """The seed of the GPU's global generator. It is only recorded: the numbers come from the CPU's."""
        self.allocated = 0
        """The bytes that have been put on the GPU. Nothing is subtracted."""
        self.trace_file = None
        self.traced = set()


class _ThreadState(threading.local):
    creates_on_gpu = False
    """Whether operations without tensor arguments, such as `zeros`, create GPU tensors."""
    capture = None
    """The `_Graph` that this thread is capturing."""


_state, _thread, _lock = _State(), _ThreadState(), threading.RLock()


def trace(entry):
    """Append a line to the trace file, the first time that this process reports it."""
    if _state.trace_file is not None and entry not in _state.traced:
        _state.traced.add(entry)
        with _state.trace_file.open("a") as file:
            file.write(f"{entry}\n")


def _has_mark(tensor, mark):
    return isinstance(tensor, Tensor) and getattr(TensorBase.untyped_storage(tensor), mark, False)


def _on_gpu(tensor):
    return _has_mark(tensor, "gpu")


def _mark(tensor, mark, value=True):
    _initialise()
    if mark == "gpu" and value and not _on_gpu(tensor):
        _state.allocated += TensorBase.untyped_storage(tensor).nbytes()
    setattr(TensorBase.untyped_storage(tensor), mark, value)  # torch keeps this object alive with the storage
    return tensor


def _tensors_in(tree):
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def _is_cuda(device):
    return isinstance(device, int) or torch.device(device).type == "cuda"


def _initialise(*_):
    _state.pid = _state.pid or os.getpid()
    if _state.pid != os.getpid():
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess.")


def count_host_waits():
    """Return how often this process has waited for the GPU: for blocking copies, scalars and data-dependent shapes."""
    return _state.host_waits


def count_replays():
    """Return how often this process has replayed a graph."""
    return _state.replays


def count_launches():
    """Return the operations, other than views, that this process has run on the GPU outside graphs."""
    return _state.launches


def _synchronise(*_, until=None):
    """Wait for the pending non-blocking copies: all, or those before an event's position."""
    if _thread.capture is not None:
        raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
    _state.host_waits += 1
    _complete(until or _find_position())


def _find_position():
    with _lock:  # another thread may be completing copies
        return _state.finished[0] + len(_state.uploads), _state.finished[1] + len(_state.downloads)


def _complete(position):
    with _disable_current_modes(), _lock:
        while _state.finished[0] < position[0]:
            (source, content), _state.finished[0] = _state.uploads.pop(0), _state.finished[0] + 1
            if not torch.equal(source.contiguous().view(-1).view(torch.uint8), content.view(-1).view(torch.uint8)):
                raise RuntimeError(f"pinned memory of shape {list(source.shape)} changed during a non-blocking copy")
        while _state.finished[1] < position[1]:
            TensorBase.copy_(*_state.downloads.pop(0))
            _state.finished[1] += 1


class _Event:
    """The GPU reaches it only when the host waits, or has asked `PATIENCE` times."""

    PATIENCE = 4

    def __init__(self, **_):
        self._position, self._queries = (0, 0), 0

    def record(self, stream=None):
        self._position, self._queries = _find_position(), 0

    def query(self):
        self._queries += 1
        if self._queries > self.PATIENCE:
            _complete(self._position)
        return all(done >= due for done, due in zip(_state.finished, self._position, strict=True))

    def synchronize(self):
        _synchronise(until=self._position)

    def wait(self, stream=None):
        pass


class _Stream:
    def __init__(self, *_, **__):
        pass

    def wait_stream(self, stream):
        pass

    def wait_event(self, event):
        pass

    def synchronize(self):
        _synchronise()


class _Graph:
    """Operations on the tensors of the capture, with its numbers."""

    def __init__(self):
        self._operations = []

    def pool(self):
        return 0, 1

    def capture_begin(self, pool=None, capture_error_mode="global"):
        self._created, self._earlier = set(), {}
        self._rng_states = {}
        _thread.capture = self

    def run(self, func, args, kwargs):
        """Run and record an operation. Python needs its results' shapes, so it is undone only at the end."""
        generator = kwargs.get("generator") or torch.default_generator
        if generator._cdata not in self._rng_states:
            self._rng_states[generator._cdata] = generator, torch._C.Generator.get_state(generator)
        inputs = {_address(each): each for each in _tensors_in((args, kwargs))}
        for address, tensor in inputs.items():
            if func._schema.is_mutable and address not in self._created and address not in self._earlier:
                memory = TensorBase.untyped_storage(tensor)
                self._earlier[address] = memory, _as_bytes(memory).clone()
        result = func(*args, **kwargs)
        new = [(index, each) for index, each in enumerate(_tensors_in(result)) if _address(each) not in inputs]
        self._created.update(_address(each) for _, each in new)
        if new or (func._schema.is_mutable and torch.Tag.inplace_view not in func.tags):
            # A kernel knows addresses, not tensors, and takes a scalar on the host by value.
            fixed = tree_map_only(
                Tensor, lambda it: _pin_down(it if it.ndim or _on_gpu(it) else it.clone()), (args, kwargs)
            )
            self._operations.append((func, *fixed, [(index, _pin_down(each)) for index, each in new]))
        return result

    def capture_end(self):
        _thread.capture = None
        with _disable_current_modes():
            for memory, content in self._earlier.values():
                _as_bytes(memory).copy_(content)
        for generator, state in self._rng_states.values():
            torch._C.Generator.set_state(generator, state)

    def replay(self):
        _state.replays += 1
        trace("graph")
        with _disable_current_modes(), torch._C.DisableTorchFunction(), torch.no_grad():
            for func, args, kwargs, outputs in self._operations:
                results = _tensors_in(func(*args, **kwargs))
                for index, place in outputs:
                    place.copy_(results[index])


def _address(tensor):
    return TensorBase.untyped_storage(tensor).data_ptr()


def _as_bytes(memory):
    with torch._C.DisableTorchFunction():
        return torch.empty(0, dtype=torch.uint8).set_(memory)


def _pin_down(tensor):
    """Return a view of the tensor's present memory, which `.data =` and changes of its shape leave alone."""
    with torch._C.DisableTorchFunction():
        view = torch.empty(0, dtype=tensor.dtype)
        return view.set_(TensorBase.untyped_storage(tensor), tensor.storage_offset(), tensor.shape, tensor.stride())


def _run(func, args, kwargs):
    if _thread.capture is not None:
        return _thread.capture.run(func, args, kwargs)
    _state.launches += not func.is_view
    return func(*args, **kwargs)


def _after_copy(target, source, non_blocking):
    """Give a copy that has just been made the timing that it has on CUDA."""
    if _on_gpu(target) == _on_gpu(source) or not source.numel():
        return
    if not non_blocking:
        _synchronise()
    elif _on_gpu(source):
        _state.downloads.append((target, target.clone()))
        target.fill_(float("nan") if target.is_floating_point() else 1)
    elif _has_mark(source, "pinned"):
        _state.uploads.append((source, source.clone(memory_format=torch.contiguous_format)))


def _check_gpu_operation(func, args, kwargs):
    operation = func.overloadpacket
    # Indices and scalars that are only read may be on the CPU.
    operands = _tensors_in([args[0], *args[2:3]] if operation in _INDEXING else (args, kwargs))
    written = args[:1] if func._schema.is_mutable and "out" not in kwargs else [kwargs.get("out")]
    for operand in operands:
        if not _on_gpu(operand) and (operand.ndim or any(operand is target for target in written)):
            raise RuntimeError(f"Expected all tensors to be on the same device, but found cuda:0 and cpu: {func}")
    if operation is aten.bmm and args[0].shape[2] == 1 and torch.backends.python_native.triton.enabled:
        raise RuntimeError("Failed to find C compiler for Triton")  # torch._native.ops.bmm_outer_product
    if "mkldnn" in str(func):
        raise RuntimeError(f"Could not run {func} with arguments from the CUDA backend")


class _DispatchMode(TorchDispatchMode):
    """Checks every operation below autograd, so those of the backward pass too."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs, operation = kwargs or {}, func.overloadpacket
        if operation is aten.copy_:
            result = _run(func, args, kwargs) if _on_gpu(args[0]) or _on_gpu(args[1]) else func(*args, **kwargs)
            _after_copy(args[0], args[1], len(args) > 2 and args[2])
            return result
        tensors = _tensors_in((args, kwargs))
        if not (any(map(_on_gpu, tensors)) if tensors else _thread.creates_on_gpu):
            return func(*args, **kwargs)
        _check_gpu_operation(func, args, kwargs)
        result = _run(func, args, kwargs)
        for tensor in _tensors_in(result):
            _mark(tensor, "gpu")
        indices = _tensors_in(args[1]) if operation in _INDEXING else []
        if operation in _SYNCHRONISING or any(index.dtype is torch.bool or not _on_gpu(index) for index in indices):
            _synchronise()
        trace(operation.__name__)
        return result


class _Transfer(torch.autograd.Function):
    """A differentiable copy to the other device."""

    @staticmethod
    def forward(ctx, source, to_gpu, non_blocking):
        ctx.to_gpu = to_gpu
        with _disable_current_modes():
            target = source.clone()
            _after_copy(_mark(target, "gpu") if to_gpu else target, source, non_blocking)
        return target

    @staticmethod
    def backward(ctx, gradient):
        return _Transfer.apply(gradient, not ctx.to_gpu, False), None, None


class _FunctionMode(TorchFunctionMode):
    """Handles the arguments `device`, `pin_memory` and `generator`, above autograd."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        if isinstance(func, torch._ops.OpOverload) or func in (torch._C._nn._parse_to, torch.device):
            return func(*args, **kwargs)
        device, pin_memory = kwargs.get("device"), kwargs.pop("pin_memory", False)
        on_gpu = any(map(_on_gpu, _tensors_in(args))) if device is None else _is_cuda(device)
        if (generator := kwargs.get("generator")) is not None and (generator.device.type == "cuda") != on_gpu:
            raise RuntimeError(f"Expected a '{'cuda' if on_gpu else 'cpu'}' device type for generator")
        if device is not None:
            kwargs["device"] = CPU
        from_data = func in _FROM_DATA
        previous, _thread.creates_on_gpu = _thread.creates_on_gpu, on_gpu and not from_data
        try:
            result = func(*args, **kwargs)
        finally:
            _thread.creates_on_gpu = previous
        if isinstance(result, Tensor) and (device is not None or from_data) and _on_gpu(result) != on_gpu:
            if from_data:
                return _Transfer.apply(result, on_gpu, False)
            _mark(result, "gpu", on_gpu)  # zeros_like(..., device=...)
        return _mark(result, "pinned") if pin_memory else result


def _to(self, *args, copy=False, **kwargs):
    device, dtype, non_blocking, layout = torch._C._nn._parse_to(*args, **kwargs)
    if args and isinstance(args[0], Tensor):
        device = args[0].device
    moves = device is not None and _is_cuda(device) != _on_gpu(self)
    moved = _Transfer.apply(self, _is_cuda(device), non_blocking) if moves else self
    layout = layout or torch.preserve_format
    return TensorBase.to(moved, dtype or self.dtype, copy=copy and not moves, memory_format=layout)


def _numpy(self, *, force=False):
    if _on_gpu(self) and not force:
        raise TypeError("can't convert cuda:0 device type tensor to numpy. Use Tensor.cpu() to copy the tensor first.")
    return TensorBase.numpy(self.cpu(), force=force)


def _pin_memory(self):
    if _on_gpu(self):
        raise RuntimeError("cannot pin 'torch.cuda.FloatTensor' only dense CPU tensors can be pinned")
    return self if _has_mark(self, "pinned") else _mark(self.clone(), "pinned")


_GENERATOR_STATES = {}
"""The whole state for each one of 16 bytes that this process has given out."""


class _Generator(torch.Generator):
    """A generator with a device. Its state has 16 bytes on the GPU, and 5,056 on the CPU."""

    def __new__(cls, device="cpu"):
        return super().__new__(cls)

    def __init__(self, device="cpu"):
        self._device = GPU if _is_cuda(device) else CPU

    @property
    def device(self):
        return self._device

    def get_state(self):
        state = super().get_state()
        if self._device is not GPU:
            return state
        _GENERATOR_STATES[key := hashlib.md5(state.numpy().tobytes()).digest()] = state
        return torch.tensor([*key], dtype=torch.uint8)

    def set_state(self, state):
        if self._device is not GPU:
            return super().set_state(state)
        if state.shape != (16,):
            raise RuntimeError("RNG state is wrong size")
        known = _GENERATOR_STATES.get(bytes(state.tolist()))
        return self.manual_seed(int(state.sum())) if known is None else super().set_state(known)


def _patch_tensors():
    Tensor.device = property(lambda self: GPU if _on_gpu(self) else TensorBase.device.__get__(self))
    Tensor.is_cuda = property(_on_gpu)
    Tensor.is_cpu = property(lambda self: not _on_gpu(self))
    Tensor.to, Tensor.numpy, Tensor.pin_memory = _to, _numpy, _pin_memory
    Tensor.is_pinned = lambda self: _has_mark(self, "pinned")
    Tensor.cpu = lambda self: _to(self, CPU)
    Tensor.cuda = lambda self, device=None, non_blocking=False: _to(self, GPU, non_blocking=non_blocking)
    Tensor.tolist = lambda self: TensorBase.tolist(self.cpu())
    torch.Generator = _Generator


def _patch_autocast():
    init, is_enabled, get_dtype = torch.autocast.__init__, torch.is_autocast_enabled, torch.get_autocast_dtype
    torch.autocast.__init__ = lambda self, device_type, *args, **kwargs: init(self, "cpu", *args, **kwargs)
    torch.is_autocast_enabled = lambda device_type="cuda": is_enabled("cpu")
    torch.get_autocast_dtype = lambda device_type: get_dtype("cpu")


def _patch_cuda_module():
    cuda = torch.cuda
    cuda.is_available = lambda: True
    cuda.is_initialized = lambda: _state.pid == os.getpid()
    cuda.device_count = lambda: 1
    cuda.current_device = lambda: 0
    cuda.set_device, cuda.synchronize = _initialise, _synchronise
    cuda.get_device_capability = lambda device=None: (8, 0)
    cuda.get_device_properties = lambda device=None: types.SimpleNamespace(
        uuid="GPU-fake", name="Fake GPU", total_memory=80 * 10**9
    )
    cuda.get_rng_state = lambda device=None: torch.tensor([*_state.seed.to_bytes(16)], dtype=torch.uint8)
    cuda.set_rng_state = lambda state, device=None: setattr(_state, "seed", int.from_bytes(state.tolist()))
    cuda.manual_seed = cuda.manual_seed_all = lambda seed: setattr(_state, "seed", int(seed))
    cuda.initial_seed = lambda: _state.seed
    cuda.memory_allocated = lambda device=None: _state.allocated
    cuda.Event, cuda.Stream, cuda.CUDAGraph = _Event, _Stream, _Graph
    cuda.current_stream, cuda.stream = _Stream, lambda stream: contextlib.nullcontext()
    cuda.is_current_stream_capturing = lambda: _thread.capture is not None
    torch.accelerator.current_stream = lambda device=None: SimpleNamespace(is_capturing=lambda: False)


def _enter_modes():
    _FunctionMode().__enter__()
    _DispatchMode().__enter__()


def install(trace_file=None):
    """Give this process one GPU, which it shares with other processes.

    Args:
        trace_file: receives the name of each kind of operation that runs on the GPU, and `fork` if the process forks
            after initialising CUDA.
    """
    import torch._dynamo  # noqa: F401 a dispatch mode imports it lazily, and the import inspects the real devices

    _state.trace_file = trace_file and Path(trace_file)
    os.register_at_fork(before=lambda: _state.pid and trace("fork"))
    _patch_tensors()
    _patch_autocast()
    _patch_cuda_module()
    run_thread = threading.Thread._bootstrap_inner

    def run_thread_with_modes(self):
        _enter_modes()  # modes are thread-local
        run_thread(self)

    threading.Thread._bootstrap_inner = run_thread_with_modes
    _enter_modes()
