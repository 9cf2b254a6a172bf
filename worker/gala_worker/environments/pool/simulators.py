"""Simulators in worker processes, which step together or each as soon as it has its actions.

Gymnasium's AsyncVectorEnv has one environment in each process, and can only wait for all of them.
"""

from __future__ import annotations

import itertools
import logging
import multiprocessing
import pickle
import selectors
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import heap, reduction
from multiprocessing.connection import Connection
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.base import Episode, Flags, Observations, Transition
from gala_worker.environments.creation.registry import (
    CLOSE_SECONDS,
    MODE_KEY,
    TOTAL_CLOSE_SECONDS,
    has_vector_entry,
    prepare_start_method,
)
from gala_worker.environments.pool import worker
from gala_worker.environments.pool.worker import Answer, Command, Description, Layout, StepDetails
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.vector import VectorSimulators

CHECK_SECONDS: Final = 1.0
"""Interval at which the processes are checked for their end and for the timeout."""

Rows = slice | npt.NDArray[np.intp]
"""Some of the B rows, in ascending order."""


@dataclass(eq=False, slots=True)
class _Process:
    """The learner's end of one process."""

    process: Any
    connection: Connection[Any, Any]
    simulators: range
    rows: range = range(0)
    """Those of its simulators. A game has one for each agent."""
    is_stepping: bool = False
    """Whether the answer to a step is outstanding."""
    details: StepDetails | None = None
    waited_seconds: float = 0.0

    @property
    def name(self) -> str:
        first, last = self.simulators[0], self.simulators[-1]
        return f"simulator {first}" if first == last else f"simulators {first} to {last}"


class PooledSimulators:
    """B simulators in worker processes. Implements `Simulators`, whose `step` is `send` and then `receive` of all.

    Every method raises RuntimeError if a process has died or a step has timed out, and otherwise a simulator's error.
    """

    def __init__(
        self,
        environment: Environment,
        *,
        seed: int,
        first_index: int,
        raw: bool = False,
        resets_at_once: bool = False,
        timeout_seconds: float,
    ) -> None:
        """Start the environment's `num_processes`, and spread its `simulators` evenly over them.

        Args:
            seed, first_index, raw, resets_at_once: see `factory.make_simulators`.
            timeout_seconds: the longest time for one step of a process, with its resets.
        """
        self._id, self._timeout_seconds = environment.id, timeout_seconds
        count = environment.num_processes
        if environment.is_async:
            environment = environment.model_copy(update={"kwargs": {**environment.kwargs, MODE_KEY: "sync"}})
        # This also imports the user's module, whose memory the forks then share.
        if has_vector_entry(environment, seed) and environment.processes is None:
            count = 1
        self._processes: list[_Process] = []
        self._selector = selectors.DefaultSelector()
        self._logged: set[str] = set()
        self._settable: set[str] = set()
        self._episodes: list[Episode] = []
        self._layout: Layout | None = None
        self._checked_at = time.monotonic()
        self.uneven_seconds = 0.0
        """The time for which, within `step`, the average process has waited for the slowest."""
        try:
            make = partial(VectorSimulators, environment, raw=raw, resets_at_once=resets_at_once)
            self._start(make, environment.simulators, count, seed, first_index)
            self._describe([self._read(process) for process in self._processes], environment.conventions, raw)
        except BaseException:
            self.close()
            raise
        self._finished: list[_Process] = []
        """The processes whose step has ended and has not been received."""
        self._idle = self._processes
        """The processes that the next `send` steps."""

    def _start(self, make: Callable[..., VectorSimulators], num: int, count: int, seed: int, first_index: int) -> None:
        method = prepare_start_method()
        context: Any = multiprocessing.get_context(method)
        for first, end in itertools.pairwise(num * index // count for index in range(count + 1)):
            ours, theirs = context.Pipe()
            inherited = [ours, *(each.connection for each in self._processes)] if method == "fork" else []
            own = partial(make, end - first, seed=seed + first, first_index=first_index + first)
            child = context.Process(target=worker.serve, args=(theirs, own, inherited), daemon=True)
            child.start()
            theirs.close()
            self._processes.append(_Process(child, ours, range(first, end)))
            self._selector.register(ours, selectors.EVENT_READ, self._processes[-1])

    def _describe(self, descriptions: Sequence[Description], conventions: int, raw: bool) -> None:
        first, num = descriptions[0], 0
        for process, description in zip(self._processes, descriptions, strict=True):
            if description[-3:] != first[-3:]:
                raise SimulatorError(
                    f"spec.environment: in {self._id}, the spaces or action masks of {process.name} differ from those "
                    "of simulator 0; give all simulators the same"
                )
            process.rows, num = range(num, num + description.num_simulators), num + description.num_simulators
        self.num_simulators, self._is_batched = num, first.is_batched
        self.max_episode_steps, self.normalisers = first.max_episode_steps, first.normalisers
        self.environment_action_space = first.environment_action_space
        self.adapter = SpaceAdapter(
            first.environment_observation_space,
            first.environment_action_space,
            conventions=conventions,
            masked=first.has_masks,
            raw=raw,
            environment_id=self._id,
        )
        """An adapter like those of the processes, which convert the observations and actions themselves."""
        self.observation_space: gymnasium.Space[Any] = self.adapter.observation_space
        self.action_space = self.adapter.action_space

    def reset(self, seed: int) -> Observations:
        """Start B new episodes and return their observations `[B, ...]`. Simulator i gets `seed + i`."""
        rows = np.concatenate(self._ask("reset", lambda process: (seed + process.simulators[0],)))
        self._finished, self._idle = [], self._processes
        if self._layout is None:
            layout = self._layout = Layout(rows.shape, rows.dtype)
            memory = heap.Arena(layout.num_bytes)  # in /dev/shm if that has room, and in no process's name
            self._rewards, self._flags, self._observations = layout.view(memory.buffer)
            for process in self._processes:
                self._write(process, worker.encode("share", layout, slice(process.rows.start, process.rows.stop)))
                reduction.send_handle(process.connection, memory.fd, process.process.pid)
                self._read(process)
        return rows

    def step(self, actions: npt.NDArray[Any]) -> Transition:
        """Step all simulators, none of which may be stepping. See `Simulators.step`."""
        self.send(actions)
        return self.receive_all()

    def send(self, actions: npt.NDArray[Any]) -> None:
        """Start a step of the rows that were last received or reset, with one action for each."""
        first = 0
        for process in self._idle:
            own = actions[first : first + len(process.rows)]  # as bytes, since pickling an array takes much longer
            self._write(process, worker.encode("step", own.tobytes(), own.dtype.char, own.shape))
            process.is_stepping, process.waited_seconds = True, 0.0
            first += len(process.rows)
        self._idle = []

    def receive(self, seconds: float) -> tuple[Rows, Transition] | None:
        """Return the rows that have ended their step, and its results. Wait up to `seconds` for one, or return None.

        The results may be overwritten after the next `send`, which must come before the next call.
        """
        self._poll(0.0 if self._finished else seconds)
        return self._take() if self._finished else None

    def receive_all(self) -> Transition:
        """Wait for the step of all simulators, and return its results."""
        while (early := len(self._finished)) < len(self._processes):
            began = time.monotonic()
            self._poll(CHECK_SECONDS)
            self.uneven_seconds += (time.monotonic() - began) * early / len(self._processes)
        return self._take()[1]

    def _poll(self, seconds: float) -> None:
        for key, _ in self._selector.select(seconds):
            self._end_step(key.data)
        if (elapsed := time.monotonic() - self._checked_at) < CHECK_SECONDS:
            return
        self._checked_at += elapsed
        for process in self._processes:
            if not process.process.is_alive():  # a child of the simulator may keep the connection open
                raise self._describe_death(process)
            process.waited_seconds += min(elapsed, 5 * CHECK_SECONDS)  # longer gaps may be a frozen pod
            if process.is_stepping and process.waited_seconds > self._timeout_seconds:
                raise RuntimeError(f"no progress for {process.waited_seconds:.0f} s in a step of {process.name}")

    def _end_step(self, process: _Process) -> None:
        process.details, process.is_stepping = self._read(process), False
        self._finished.append(process)
        if process.details is not None:
            first = process.simulators[0]
            self._episodes += (replace(each, simulator=first + (each.simulator or 0)) for each in process.details[0])

    def _take(self) -> tuple[Rows, Transition]:
        ready = self._idle = sorted(self._finished, key=lambda process: process.rows.start)
        self._finished = []
        is_all = len(ready) == len(self._processes)
        rows = slice(None) if is_all else np.array([row for process in ready for row in process.rows])
        step = Transition(self._observations[rows], self._rewards[rows], *self._flags[:, rows])
        if details := [each.details for each in ready if each.details is not None and each.details.resets_at_once]:
            step.resets_at_once = True
            if any(each.final_observations is not None for each in details):
                step.final_observations = np.concatenate([self._find_final_observations(each) for each in ready])
        return rows, step

    def _find_final_observations(self, process: _Process) -> Observations:
        """Return the observations from which the rows that met a time limit and started anew are bootstrapped."""
        if process.details is not None and process.details.final_observations is not None:
            return process.details.final_observations
        rows = slice(process.rows.start, process.rows.stop)
        found: Observations = self._observations[rows][self._flags[1, rows] & self._flags[3, rows]]
        return found

    def dismiss(self, which: Flags) -> None:
        """Do nothing: only evaluations dismiss simulators."""

    def pop_episodes(self) -> list[Episode]:
        """Return the episodes that ended since the last call."""
        episodes, self._episodes = self._episodes, []
        return episodes

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """See `Simulators.call`. It waits for the steps in progress."""
        return tuple(itertools.chain.from_iterable(self._ask("call", lambda process: (name, args, kwargs))))

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """See `Simulators.get_attr`. It waits for the steps in progress."""
        return self.call(name)

    def set_attr(self, name: str, value: Any) -> None:
        """See `Simulators.set_attr`. It applies from each simulator's next step, and waits only for a new name."""
        num = self._processes[-1].simulators.stop
        is_list = isinstance(value, list | tuple) and not self._is_batched
        if is_list and len(value) != num:
            raise SimulatorError(
                f"set_attr({name!r}): a list or tuple must hold one value for each of the {num} instances of "
                f"{self._id}, got {len(value)}; to give all the same list, pass [value] * {num}"
            )

        def make_arguments(process: _Process) -> tuple[Any, ...]:
            return name, value[process.simulators.start : process.simulators.stop] if is_list else value

        if name not in self._settable:
            self._ask("set_attr", make_arguments)
            self._settable.add(name)
            return
        for process in self._processes:
            self._write(process, worker.encode("set_attr_later", *make_arguments(process)))

    def close(self) -> None:
        """Close the simulators, and kill the processes that do not answer in time. Idempotent."""
        processes, self._processes = self._processes, []
        began = time.monotonic()
        for process in processes:
            with suppress(OSError):
                process.connection.send_bytes(worker.encode("close"))
        for process in processes:
            # One that is still in its step after a short time is killed. The others get time for their `close`.
            with suppress(Exception):  # the error of a step must not hide the one for which the learner ends
                if process.is_stepping and not process.connection.poll(began + CLOSE_SECONDS - time.monotonic()):
                    process.process.kill()
                while time.monotonic() < began + TOTAL_CLOSE_SECONDS:
                    if process.connection.poll(CHECK_SECONDS):
                        self._read_answer(process)  # for its log lines; it raises once the process has ended
                    elif not process.process.is_alive():
                        break
            process.process.kill()
            process.process.join()
            process.process.close()
            process.connection.close()
        self._selector.close()

    def _ask(self, command: Command, make_arguments: Callable[[_Process], tuple[Any, ...]]) -> list[Any]:
        """Send a request to every process, and return the results. After an error, the others are still read."""
        while any(process.is_stepping for process in self._processes):
            self._poll(CHECK_SECONDS)
        for process, request in [(each, worker.encode(command, *make_arguments(each))) for each in self._processes]:
            self._write(process, request)
        answers = [self._read_answer(process) for process in self._processes]
        return [_unpack(answer) for answer in answers]

    def _write(self, process: _Process, request: bytes) -> None:
        try:
            process.connection.send_bytes(request)
        except ConnectionError:
            raise self._describe_death(process) from None

    def _read(self, process: _Process) -> Any:
        return _unpack(self._read_answer(process))

    def _read_answer(self, process: _Process) -> Answer:
        try:
            message = process.connection.recv_bytes()
        except (EOFError, ConnectionError):
            raise self._describe_death(process) from None
        answer: Answer = pickle.loads(message) if message else Answer()  # from this learner's own process
        for line in answer.logs:
            if line.text not in self._logged:  # every process warns of the same things
                self._logged.add(line.text)
                extra = {"notice_kind": line.notice_kind} if line.notice_kind else None
                logging.getLogger(line.logger).log(line.level, "%s", line.text, extra=extra)
        return answer

    def _describe_death(self, process: _Process) -> RuntimeError:
        process.process.join(CHECK_SECONDS)
        return RuntimeError(
            f"a simulator's process died ({process.name}, exit code {process.process.exitcode}); check whether it ran "
            "out of memory"
        )


def _unpack(answer: Answer) -> Any:
    if answer.error is not None:
        raise answer.error
    return answer.result
