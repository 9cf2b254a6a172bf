"""The program of a simulator process, and the messages and memory that it shares with its learner.

The process holds some consecutive simulators as an ordinary `VectorSimulators`. It answers each request with one
message, in order. A step's arrays go into shared memory, and its message is empty unless an episode has ended.
"""

from __future__ import annotations

import logging
import math
import mmap
import multiprocessing
import os
import pickle
import signal
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import reduction
from multiprocessing.connection import Connection
from typing import Any, Final, Literal, NamedTuple

import cloudpickle
import gymnasium
import numpy as np

from gala.errors import GalaError, describe_exception
from gala.processes.guard import exit_with_parent
from gala_worker.environments.base import Episode, Observations
from gala_worker.environments.creation.normalisers import Normaliser
from gala_worker.environments.vector import VectorSimulators
from gala_worker.system import user_program
from gala_worker.system.slow_imports import exit_now

log = logging.getLogger(__name__)

FORWARDED_LOGGER: Final = "gala_worker.environments"
"""Its records are logged by the learner, which turns the warnings into notices."""

Command = Literal["step", "share", "reset", "call", "set_attr", "set_attr_later", "close"]
"""`set_attr_later` has no answer unless it fails."""


class Description(NamedTuple):
    """The first answer of a process: the attributes of its simulators."""

    num_simulators: int
    num_agents: int
    is_batched: bool
    max_episode_steps: int | None
    normalisers: tuple[Normaliser, ...]
    environment_observation_space: gymnasium.Space[Any]
    environment_action_space: gymnasium.Space[Any]
    has_masks: bool


class StepDetails(NamedTuple):
    """The results of a step that have no place in the shared memory; see `Transition`."""

    episodes: list[Episode]
    resets_at_once: bool
    final_observations: Observations | None


class LogLine(NamedTuple):
    """A record of `FORWARDED_LOGGER`."""

    logger: str
    level: int
    text: str
    notice_kind: str | None


class Answer(NamedTuple):
    """A message to the learner."""

    result: Any = None
    error: Exception | None = None
    logs: tuple[LogLine, ...] = ()


@dataclass(frozen=True, slots=True)
class Layout:
    """The arrays of one step of all B simulators, in one block of memory."""

    shape: tuple[int, ...]
    """[B, ...], that of the observations."""
    dtype: np.dtype[Any]

    @property
    def num_bytes(self) -> int:
        """The size of the block."""
        return 8 * self.shape[0] + math.prod(self.shape) * self.dtype.itemsize

    def view(self, memory: mmap.mmap) -> tuple[Any, Any, Any]:
        """Return the rewards [B], the flags terminated, truncated, valid and starts [4, B], and the observations."""
        num = self.shape[0]
        rewards, flags = np.ndarray(num, np.float32, memory), np.ndarray((4, num), np.bool_, memory, 4 * num)
        return rewards, flags, np.ndarray(self.shape, self.dtype, memory, 8 * num)


def encode(command: Command, *arguments: Any) -> bytes:
    """Return a request. A callback's arguments may be local functions or classes, which pickle refuses."""
    dumps = pickle.dumps if command == "step" else cloudpickle.dumps
    request: bytes = dumps((command, arguments), pickle.HIGHEST_PROTOCOL)
    return request


def serve(
    connection: Connection[Any, Any], make: Callable[[], VectorSimulators], inherited: Iterable[Connection[Any, Any]]
) -> None:
    """Create the simulators and answer requests, until the learner closes them or is gone.

    Args:
        inherited: the learner's ends of the connections, which a fork has too. They would hide the learner's exit.
    """
    for other in inherited:
        other.close()
    exit_with_parent(os.getppid())
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, lambda number, frame: None)  # the learner closes its simulators after its checkpoint
    multiprocessing.current_process().daemon = False  # so that a simulator may start processes
    user_program.host()
    server = _Server(connection)
    with suppress(EOFError, ConnectionError):
        server.answer(server.create, make)
        while server.simulators is not None:
            server.answer(server.execute, connection.recv_bytes())
    server.close()
    exit_now(0)


class _LogLines(logging.Handler):
    """Keeps the records of `FORWARDED_LOGGER` for the next answer."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[LogLine] = []
        logger = logging.getLogger(FORWARDED_LOGGER)
        logger.handlers, logger.propagate = [self], False

    def emit(self, record: logging.LogRecord) -> None:
        kind = getattr(record, "notice_kind", None)
        self.lines.append(LogLine(record.name, record.levelno, self.format(record), kind))


class _Server:
    """One process's simulators."""

    def __init__(self, connection: Connection[Any, Any]) -> None:
        self._connection = connection
        self._logs = _LogLines().lines
        self.simulators: VectorSimulators | None = None

    def create(self, make: Callable[[], VectorSimulators]) -> Answer:
        made = self.simulators = make()
        adapter = made.adapter
        spaces = adapter.environment_observation_space, adapter.environment_action_space
        facts = made.num_simulators, made.num_agents, made.is_batched, made.max_episode_steps, made.normalisers
        return Answer(Description(*facts, *spaces, adapter.masked))

    def execute(self, request: bytes) -> Answer | None:
        """Execute a request, and return its answer if it has one."""
        assert self.simulators is not None
        command, arguments = pickle.loads(request)  # from this process's learner
        match command:
            case "step":
                content, dtype, shape = arguments
                return self._step(self.simulators, np.ndarray(shape, dtype, bytearray(content)))
            case "share":
                self._share(*arguments)
            case "reset":
                return Answer(self.simulators.reset(*arguments))
            case "call":
                name, positional, keywords = arguments
                return Answer(self.simulators.call(name, *positional, **keywords))
            case "set_attr" | "set_attr_later":
                self.simulators.set_attr(*arguments)
            case "close":
                self.close()
        return None if command == "set_attr_later" else Answer()

    def answer(self, function: Callable[[Any], Answer | None], argument: Any) -> None:
        """Send the function's result, or its error as text: a custom exception may not be picklable."""
        try:
            if (answer := function(argument)) is None:
                return
            is_empty = answer.result is None and not self._logs
            message = b"" if is_empty else cloudpickle.dumps(answer._replace(logs=tuple(self._logs)))
        except GalaError as error:
            message = cloudpickle.dumps(Answer(error=error, logs=tuple(self._logs)))
        except (Exception, SystemExit) as error:  # a custom environment can raise anything
            log.exception("a simulator failed")
            message = cloudpickle.dumps(Answer(error=RuntimeError(describe_exception(error)), logs=tuple(self._logs)))
        self._logs.clear()
        self._connection.send_bytes(message)

    def close(self) -> None:
        simulators, self.simulators = self.simulators, None
        if simulators is not None:
            simulators.close()

    def _share(self, layout: Layout, rows: slice) -> None:
        descriptor = reduction.recv_handle(self._connection)
        rewards, flags, observations = layout.view(mmap.mmap(descriptor, layout.num_bytes))
        os.close(descriptor)
        self._rewards, self._flags, self._observations = rewards[rows], flags[:, rows], observations[rows]

    def _step(self, simulators: VectorSimulators, actions: Any) -> Answer:
        step = simulators.step(actions)
        self._rewards[:], self._observations[:] = step.rewards, step.observations
        self._flags[:] = step.terminated, step.truncated, step.valid, step.starts
        if not (episodes := simulators.pop_episodes()):
            return Answer()
        return Answer(StepDetails(episodes, step.resets_at_once, step.final_observations))
