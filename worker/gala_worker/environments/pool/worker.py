"""The program of a simulator process, and the messages and memory that it shares with its learner.

The process holds some consecutive simulators as an ordinary `VectorSimulators`. It answers each request with one
message, in order. A step's arrays go into shared memory, and its message is empty unless an episode has ended. After
a failure it closes its simulators and exits, and the learner decides on a new process.
"""

import faulthandler
import logging
import math
import mmap
import os
import pickle
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Final, Literal, NamedTuple, NoReturn

import cloudpickle
import gymnasium
import numpy as np
import threadpoolctl
from gymnasium.envs.registration import EnvSpec

from gala import names
from gala.errors import describe_exception
from gala.formats.notices import Notice
from gala.spec import Environment
from gala_worker.environments.base import Episode, Observations
from gala_worker.environments.creation import connections
from gala_worker.environments.creation.normalisers import Normaliser
from gala_worker.environments.creation.registry import has_vector_entry
from gala_worker.environments.pool.failures import ProcessFailure
from gala_worker.environments.pool.journal import Journal
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.vector import VectorSimulators
from gala_worker.system.identity import reads
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.notices import Channel
from gala_worker.system.processes import descriptors
from gala_worker.system.processes.keeper import STACK_SIGNAL
from gala_worker.system.user_code import fork_safety, packages, user_program

log = logging.getLogger(__name__)

FORWARDED_LOGGER: Final = "gala_worker.environments"
"""Its records are logged by the learner, once for all processes."""

OPENMP_VARIABLE: Final = "OMP_NUM_THREADS"
BLAS_VARIABLES: Final = {"openblas": "OPENBLAS_NUM_THREADS", "mkl": "MKL_NUM_THREADS", "blis": "BLIS_NUM_THREADS"}
"""By threadpoolctl's name of the library. Without its own variable, each follows OpenMP's."""

Command = Literal["create", "share", "journal", "reset", "step", "play", "apply", "call", "set_attr", "close"]
"""`play` is a step whose whole `Transition` is in the answer, and `apply` calls a function with the simulators."""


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

    def make_adapter(self, environment: Environment, *, raw: bool) -> SpaceAdapter:
        """Return an adapter like that of the process, which converts the observations and actions itself."""
        spaces = self.environment_observation_space, self.environment_action_space
        return SpaceAdapter.for_run(environment, *spaces, masked=self.has_masks, raw=raw)


class ResetResult(NamedTuple):
    """The answer to a reset."""

    observations: Observations
    uses_gpu: bool
    """Whether the process is known to compute on a GPU, with torch or JAX."""
    servers: Mapping[str, bool]
    """`connections.list_servers`."""
    modules: set[str]
    """`packages.list_modules`, in a run on several machines."""


class StepDetails(NamedTuple):
    """The results of a step that have no place in the shared memory; see `Transition`."""

    episodes: list[Episode]
    resets_at_once: bool
    final_observations: Observations | None
    last_observations: Mapping[int, Observations] | None
    peaks: Any = None


class LogLine(NamedTuple):
    """A record of `FORWARDED_LOGGER`."""

    logger: str
    level: int
    text: str


class Answer(NamedTuple):
    """A message to the learner."""

    result: Any = None
    error: Exception | None = None
    """That of a `call` or `set_attr`, after which the process goes on."""
    failure: ProcessFailure | None = None
    logs: tuple[LogLine | Notice, ...] = ()
    files: Mapping[str, reads.Read] = {}
    """Any request may be the first to read a file."""


@dataclass(frozen=True, slots=True)
class StepLayout:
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
    dumps = pickle.dumps if command in ("step", "play") else cloudpickle.dumps
    request: bytes = dumps((command, arguments), pickle.HIGHEST_PROTOCOL)
    return request


def create(
    environment: Environment, import_seed: int, *, seed: int, entry: EnvSpec | None = None, **options: Any
) -> VectorSimulators:
    """Create a process's simulators. Whatever its `seed`, the user's module draws the same numbers at its import.

    A process that is no fork needs the `entry` that the learner's process may have registered.
    """
    if entry is not None:
        gymnasium.registry.setdefault(entry.id, entry)
    has_vector_entry(environment, import_seed)
    return VectorSimulators(environment, seed=seed, **options)


def serve(connection: Connection[Any, Any], *, threads: int | None) -> NoReturn:
    """Answer requests with that many compute threads, until the simulators are closed or fail, or the owner is gone."""
    with suppress(OSError, ValueError):  # stderr may be no file
        faulthandler.enable(2)
        faulthandler.register(STACK_SIGNAL, 2)
    _limit_threads(threads)
    user_program.host()
    if reads.ENV_WATCH in os.environ:
        reads.watch()
        reads.take_news()  # a fork has its parent's
    channel = Channel()
    server = _Server(connection, channel)
    with channel, suppress(EOFError, ConnectionError):
        while server.answer(connection.recv_bytes()):
            pass
    server.close()
    exit_now(0)


def _limit_threads(asked: int | None) -> None:
    """Keep the processes from each starting a thread for every core.

    Unless the spec has `asked` for a number, the user's variables hold. A simulator's own later choice always does.
    """
    inherited, threads = os.environ.get(OPENMP_VARIABLE), asked or 1
    is_users = names.ENV_USER_THREADS in os.environ or inherited != os.environ.get(names.ENV_THREADS)
    if inherited and is_users and not asked:
        return
    limited = {library: name for library, name in BLAS_VARIABLES.items() if asked or not os.environ.get(name)}
    if asked or inherited != str(threads):
        threadpoolctl.ThreadpoolController().select(internal_api=[*limited, "flexiblas"]).limit(limits=threads)
    os.environ.update(dict.fromkeys([OPENMP_VARIABLE, *limited.values()], str(threads)))
    if "mkl" not in limited:  # torch follows that variable too
        return
    if (torch := sys.modules.get("torch")) is not None and not fork_safety.has_set_torch_threads():
        torch.set_num_threads(threads)


def _uses_gpu() -> bool:
    torch, jax = sys.modules.get("torch"), sys.modules.get("jax")
    has_tensors = torch is not None and torch.cuda.is_initialized() and torch.cuda.memory_allocated() > 0
    return has_tensors or (jax is not None and jax.default_backend() == "gpu")


class _LogLines(logging.Handler):
    """Keeps the records of `FORWARDED_LOGGER` for the next answer."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[LogLine | Notice] = []
        logger = logging.getLogger(FORWARDED_LOGGER)
        logger.handlers, logger.propagate = [self], False

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(LogLine(record.name, record.levelno, self.format(record)))


class _Server:
    """One process's simulators."""

    def __init__(self, connection: Connection[Any, Any], channel: Channel) -> None:
        self._connection = connection
        self._logs = _LogLines().lines
        channel.connect(self._logs.append)
        self._simulators: VectorSimulators | None = None
        self._journal: Journal
        """The number of modules at the last answer, and the newest one."""
        self._unrelated = connections.list_sockets()
        """The sockets that the fork has inherited, and closed ones without which a reset has succeeded."""

    def answer(self, request: bytes) -> bool:
        """Execute a request and send its answer. Returns whether the process goes on."""
        command = None
        try:
            command, arguments = pickle.loads(request)  # from this process's learner
            answer = Answer(self._execute(command, arguments))
            message = self._encode(answer)
        except (Exception, SystemExit) as error:  # a custom environment can raise anything
            failure = ProcessFailure.from_exception(error)
            if failure.error is None and (self._simulators is not None or failure.kind != "outage"):
                log.exception("a simulator failed")
            is_survived = command in ("call", "set_attr") and failure.kind != "outage"
            error_as_text = failure.error or RuntimeError(describe_exception(error))
            answer = Answer(error=error_as_text) if is_survived else Answer(failure=failure)
            message = self._encode(answer)
        self._logs.clear()
        self._connection.send_bytes(message)
        return answer.failure is None and command != "close"

    def close(self) -> None:
        simulators, self._simulators = self._simulators, None
        if simulators is not None:
            simulators.close()

    def _encode(self, answer: Answer) -> bytes:
        is_empty = answer.result is None and answer.error is None and answer.failure is None and not self._logs
        files = reads.take_news()
        if is_empty and not files:
            return b""
        return bytes(cloudpickle.dumps(answer._replace(logs=tuple(self._logs), files=files)))

    def _execute(self, command: Command, arguments: Any) -> Any:
        if command == "create":
            made = self._simulators = arguments[0]()
            spaces = made.adapter.environment_observation_space, made.adapter.environment_action_space
            facts = made.num_simulators, made.num_agents, made.is_batched, made.max_episode_steps, made.normalisers
            return Description(*facts, *spaces, made.adapter.masked)
        simulators = self._simulators
        assert simulators is not None
        match command:
            case "step":
                number, content, dtype, shape = arguments
                self._journal.begin(number)
                return self._step(simulators, np.ndarray(shape, dtype, bytearray(content)))
            case "play":
                return simulators.step(*arguments), simulators.pop_episodes()
            case "reset":
                observations = simulators.reset(*arguments)
                self._unrelated |= connections.list_closed()
                modules = packages.list_modules() if names.ENV_HOST_RANKS in os.environ else set()
                return ResetResult(observations, _uses_gpu(), connections.list_servers(), modules)
            case "apply":
                return arguments[0](simulators, *arguments[1:])
            case "call":
                name, positional, keywords = arguments
                with connections.blame_broken(self._unrelated):
                    return simulators.call(name, *positional, **keywords)
            case "share":
                self._share(*arguments)
            case "journal":
                self._journal = Journal(descriptors.receive(self._connection))
                simulators.keep_journal(self._journal.add)
            case "set_attr":
                with connections.blame_broken(self._unrelated):
                    simulators.set_attr(*arguments)
            case "close":
                self.close()
        return None

    def _share(self, layout: StepLayout, rows: slice) -> None:
        descriptor = descriptors.receive(self._connection)
        rewards, flags, observations = layout.view(mmap.mmap(descriptor, layout.num_bytes))
        os.close(descriptor)
        self._rewards, self._flags, self._observations = rewards[rows], flags[:, rows], observations[rows]

    def _step(self, simulators: VectorSimulators, actions: Any) -> StepDetails | None:
        step = simulators.step(actions)
        self._rewards[:], self._observations[:] = step.rewards, step.observations
        self._flags[:] = step.terminated, step.truncated, step.valid, step.starts
        episodes = simulators.pop_episodes()
        details = StepDetails(
            episodes, step.resets_at_once, step.final_observations, step.last_observations, step.peaks
        )
        return details if episodes or step.last_observations or step.peaks is not None else None
