"""Console output: event lines, and progress as a live table or as plain lines."""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import IO, Any, Final

from rich.console import Console, RenderableType
from rich.live import Live
from rich.padding import Padding

from gala.display.chart import render_curve
from gala.display.table import RunSnapshot, build_live_view, format_progress_line

LINES_AROUND_ROWS: Final = 8
"""Lines for the title, borders, headings, progress bar and hint. Rich crops the bottom of a view that is too tall."""
NOTEBOOK_ROWS: Final = 16


def create_console() -> Console:
    """Return a console on stdout that ignores write errors, so that training survives a closed terminal."""
    return Console(file=BestEffortFile(sys.stdout))  # type: ignore[arg-type]


def print_line(console: Console, line: str) -> None:
    """Print a line verbatim, without markup or wrapping."""
    if not console.is_jupyter:
        console.print(line, markup=False, highlight=False, soft_wrap=True)
    elif not console.quiet:  # rich would make each line a separate HTML output
        print(line, file=console.file, flush=True)


class BestEffortFile:
    """A text file wrapper that drops output it cannot write, for example to a closed terminal or a broken pipe."""

    def __init__(self, file: IO[str]) -> None:
        self._file = file

    def write(self, text: str) -> int:
        """Write `text`, reporting it as written even if it was dropped."""
        try:
            return self._file.write(text)
        except OSError:
            self._drop()
            return len(text)

    def flush(self) -> None:
        """Flush the buffer, or drop it if that fails."""
        try:
            self._file.flush()
        except OSError:
            self._drop()

    def _drop(self) -> None:
        """Flush the buffer to /dev/null, or the interpreter would retry the write at exit.

        The descriptor is then restored, because a full disk may have room for the next line.
        """
        descriptor = self._file.fileno()
        kept, nothing = os.dup(descriptor), os.open(os.devnull, os.O_WRONLY)
        os.dup2(nothing, descriptor)
        self._file.flush()
        os.dup2(kept, descriptor)
        os.close(kept)
        os.close(nothing)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


class _NotebookView:
    """One output of a notebook cell that is updated in place. Unlike rich's `Live`, it needs no ipywidgets."""

    def __init__(self) -> None:
        self._handle: Any = None
        self._returns: dict[int, float] = {}
        self._total_steps = 0

    def add_point(self, snapshot: RunSnapshot) -> None:
        """Extend the curve under the view. Points beyond a run that has gone back are dropped."""
        self._total_steps = snapshot.total_steps
        while self._returns and next(reversed(self._returns)) > snapshot.global_steps:
            self._returns.popitem()
        if snapshot.mean_return is not None:
            self._returns[snapshot.global_steps] = snapshot.mean_return

    def update(self, view: RenderableType) -> None:
        shown = Padding(view, 0)._repr_mimebundle_((), ())  # unlike a Group, it has an HTML representation
        shown["text/html"] += render_curve(list(self._returns.items()), (), self._total_steps)
        if self._handle is None:
            self._handle = importlib.import_module("IPython.display").display(shown, raw=True, display_id=True)
        else:
            self._handle.update(shown, raw=True)


class Display:
    """Shows progress as a table that is redrawn in place, or as timestamped lines if the output cannot redraw.

    Args:
        line_seconds: the interval between plain progress lines.
        live: whether to draw the table in a notebook, or on a terminal that supports it.
    """

    def __init__(self, console: Console, *, line_seconds: float = 10.0, live: bool = True) -> None:
        self._console = console
        # Rich's refresh thread is off: the caller redraws when there is new data, which leaves the cores to workers.
        redraws = live and console.is_terminal and not console.is_dumb_terminal
        self._live = Live(console=console, auto_refresh=False, transient=False) if redraws else None
        self._notebook = _NotebookView() if live and console.is_jupyter and not console.quiet else None
        self._line_seconds = line_seconds
        self._last_line = float("-inf")

    def __enter__(self) -> Display:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Leave the last table on screen and release the terminal. `Display.log` still works afterwards."""
        if self._live is not None:
            self._live.stop()
            self._live = None

    def log(self, line: str) -> None:
        """Print a timestamped line about an event."""
        stamp = time.strftime("%H:%M:%S")
        print_line(self._console, f"{stamp} {line}")

    def show(self, snapshot: RunSnapshot, *, now: float) -> None:
        """Show a run's state. After the last step, plain lines are printed only for a long evaluation."""
        if self._notebook is not None:
            self._notebook.add_point(snapshot)
        is_over = snapshot.global_steps >= snapshot.total_steps and not snapshot.evaluation
        self.draw(
            partial(build_live_view, snapshot), None if is_over else partial(format_progress_line, snapshot), now=now
        )

    def draw(self, view: Callable[[int], RenderableType], line: Callable[[], str] | None, *, now: float) -> None:
        """Redraw `view(max_rows)`, or without a live table print `line()`, if given, at most every `line_seconds`."""
        if self._live is not None:
            self._live.update(view(max(4, self._console.height - LINES_AROUND_ROWS)), refresh=True)
        elif self._notebook is not None:
            self._notebook.update(view(NOTEBOOK_ROWS))
        elif line is not None and now - self._last_line >= self._line_seconds:
            self._last_line = now
            self.log(line())
