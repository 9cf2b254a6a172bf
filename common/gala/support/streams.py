"""Handling of a command's standard streams when they are closed, full, or cannot encode a character."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import sys
from collections.abc import Iterator


def prepare() -> None:
    """Reopen closed streams on the null device, and make stdout write unencodable characters as question marks."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # after `>&-`, the next file opened would get this descriptor
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115, PTH123 - open for the process lifetime
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")


@contextlib.contextmanager
def report_write_errors() -> Iterator[None]:
    """Turn a failed write to stdout (disk full, quota, I/O error) into a one-line error and exit code 1."""
    try:
        try:
            yield
        finally:
            sys.stdout.flush()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EIO) or error.filename is not None:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # its buffer is flushed again at exit
        sys.stderr.write(f"error: the output cannot be written: {error.strerror}\n")
        sys.exit(1)
