"""The matrix products equal torch's with either library."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from gala_worker.backends.cpu.cache import products

LIBRARIES = pytest.mark.parametrize("onednn", [True, False], ids=["oneDNN", "torch"])
TYPES = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])


@pytest.fixture(autouse=True)
def _choose(onednn: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(products, "_is_mkl_slow", onednn)
    if onednn and products._onednn is None:
        pytest.skip("torch has no oneDNN on this machine")


def some(dtype: torch.dtype, *shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape))).to(dtype)


def close(actual: Tensor, expected: Tensor) -> None:
    tolerance = 1e-5 if actual.dtype is torch.float32 else 2e-2
    torch.testing.assert_close(actual.float(), expected, rtol=tolerance, atol=tolerance * float(expected.abs().max()))


@LIBRARIES
@TYPES
def test_a_layer_with_relu_equals_torchs(onednn: bool, dtype: torch.dtype) -> None:
    inputs, weight, bias = some(dtype, 5, 33), some(dtype, 7, 33), some(dtype, 7)
    result = products.linear_relu(inputs, weight, bias)
    assert result.dtype is dtype
    close(result, functional.linear(inputs.float(), weight.float(), bias.float()).relu())
    assert (result == 0).any()


@LIBRARIES
@TYPES
@pytest.mark.parametrize("transposed", [(False, False), (True, False), (False, True), (True, True)])
def test_matmul_accepts_contiguous_and_transposed_matrices(
    onednn: bool, dtype: torch.dtype, transposed: tuple[bool, bool]
) -> None:
    left = some(dtype, 33, 5).t() if transposed[0] else some(dtype, 5, 33)
    right = some(dtype, 7, 33).t() if transposed[1] else some(dtype, 33, 7)
    result = products.matmul(left, right)
    assert result.is_contiguous()
    close(result, left.float() @ right.float())


@LIBRARIES
@TYPES
def test_rows_are_rounded_up_to_few_sizes_unless_mkl_multiplies(onednn: bool, dtype: torch.dtype) -> None:
    is_mkl = torch.backends.mkl.is_available() and dtype is torch.float32 and not onednn
    counts = [0, 1, 64, 65]
    assert [products.round_up_rows(count, dtype) for count in counts] == (counts if is_mkl else [0, 64, 64, 128])
