"""Checks of paths and tensors, and preparation of tensors for safetensors."""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import BinaryIO

import torch
from torch import Tensor

from gala.errors import RunError, UsageError


def make_directory(path: Path) -> None:
    """Create a folder and check that it is writable, so that a run fails at its start and not at its first checkpoint.

    Raises:
        UsageError: permission is denied, or a file is in the way.
        RunError: another disk error, such as a full disk; a retry may succeed.
    """
    try:
        path.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        is_mistake = isinstance(error, PermissionError | FileExistsError | NotADirectoryError)
        raise (UsageError if is_mistake else RunError)(f"cannot write to {path}: {error.strerror}") from error


def check_file(path: Path, named: str, suffixes: Collection[str]) -> None:
    """Check cheaply, before any work, that an output file can be written. `named` identifies it in error messages.

    Raises:
        UsageError: the suffix is not in `suffixes`, the parent folder is missing, or the path is not a writable file.
    """
    if path.suffix.lower() not in suffixes:
        raise UsageError(f"{named}: must end in {' or '.join(suffixes)}")
    if not path.parent.is_dir():
        raise UsageError(f"{named}: there is no folder {path.parent}")
    if path.is_dir():
        raise UsageError(f"{named}: is a folder; name a file in it")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise UsageError(f"{named}: permission denied; choose a writable location")


def open_regular(path: Path, flags: int = 0) -> BinaryIO:
    """Open a regular file only: reading a pipe could block, and a device may never end. Raises: OSError."""
    descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_BINARY", 0) | flags)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(f"{path.name} is not a regular file")
    return os.fdopen(descriptor, "rb")


def find_non_finite(tensors: Mapping[str, Tensor]) -> str | None:
    """Return the name of the first tensor with non-finite values or an unsupported dtype, or None."""
    for name, tensor in tensors.items():
        try:
            finite = not tensor.is_floating_point() or bool(torch.isfinite(tensor).all())
        except RuntimeError:  # NotImplementedError, for most floating-point dtypes of 8 bits or fewer
            finite = False
        if not finite:
            return name
    return None


def to_serialisable(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return `tensors` as safetensors requires them: on the CPU, contiguous, and without shared storage."""
    plain: dict[str, Tensor] = {}
    storages: set[int] = set()
    for name, tensor in tensors.items():
        dense = tensor.detach().to("cpu").contiguous()
        storage = dense.untyped_storage()
        if storage.data_ptr() in storages or storage.nbytes() != dense.nbytes:
            dense = dense.clone()
        plain[name] = dense
        storages.add(dense.untyped_storage().data_ptr())
    return plain
