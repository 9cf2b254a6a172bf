"""One simulator process as its owner sees it: a queue of requests, and a new process after a failure.

    stopped -> running -> ending -> resting -> running ...

A request is written only after the last one's answer has been read. The process is then reading, so no size of a value
can block both ends of the pipe.
"""

from __future__ import annotations

import logging
import pickle
import selectors
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, Final, Literal, NamedTuple, Protocol

import numpy as np

from gala.errors import SimulatorError
from gala.formats.simulator_restarts import REMEDY
from gala.support.plural import format_plural
from gala_worker.environments.creation import connections, readiness
from gala_worker.environments.creation.registry import CLOSE_SECONDS, TOTAL_CLOSE_SECONDS
from gala_worker.environments.pool.failures import ProcessFailure, RestartBudget
from gala_worker.environments.pool.worker import Answer, Command, Description, LogLine, ResetResult, encode
from gala_worker.environments.vector import VectorSimulators
from gala_worker.system import notices
from gala_worker.system.identity import reads
from gala_worker.system.processes import descriptors
from gala_worker.system.processes.keeper import Keeper
from gala_worker.system.user_code import packages

log = logging.getLogger(__name__)

LATE_SECONDS: Final = 3.0
"""Time after which a start that has failed is reported as a wait."""
SLOW_SECONDS: Final = 60.0
"""Time after which a start that is slow, but has not failed, is reported as a wait."""
UNKILLABLE_SECONDS: Final = 60.0
TRANSFER_SECONDS: Final = 60
"""Timeout for a message that has begun, in case its process is frozen."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Limits:
    """The values of `spec.supervision`."""

    step_seconds: float
    start_seconds: float
    max_restarts: int
    """With 0, a failure is raised, and the next request starts a new process."""
    penalty: float | None = None
    waits: bool = True
    """Whether an outage during a start is waited out. Otherwise it is raised, as an error that `is_outage`."""


Maker = Callable[..., VectorSimulators]
"""Creates the simulators of a process from the keyword `seed`."""


class EncodedRequest(NamedTuple):
    """An encoded request."""

    command: Command
    content: bytes
    key: str = ""
    """The name of the attribute or method that it sets or calls."""
    descriptor: int | None = None
    """A file that the process gets with it."""
    on_result: Callable[[Any], None] | None = None
    """For a caller that waits for several processes, one of which may restart after its answer."""
    text: str = ""
    """A callback's call, as the log shows it."""
    fallback: EncodedRequest | None = None
    """Sent next if this one raises."""


def _append_setting(setup: dict[Hashable, EncodedRequest], key: Hashable, request: EncodedRequest) -> None:
    """Append a request, and drop the one that had its key. A `set_attr` stays while a later call may have read it."""
    if request.command != "set_attr":
        setup.pop(key, None)
    kept: dict[Hashable, EncodedRequest] = {}
    overwritten: set[str] = set()
    for own_key, each in reversed([*setup.items(), (key, request)]):
        if each.command != "set_attr":
            overwritten.clear()
        elif each.key in overwritten:
            continue
        else:
            overwritten.add(each.key)
        kept |= {object(): each._replace(fallback=request)} if own_key in kept else {own_key: each}
    setup.clear()
    setup.update(reversed(kept.items()))


class Owner(Protocol):
    """The interface of `Supervisor` that a `SimulatorProcess` uses."""

    limits: Limits
    selector: selectors.BaseSelector

    def log(self, line: LogLine) -> None:
        """Log a line of the process."""

    def report_restart(self, process: SimulatorProcess, failure: ProcessFailure) -> None:
        """Report that the process is going to be restarted."""


class SimulatorProcess:
    """Some consecutive simulators in a worker process, which starts with the first request.

    The owner calls its selector's handlers, and `check`. They raise the error for which the process is given up:
    SimulatorError for a fault that GALA has diagnosed, TimeoutError, or RuntimeError.
    """

    def __init__(self, owner: Owner, keeper: Keeper, simulators: range, make: Maker, seed: int) -> None:
        self._owner, self.keeper, self.simulators = owner, keeper, simulators
        self.budget = RestartBudget(owner.limits.max_restarts)
        self._state: Literal["stopped", "running", "ending", "resting"] = "stopped"
        self._connection: Connection[Any, Any] | None = None
        self._queue: deque[EncodedRequest] = deque()
        """The unanswered requests. While the process is running, the first has been sent."""
        self._setup: tuple[dict[Hashable, EncodedRequest], ...] = {}, {}
        """The requests that give a new process the state of the last: those before its first reset, and after it."""
        self.make, self.first_seed = make, seed
        self.description: Description
        self.first: ResetResult | None = None
        """The result of its last reset."""
        self.result: Any = None
        """The result of the last request."""
        self.error: Exception | None = None
        """The error of a `call` or `set_attr`, which the simulators have survived. The owner clears it."""
        self.is_lost = False
        """Whether a failure has cut off its episodes. The owner clears it once the process `is_ready`."""
        self.on_step: Callable[[], None] = lambda: None
        """Called after the answer to a step, and after the reset that follows a failure."""
        self.on_loss: Callable[[bool], bool] = lambda is_in_step: False
        """Called when it becomes lost. Returns whether the failure counts as the end of an episode."""
        self._seed = self._failures = self._attempts = 0
        self._ends_episode = False
        self._failure: ProcessFailure | None = None
        self._since, self._waited = 0.0, 0.0
        """The beginning of the request or the state, and the time since then without that of a frozen pod."""
        self._starting_seconds: float | None = None
        """The time since the start began, over all its attempts; None once the simulators have been reset."""
        self._due = 0.0

    @property
    def name(self) -> str:
        """Its simulators, for messages."""
        first, last = self.simulators[0], self.simulators[-1]
        return f"simulator {first}" if first == last else f"simulators {first} to {last}"

    @property
    def is_idle(self) -> bool:
        """Whether all requests have been answered."""
        return not self._queue

    @property
    def is_ready(self) -> bool:
        """Whether it is running, and its simulators have been reset."""
        return self._state == "running" and self._starting_seconds is None

    def describe_wait(self) -> str:
        """Return a message if it is late to start; else ""."""
        if (self._starting_seconds or 0.0) < (LATE_SECONDS if self._failure else SLOW_SECONDS) or self.is_idle:
            return ""
        return readiness.describe_wait(self.name, self._owner.limits.start_seconds, self._describe_obstacle())

    def start(self) -> None:
        """Start the process unless it has been started."""
        if self._state == "stopped":
            self._starting_seconds, self._attempts, self._failure = 0.0, 0, None
            self._queue.append(self._request_creation())
            self._launch()

    def submit(self, request: EncodedRequest) -> None:
        """Queue a request. A `set_attr` replaces one of the same name that is still waiting."""
        self.start()
        if request.command == "set_attr" and request.on_result is None:
            for index in reversed(range(1, len(self._queue))):
                if self._queue[index].command != "set_attr":  # what lies between may depend on the earlier value
                    break
                if self._queue[index].key == request.key:
                    del self._queue[index]
                    break
        self._queue.append(request)
        if len(self._queue) == 1:  # so it is running: a restart begins with other requests
            self._write()

    def reset(self, seed: int) -> None:
        """Queue a reset, whose result will be `first`."""
        self._seed = seed
        self.submit(EncodedRequest("reset", encode("reset", seed)))

    def skip_seeds(self, count: int) -> None:
        """Give later processes the seeds that they would have after `count` further failures."""
        self._failures += count

    def remember(self, request: EncodedRequest, key: Hashable, *, after_reset: bool) -> None:
        """Repeat a request in every later process, after the others and in place of an earlier one with its key.

        The first reset may depend on a setting that preceded it, so the new value precedes it too, unless it would
        overtake another request. Then the old value stays there, with the new one as a fallback: its file may be gone.
        """
        before, after = self._setup
        setup = after if after or (after_reset and key not in before) else before
        _append_setting(setup, key, request)
        if setup is after and key in before:
            before[key] = before[key]._replace(fallback=request)

    def list_repeated(self) -> list[str]:
        """Return the callbacks' calls that a new process gets, in order."""
        return [request.text for setup in self._setup for request in setup.values() if request.text]

    def check(self, now: float, elapsed: float) -> None:
        """Enforce the timeouts, and end a back-off. `elapsed` is the time to count since the last call."""
        limits = self._owner.limits
        self._waited = min(self._waited + elapsed, now - self._since)
        if self._starting_seconds is not None and self._queue:
            self._starting_seconds += elapsed
        if self._state == "ending":
            if self._waited > UNKILLABLE_SECONDS:
                raise RuntimeError(f"the process of {self.name} cannot be killed; check the machine's GPU and disks")
            if self._waited > CLOSE_SECONDS:
                self.keeper.kill_child()
        elif self._state == "resting":
            if now >= self._due:
                self._launch()
        elif self._queue and self._starting_seconds is not None:
            if self._starting_seconds > limits.start_seconds:
                self._end(ProcessFailure("timeout", ""), kills=True)
        elif self._queue and self._waited > limits.step_seconds:
            cause = f"has not responded within {limits.step_seconds:g} s (spec.supervision.stepTimeoutSeconds)"
            self._end(ProcessFailure("timeout", cause), kills=True)

    def begin_stop(self) -> None:
        """Ask the process to close its simulators. `finish_stop` must follow."""
        if self._connection is not None:
            with suppress(OSError):
                self._connection.send_bytes(encode("close"))

    def finish_stop(self, began: float) -> None:
        """Wait for the process to end. One that is still busy a short time after `began` is killed."""
        if (connection := self._connection) is not None:
            with suppress(EOFError, OSError):
                while connection.poll(
                    began + (CLOSE_SECONDS if self._queue else TOTAL_CLOSE_SECONDS) - time.monotonic()
                ):
                    self._queue.clear()
                    self._read()  # for its log lines; it raises once the process has ended
                self.keeper.kill_child()
            self._end(None, is_planned=True)
        if self._state == "ending":
            self._owner.selector.unregister(self.keeper.connection)
            with suppress(EOFError, OSError):
                if not self.keeper.connection.poll(max(1.0, began + CLOSE_SECONDS - time.monotonic())):
                    self.keeper.kill_child()
                if self.keeper.connection.poll(CLOSE_SECONDS):
                    self.keeper.connection.recv()
        self._state = "stopped"
        self._queue.clear()

    def _launch(self) -> None:
        self._state, self._connection = "running", self.keeper.start_child()
        with descriptors.open_socket(self._connection) as end:
            for option in (socket.SO_SNDTIMEO, socket.SO_RCVTIMEO):
                end.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", TRANSFER_SECONDS, 0))
        self._owner.selector.register(self._connection, selectors.EVENT_READ, self._on_answer)
        self._write()

    def _write(self) -> None:
        assert self._connection is not None
        request, self._since, self._waited = self._queue[0], time.monotonic(), 0.0
        try:
            self._connection.send_bytes(request.content)
            if request.descriptor is not None:
                descriptors.send(self._connection, request.descriptor)
        except OSError:
            self._end(None)

    def _read(self) -> Answer:
        assert self._connection is not None
        message = self._connection.recv_bytes()
        answer: Answer = pickle.loads(message) if message else Answer()  # from this learner's own process
        reads.merge(answer.files)
        for line in answer.logs:
            if isinstance(line, LogLine):
                self._owner.log(line)
            else:
                notices.publish(line)
        return answer

    def _on_answer(self) -> None:
        try:
            answer = self._read()
        except EOFError, OSError:
            self._end(None)
            return
        if answer.failure is not None:
            self._end(answer.failure)
            return
        request, self.result = self._queue.popleft(), answer.result
        command = request.command
        if answer.error is not None and request.fallback is not None:
            log.info("%s gets the latest value in place of an earlier one, which raised %s", self.name, answer.error)
            self._queue.appendleft(request.fallback)
        else:
            self.error = self.error or answer.error
        if request.on_result is not None and answer.error is None:
            request.on_result(answer.result)
        if command == "step":
            self.budget.add_step(ends_episode=answer.result is not None)
        elif command == "create":
            self.description = answer.result
        elif command == "reset":
            self.first, self._starting_seconds, self._failure = answer.result, None, None
            connections.add_servers(answer.result.servers)
            packages.add_modules(answer.result.modules)
        try:
            if command == "step" or (command == "reset" and self.is_lost):
                self.on_step()
        finally:
            if self._queue:
                self._write()

    def _end(self, failure: ProcessFailure | None, *, kills: bool = False, is_planned: bool = False) -> None:
        """Give the process up, and await its exit. Without a `failure`, its exit code is the cause."""
        assert self._connection is not None
        self._owner.selector.unregister(self._connection)
        self._owner.selector.register(self.keeper.connection, selectors.EVENT_READ, lambda: self._on_exit(failure))
        self._connection.close()
        self._state, self._connection, self._since, self._waited = "ending", None, time.monotonic(), 0.0
        if kills:
            self.keeper.kill_child()
        if is_planned:
            return
        is_new = self.first is not None and not self.is_lost
        self._ends_episode = is_new and self.on_loss(bool(self._queue) and self._queue[0].command == "step")
        self.is_lost = self.first is not None
        # A start that is only late keeps its seeds, so that timing does not change the episodes.
        self._failures += self.is_lost or failure is None or failure.kind != "outage"
        self._queue = self._plan_restart()

    def _plan_restart(self) -> deque[EncodedRequest]:
        """Return the requests for the next process: the setup, a reset, and those that a caller waits for."""
        before, after = self._setup
        requests = [self._request_creation(), *before.values()]
        if after:  # the last reset then starts episodes with these settings
            requests += [
                EncodedRequest("apply", encode("apply", VectorSimulators.reset, self._derive_seed(1))),
                *after.values(),
            ]
        if self.first is not None or any(each.command == "reset" for each in self._queue):
            # The creation may include a reset, which this one takes over if no setting lies between them.
            has_settings = any(each.key for each in requests)
            seed = self._derive_seed(2 if has_settings else 0) if self._failures else self._seed
            requests.append(EncodedRequest("reset", encode("reset", seed)))
        return deque([*requests, *(each for each in self._queue if each.on_result is not None)])

    def _request_creation(self) -> EncodedRequest:
        seed = self._derive_seed(0) if self._failures else self.first_seed
        return EncodedRequest("create", encode("create", partial(self.make, seed=seed)))

    def _derive_seed(self, use: int) -> int:
        """Return a seed for the present process. An earlier one would repeat its episodes, and perhaps its fault."""
        key = self.simulators[0], self._failures, use
        return int(np.random.SeedSequence((self.first_seed, self._seed), spawn_key=key).generate_state(1)[0] >> 2)

    def _on_exit(self, failure: ProcessFailure | None) -> None:
        self._owner.selector.unregister(self.keeper.connection)
        self._state = "stopped"
        try:
            code = self.keeper.connection.recv()
            delay = self._choose_delay(failure or ProcessFailure.from_exit(code))
        except BaseException as error:
            self._queue.clear()
            if isinstance(error, EOFError | ConnectionError):
                raise RuntimeError(
                    f"the parent process of {self.name} has ended; check the memory and the log"
                ) from None
            raise
        self._state, self._due = "resting", time.monotonic() + delay
        if not delay:
            self._launch()

    def _choose_delay(self, failure: ProcessFailure) -> float:
        """Return the seconds until the next process starts, or raise the error for which there is none."""
        limits, has_started = self._owner.limits, self.first is not None
        if self._starting_seconds is not None:
            self._failure = self._failure if failure.kind == "timeout" else failure
            if self._starting_seconds > limits.start_seconds:
                message = readiness.describe_expiry(self.name, limits.start_seconds, self._describe_obstacle())
                raise SimulatorError(message) if self._failure and not has_started else TimeoutError(message)
            if failure.kind == "outage" and not limits.waits:
                raise failure.error or self._describe_end(failure) from ConnectionError(failure.cause)
            # A simulator that has worked is waited for whatever its error: many clients have their own for an outage.
            if failure.kind == "outage" or (has_started and limits.max_restarts):
                self._attempts += 1
                return readiness.choose_delay(self._attempts)
        if failure.error is not None:
            raise failure.error
        if (delay := self.budget.add_failure(failure.kind, ends_episode=self._ends_episode)) is None:
            raise self._describe_end(failure)
        self._owner.report_restart(self, failure)
        self._starting_seconds, self._attempts, self._failure = 0.0, 0, None
        return delay

    def _describe_obstacle(self) -> str:
        return "" if self._failure is None else f"it {self._failure.cause}"

    def _describe_end(self, failure: ProcessFailure) -> Exception:
        message = f"{self.name} {failure.cause}"
        if owed := self.budget.owed:
            restarts = format_plural(owed, "restart")
            message += f", after {restarts} without enough progress between them (spec.supervision.maxRestarts)"
            if self._owner.limits.penalty is None:
                message += f"; if the policy's actions are at fault, {REMEDY}"
        return TimeoutError(message) if failure.kind == "timeout" else RuntimeError(message)
