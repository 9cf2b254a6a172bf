"""Matrix products for the forward and backward passes, using the faster of MKL and oneDNN.

On x86, torch multiplies float32 with MKL. MKL is faster on Intel processors (130 GFLOP/s per Xeon core against oneDNN's
90) and on processors without AVX-512 (by a tenth on an AMD EPYC). But it uses AVX-512 only on Intel: on an AMD EPYC
with AVX-512 it reaches 105 GFLOP/s per core against oneDNN's 245. There, these products go to oneDNN through the
operator that torch's compiler uses. If that operator is missing, only the speed differs.
"""

from __future__ import annotations

import platform
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional

from gala_worker.system.hardware import processor

_GRANULE: Final = 64


def _find_onednn_linear() -> Callable[..., Tensor] | None:
    """Return oneDNN's linear operator, or None if it is unavailable.

    It takes inputs [B, I], weight [O, I], bias [O] or None, and an activation with its scalars and algorithm, and
    returns [B, O].
    """
    has_onednn: bool = torch.backends.mkldnn.is_available()  # type: ignore[no-untyped-call]
    if platform.machine() not in ("x86_64", "AMD64") or not has_onednn:
        return None
    return getattr(torch.ops.mkldnn, "_linear_pointwise", None)


_onednn = _find_onednn_linear()
_has_mkl: bool = torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
_is_mkl_slow = processor.has_feature("avx512f") and not processor.has_feature("GenuineIntel")


def linear_relu(inputs: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    """Return relu(inputs @ weight.T + bias), [B, O], for inputs [B, I] and weight [O, I]. Not differentiable."""
    if _onednn is not None and _prefers_onednn(inputs):
        return _onednn(inputs, weight, bias, "relu", [], "")
    return functional.linear(inputs, weight, bias).relu_()


def matmul(left: Tensor, right: Tensor) -> Tensor:
    """Return left [M, K] @ right [K, N]. Either may be a transposed view. Not differentiable."""
    if _onednn is not None and _prefers_onednn(left):
        return _onednn(left, right.t(), None, "none", [], "")
    return left @ right


def round_up_rows(count: int, dtype: torch.dtype) -> int:
    """Return the padded row count for a CPU product whose `count` of rows varies from call to call.

    oneDNN spends 0.7 ms preparing each new size, so its sizes are rounded up. MKL needs no padding.
    """
    is_mkl = _has_mkl and not _is_mkl_slow and dtype is torch.float32
    return count if is_mkl else -(-count // _GRANULE) * _GRANULE


def _prefers_onednn(tensor: Tensor) -> bool:
    return _is_mkl_slow and tensor.dtype is torch.float32 and tensor.device.type == "cpu"
