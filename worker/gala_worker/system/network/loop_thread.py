"""The worker's asyncio event loop, which serves gossip streams and HTTP on a thread separate from the learner's."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Coroutine
from typing import Any


class LoopThread:
    """An event loop that runs in a daemon thread from construction until `stop`.

    grpc.aio needs one event loop per process, so all its users must share one LoopThread.
    """

    def __init__(self, name: str = "gossip-loop") -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule a coroutine on the loop and return immediately. Thread-safe."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def run[T](self, coroutine: Coroutine[Any, Any, T], timeout_seconds: float | None = None) -> T:
        """Run a coroutine on the loop and wait for its result. Must not be called from the loop's thread.

        Raises:
            TimeoutError: the timeout expired, and the coroutine is cancelled. Its own exceptions propagate too.
        """
        future = self.submit(coroutine)
        try:
            return future.result(timeout_seconds)
        except concurrent.futures.TimeoutError:
            future.cancel()
            raise

    def call_soon(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule a call on the loop. Thread-safe; does nothing once the loop is closed."""
        if threading.current_thread() is self._thread:
            self.loop.call_soon(function, *args)
            return
        try:
            self.loop.call_soon_threadsafe(function, *args)
        except RuntimeError:
            if not self.loop.is_closed():
                raise

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on the loop's thread."""
        return threading.current_thread() is self._thread

    def stop(self) -> None:
        """Cancel the remaining tasks, close the loop and end the thread. Idempotent."""
        if self.loop.is_closed():
            return
        self.run(self._cancel_all(), timeout_seconds=5.0)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(5.0)
        if not self._thread.is_alive():
            self.loop.close()

    @staticmethod
    async def _cancel_all() -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()
