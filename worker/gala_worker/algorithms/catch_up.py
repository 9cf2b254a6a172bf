"""The fetch of a neighbour's optimiser state and reward scale, after its parameters have replaced the learner's."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from gala_worker.algorithms.base import Setup
from gala_worker.gossip.history import History

log = logging.getLogger(__name__)

MIN_TRAINED_SHARE: Final = 0.5
"""The optimiser state and reward scale of parameters with a smaller share of the new ones' steps could ruin those."""
CANCEL_SECONDS: Final = 5.0


class CatchUp:
    """One fetch, on a thread of its own, so that the learner trains and gossips on. Owned by the learner thread."""

    def __init__(self, setup: Setup, history: History, own_steps: int) -> None:
        """The vector and its `history` have just replaced ones of `own_steps` steps."""
        self._setup, self._history, self._vector = setup, history, setup.flat.vector.detach()
        self.is_untrained = own_steps < MIN_TRAINED_SHARE * history.total
        """Whether the learner's own state is unfit for the parameters. Its updates are then undone."""
        self._kept, self._kept_steps = self._vector.clone(), dict(history.steps)
        self._state: bytes | None = None
        self._ended, self._cancelled = threading.Event(), threading.Event()

    def start(self, fetch: Callable[[Callable[[], bool]], bytes | None]) -> None:
        """Start the thread. `fetch` gets a function that says whether to give up."""
        threading.Thread(target=self.run, args=(fetch,), name="catch-up", daemon=True).start()

    def run(self, fetch: Callable[[Callable[[], bool]], bytes | None]) -> None:
        """Fetch the state on the calling thread."""
        try:
            self._state = fetch(self._cancelled.is_set)
        finally:
            self._ended.set()

    def cancel(self) -> None:
        """End the fetch, which takes a fraction of a second."""
        self._cancelled.set()
        self._ended.wait(CANCEL_SECONDS)

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Enclose an exchange. An untrained learner first returns to the result of the last one."""
        if self.is_untrained:
            self._vector.copy_(self._kept)
            self._history.replace(self._kept_steps)
        yield
        self._kept.copy_(self._vector)
        self._kept_steps = dict(self._history.steps)

    def finish(self) -> bool:
        """Return whether the fetch has ended, and if so take its state. Call it right after an exchange."""
        if not self._ended.is_set():
            return False
        if self._state:
            self._setup.take_state(self._state)
            self._vector.copy_(self._kept)  # a custom trainer's state may include parameters, which are older by now
        else:
            log.info("the neighbour did not send its state; continuing with its parameters only")
        return True
