"""Questions to a newly built copy of a run's policy, as `gala.load` or another learner would have it.

A custom network is built in a new interpreter. A second copy in the learner's process would share its module's
variables, which hides what differs between processes and can disturb the network that is being trained.
"""

from __future__ import annotations

import logging
import os
import pickle
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

import gymnasium
import torch
from torch import Tensor

from gala.errors import describe_exception
from gala.spec import RunSpec
from gala_worker.model import ActorCritic, make_policy
from gala_worker.model.flat import FlatState
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.user_code import user_program

log = logging.getLogger(__name__)

TIMEOUT_SECONDS: Final = 300
"""Time for the new interpreter to import torch, build the network and answer."""

_Answer = TypeVar("_Answer")


class Blueprint(NamedTuple):
    """All that is needed to build a run's policy."""

    spec: RunSpec
    observation_space: gymnasium.Space[Any]
    action_space: gymnasium.Space[Any]
    seed: int
    directory: Path
    """The working directory in which the learner built its own."""

    def build(self, adjust: Callable[[ActorCritic], None] = lambda policy: None) -> ActorCritic:
        """Build the policy on the CPU; see `make_policy`."""
        spec, spaces = self.spec, (self.observation_space, self.action_space)
        return make_policy(
            *spaces,
            spec.policy,
            seed=self.seed,
            conventions=spec.environment.conventions,
            rollout_length=spec.hyperparameters.rollout_length,
            adjust=adjust,
        )

    @property
    def custom_networks(self) -> list[str]:
        """The custom networks of the actor and the critic, and the encoders, as `package.module:name`."""
        policy = self.spec.policy
        names = policy.network, policy.critic and policy.critic.network, *(each.id for each in policy.encoders or ())
        return [name for name in names if name and ":" in name]


class FreshPolicy:
    """Answers questions about a new policy. One interpreter serves them until `close`, since a build can take long."""

    def __init__(self, blueprint: Blueprint) -> None:
        self.blueprint = blueprint
        self._child: subprocess.Popen[bytes] | None = None
        self._resources = ExitStack()

    def ask(self, question: Callable[[ActorCritic], _Answer]) -> _Answer | None:
        """Return `question(policy)`, or None after a logged failure. Both must be picklable."""
        try:
            return self._ask_child(question) if self.blueprint.custom_networks else question(self.blueprint.build())
        except Exception as error:  # a user's space may not be picklable, and a failed check must not end a run
            cause = str(error) if isinstance(error, ChildProcessError) else describe_exception(error)
            log.warning("a check of the network is skipped, because a second copy cannot be built: %s", cause)
            self.close()
            return None

    def start(self) -> None:
        """Let the interpreter begin its build, for a question that is sure to come. `ask` reports a failure."""
        with suppress(Exception):
            self._open_child()

    def _open_child(self) -> subprocess.Popen[bytes]:
        if self._child is None or self._child.poll() is not None:
            blueprint = pickle.dumps(sys.path) + pickle.dumps(self.blueprint)
            self._errors = self._resources.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 the stack closes it
            child = subprocess.Popen(
                [sys.executable, "-P", "-c", f"from {__name__} import serve; serve()"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                cwd=self.blueprint.directory,
            )
            self._child = self._resources.enter_context(child)
            self._resources.callback(child.kill)
            _send(child, blueprint)
        return self._child

    def _ask_child(self, question: Callable[[ActorCritic], _Answer]) -> _Answer | None:
        request, child = pickle.dumps(question), self._open_child()
        assert child.stdout is not None
        try:
            _send(child, request)
            answer: _Answer = pickle.load(child.stdout)
        except (EOFError, ValueError):
            if self._child is None:  # the learner is stopping
                return None
            code = child.wait(TIMEOUT_SECONDS)
            self._errors.seek(0)
            last_line = self._errors.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise ChildProcessError(last_line or f"exit code {code}") from None
        return answer

    def close(self) -> None:
        """End the interpreter, if any. A later question starts another."""
        self._child = None
        with suppress(BrokenPipeError):
            self._resources.pop_all().close()


def _send(child: subprocess.Popen[bytes], content: bytes) -> None:
    assert child.stdin is not None
    with suppress(BrokenPipeError):  # its answer is then missing
        child.stdin.write(content)
        child.stdin.flush()


def compute_stored_outputs(tensors: Mapping[str, Tensor], observations: Tensor, policy: ActorCritic) -> Tensor:
    """Load a model's `tensors` as an evaluation does, and return its action parameters [N, A'] for observations."""
    FlatState(policy.eval(), policy.gossiped_buffers()).load(tensors)
    with torch.no_grad():
        return policy.forward(observations).parameters


def serve() -> NoReturn:
    """Answer the questions on the standard input."""
    signal.alarm(TIMEOUT_SECONDS)  # also ends a child whose learner has died
    user_program.host()
    with os.fdopen(os.dup(1), "wb") as answers, os.fdopen(os.dup(0), "rb") as questions:
        os.dup2(2, 1)  # a user's code may print
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # or ask for input
        sys.path[:] = pickle.load(questions)
        torch.set_num_threads(1)
        policy = pickle.load(questions).build()
        while questions.peek(1):
            signal.alarm(TIMEOUT_SECONDS)
            pickle.dump(pickle.load(questions)(policy), answers)
            answers.flush()
            signal.alarm(0)
    exit_now(0)
