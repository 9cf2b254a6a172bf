"""The trunk's three convolutions, computed densely over whole images.

Autograd would run one backward pass per acting step, and convert and accumulate all weight gradients each time. Here
one backward pass covers the whole rollout; on a CPU it runs in chunks that fit the processor's cache. See
benchmarks/results/speed.md for the saving.

`convolution` uses this module whenever it does not use `sparse_trunk`.
"""

from __future__ import annotations

import math
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional

from gala_worker.backends.cpu.cache.activations import Activations
from gala_worker.model.networks.network import NatureWeights

CHUNK_BYTES: Final = {torch.float32: 2 << 20, torch.bfloat16: 8 << 20}
"""The size of the first convolution's inputs in one chunk of the backward pass on a CPU, by compute type."""


def forward(weights: NatureWeights, images: Activations) -> None:
    """Compute the hidden activations of `images` from their pixels, in place."""
    # The ReLU doubles as the copy into the rollout's buffers. Fusing it into oneDNN's convolution, and leaving the
    # activations where they are produced, costs the backward pass more than it saves here.
    hidden = functional.conv2d(_to_nchw(images.pixels.to(images.hidden1.dtype)), weights.conv1, weights.bias1)
    torch.clamp_min(_to_nhwc(hidden), 0.0, out=images.hidden1)
    hidden = functional.conv2d(_to_nchw(images.hidden1), weights.conv2, weights.bias2, 2)
    torch.clamp_min(_to_nhwc(hidden), 0.0, out=images.hidden2)
    hidden = functional.conv2d(_to_nchw(images.hidden2), weights.conv3, weights.bias3)
    torch.clamp_min(_to_nhwc(hidden), 0.0, out=images.hidden3)


def backward(weights: NatureWeights, images: Activations, output_gradients: Tensor) -> tuple[Tensor, ...]:
    """Return the float32 gradients of the first six fields of `NatureWeights`.

    `output_gradients` [M, 7, 7, 32] are the gradients of the third layer's outputs. They are overwritten.
    """
    num_images, dtype = len(output_gradients), output_gradients.dtype
    image_bytes = images.pixels[0].numel() * dtype.itemsize
    is_cpu = output_gradients.device.type == "cpu"
    num_chunks = math.ceil(num_images * image_bytes / CHUNK_BYTES[dtype]) if is_cpu else 1
    size = math.ceil(num_images / num_chunks)
    sums: list[Tensor] = []
    for start in range(0, num_images, size):
        chunk = slice(start, start + size)
        parts = _backward_chunk(weights, images.select(chunk), output_gradients[chunk])
        if sums:
            for total, part in zip(sums, parts, strict=True):
                total.add_(part)
        else:
            sums = [part.to(torch.float32) for part in parts]
    return tuple(sums)


def backward_relu(output_gradients: Tensor, outputs: Tensor) -> Tensor:
    """Backpropagate through the ReLU that produced `outputs`, overwriting and returning `output_gradients`."""
    result: Tensor = torch.ops.aten.threshold_backward.grad_input(
        output_gradients, outputs, 0, grad_input=output_gradients
    )
    return result


def _backward_chunk(weights: NatureWeights, images: Activations, output_gradients: Tensor) -> tuple[Tensor, ...]:
    gradients, *third = _backward(backward_relu(output_gradients, images.hidden3), images.hidden2, weights.conv3)
    gradients, *second = _backward(backward_relu(gradients, images.hidden2), images.hidden1, weights.conv2, 2)
    gradients = backward_relu(gradients, images.hidden1)
    _, *first = _backward(gradients, images.pixels.to(gradients.dtype), weights.conv1, wants_inputs=False)
    return (*first, *second, *third)


def _to_nchw(maps: Tensor) -> Tensor:
    """View [M, height, width, channels], the memory order, as [M, channels, height, width], torch's order."""
    return maps.permute(0, 3, 1, 2)


def _to_nhwc(maps: Tensor) -> Tensor:
    """Invert `_to_nchw`."""
    return maps.permute(0, 2, 3, 1)


def _backward(
    output_gradients: Tensor, inputs: Tensor, weight: Tensor, stride: int = 1, *, wants_inputs: bool = True
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the gradients of a convolution's inputs, weight and bias.

    Feature maps are [M, height, width, channels].
    """
    input_gradients, weight_gradient, bias_gradient = torch.ops.aten.convolution_backward(
        *(_to_nchw(output_gradients), _to_nchw(inputs), weight, [len(weight)], [stride] * 2, [0, 0], [1, 1]),
        *(False, [0, 0], 1, [wants_inputs, True, True]),
    )
    return _to_nhwc(input_gradients) if wants_inputs else input_gradients, weight_gradient, bias_gradient
