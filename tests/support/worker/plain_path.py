"""A switch from the NumPy form of small networks to torch and autograd, which define its results."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock


@contextmanager
def plain_path() -> Iterator[None]:
    """Make the collectors, caches, learners and optimisers that are created within the block use torch."""
    with (
        mock.patch("gala_worker.backends.cpu.numpy_mlp.is_supported", return_value=False),
        mock.patch("gala_worker.backends.cpu.numpy_optimizers.SMALL", 0),
        mock.patch("gala_worker.backends.cpu.numpy_optimizers.NumpyRMSprop", None),
    ):
        yield
