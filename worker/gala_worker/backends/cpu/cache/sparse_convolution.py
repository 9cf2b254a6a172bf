"""A convolution that is computed only where an image differs from its parent, an image with known activations.

Each output position depends on one window of the input. If that window equals the parent's, so does the output. The
other positions are *changed* (the active sites of Graham, Engelcke and van der Maaten 2018): their windows are gathered
into the rows of a matrix and go through one matrix product. The results equal a dense convolution's up to rounding.

`sparse_trunk` stacks three of these layers.

Shapes: feature maps of M images are channels last, contiguous and on the CPU: a layer's input is [M, size, size, C] and
its output [M, side, side, O], with side = (size - kernel) / stride + 1. The K changed positions are flat indices over
all images.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.backends.cpu.cache.gradient_routing import GradientRouter, Positions
from gala_worker.backends.cpu.cache.products import linear_relu, matmul, round_up_rows

Mask = npt.NDArray[np.bool_]


class OutputGradients(NamedTuple):
    """The gradients of a layer's outputs before the ReLU: direct sums at its changed positions (`gradient_routing`)."""

    router: GradientRouter
    rows: Tensor
    """[K', O], where K' is K rounded up and the padding rows are zero."""


class _BackwardLayout(NamedTuple):
    """A scratch buffer and index tables for computing the gradients of a layer's inputs.

    The input is divided into blocks of stride x stride positions. All positions of a block lie in the same windows.
    """

    output_gradients: Tensor
    """[M, side + margins, side + margins, O], zero in the margins."""
    padded_positions: Positions
    """For each output position, its flat index in the padded buffer."""
    windows: Positions
    """For each input block, the flat index in the padded buffer of the first output that depends on it."""
    blocks: Positions
    """For each input block, its input positions."""


class SparseConvolution:
    """One layer. Its weights are passed in: [O, C, kernel, kernel], channels last, in the compute type."""

    def __init__(self, size: int, kernel: int, stride: int, *, num_images: int) -> None:
        """Index at most `num_images` images. `kernel` and the input's `size` must be multiples of `stride`."""
        self._size, self._kernel, self._stride, self._num_images = size, kernel, stride, num_images
        self._reach = kernel // stride
        self._side = (size - kernel) // stride + 1
        row, column = np.indices((self._side, self._side)).reshape(2, -1)
        self._windows = _flat_indices(num_images, size, stride * row, stride * column)
        self._backward_layout: _BackwardLayout | None = None
        """Built on first use: the first layer never needs it, nor does a process that only acts."""

    def find_changed(self, below: Mask) -> Mask:
        """Return the outputs [M, side, side] whose window contains a changed input of `below` [M, size, size]."""
        return _any_in_windows(below, self._kernel, self._stride)

    def forward(self, weight: Tensor, bias: Tensor, maps: Tensor, positions: Positions) -> Tensor:
        """Return the outputs [K, O] after the ReLU, for the input maps `maps` at the K >= 1 positions `positions`."""
        windows = _gather_windows(maps, self._kernel, self._windows[positions], weight.dtype)
        return linear_relu(windows, _channels_last(weight).flatten(1), bias)[: len(positions)]

    def gradients(self, maps: Tensor, output_gradients: OutputGradients) -> tuple[Tensor, Tensor]:
        """Return the float32 gradients of the weight and the bias."""
        router, rows = output_gradients
        # The windows are gathered again: keeping those of the forward pass saves 2 % of an update, but needs memory in
        # proportion to the rollout. Multiplying them in chunks is slower.
        windows = _gather_windows(maps, self._kernel, self._windows[router.positions], rows.dtype)
        weight_gradient = matmul(rows.t(), windows).to(torch.float32)
        weight_gradient = weight_gradient.view(len(weight_gradient), self._kernel, self._kernel, -1).permute(0, 3, 1, 2)
        return weight_gradient, rows.sum(0, dtype=torch.float32)

    def input_gradients(
        self, weight: Tensor, output_gradients: OutputGradients, below: Mask
    ) -> tuple[Positions, Tensor]:
        """Return the changed input positions, and the subtree sums [K, C] of their gradients."""
        router, rows = output_gradients
        layout = self._backward_layout = self._backward_layout or self._make_backward_layout(rows)
        # Stale values from earlier rollouts are never read: every output that depends on a changed input is changed.
        subtree_sums = router.to_subtree_sums(rows[: len(router.positions)])
        scatter_rows(layout.output_gradients, layout.padded_positions[router.positions], subtree_sums)
        blocks = np.flatnonzero(_any_in_windows(below, self._stride, self._stride))
        windows = _gather_windows(layout.output_gradients, self._reach, layout.windows[blocks], rows.dtype)
        by_block = matmul(windows, self._transpose_weight(weight))[: len(blocks)]
        positions = layout.blocks[blocks].ravel()
        is_changed = np.flatnonzero(below.ravel()[positions])
        return positions[is_changed], by_block.view(-1, weight.shape[1])[torch.from_numpy(is_changed)]

    def _make_backward_layout(self, rows: Tensor) -> _BackwardLayout:
        images, size, stride, margin = self._num_images, self._size, self._stride, self._reach - 1
        padded = self._side + 2 * margin
        row, column = np.indices((self._side, self._side)).reshape(2, -1)
        block_row, block_column = np.indices((size // stride, size // stride)).reshape(2, -1, 1)
        inner_row, inner_column = np.indices((stride, stride)).reshape(2, 1, -1)
        return _BackwardLayout(
            output_gradients=rows.new_zeros(images, padded, padded, rows.shape[1]),
            padded_positions=_flat_indices(images, padded, row + margin, column + margin),
            windows=_flat_indices(images, padded, block_row, block_column).ravel(),
            blocks=_flat_indices(images, size, stride * block_row + inner_row, stride * block_column + inner_column),
        )

    def _transpose_weight(self, weight: Tensor) -> Tensor:
        """Return the matrix [reach * reach * O, stride * stride * C] from a window of gradients to an input block."""
        axes = (self._reach, self._stride)
        parts = _channels_last(weight).reshape(len(weight), *axes, *axes, weight.shape[1])
        return parts.flip(1, 3).permute(1, 3, 0, 2, 4, 5).flatten(3).flatten(0, 2)


def route_through_relu(router: GradientRouter, subtree_sums: Tensor, outputs: Tensor) -> OutputGradients:
    """Backpropagate subtree sums [K, O] through the ReLU that produced `outputs` [M, side, side, O]."""
    positions, rows = router.positions, router.to_direct_sums(subtree_sums)
    at_positions = outputs.view(-1, rows.shape[1]).index_select(0, torch.from_numpy(positions))
    result = rows.new_zeros(round_up_rows(len(positions), rows.dtype), rows.shape[1])
    torch.ops.aten.threshold_backward.grad_input(rows, at_positions, 0, grad_input=result[: len(positions)])
    return OutputGradients(router, result)


def scatter_rows(maps: Tensor, positions: Positions, rows: Tensor) -> None:
    """Write rows [K, C] into the feature maps `maps` at the positions `positions`."""
    _as_elements(maps)[positions] = _as_elements(rows)


def _any_in_windows(mask: Mask, kernel: int, stride: int) -> Mask:
    """Reduce a mask [M, size, size] to [M, side, side]: true where a window contains any true element."""
    ends = mask.shape[1] - kernel + 1
    rows = mask[:, :ends:stride]
    for shift in range(1, kernel):
        rows = rows | mask[:, shift : shift + ends : stride]
    result = rows[..., :ends:stride]
    for shift in range(1, kernel):
        result = result | rows[..., shift : shift + ends : stride]
    return result


def _flat_indices(num_images: int, size: int, row: Positions, column: Positions) -> Positions:
    """Return the flat indices [num_images * len(row), ...] of these positions in every image."""
    image = np.arange(num_images).reshape(-1, *(1 for _ in row.shape))
    indices: Positions = (image * size + row) * size + column
    return indices.reshape(-1, *indices.shape[2:])


def _gather_windows(maps: Tensor, kernel: int, first: Positions, dtype: torch.dtype) -> Tensor:
    """Gather the windows whose top left positions are `first` into rows [K', kernel * kernel * C].

    K is rounded up to K' with copies of window 0.
    """
    positions = _as_elements(maps)
    size, step = maps.shape[2], positions.itemsize
    shape = (len(positions) - (kernel - 1) * (size + 1), kernel)
    windows = np.ndarray(shape, f"V{kernel * step}", positions, strides=(step, size * step))
    chosen = np.zeros(round_up_rows(len(first), dtype), np.intp)
    chosen[: len(first)] = first
    return torch.from_numpy(windows[chosen].view(np.uint8)).view(maps.dtype).to(dtype)


def _as_elements(maps: Tensor) -> npt.NDArray[np.void]:
    """View [..., C] as a flat array with one opaque element per position, which NumPy copies in half torch's time."""
    return maps.view(torch.uint8).numpy().view(f"V{maps.shape[-1] * maps.itemsize}").ravel()


def _channels_last(weight: Tensor) -> Tensor:
    """View [O, C, kernel, kernel] as [O, kernel, kernel, C], its memory order."""
    return weight.permute(0, 2, 3, 1)
