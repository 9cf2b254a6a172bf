"""Questions to a newly built copy of a run's policy, as `gala.load` or another learner would have it.

A custom network is built in a new interpreter. A second copy in the learner's process would share its module's
variables, which hides what differs between processes and can disturb the network that is being trained.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

import gymnasium
import torch
from torch import Tensor

from gala.errors import describe_exception
from gala.processes.child import receive_from_parent, send_to_parent
from gala.spec import RunSpec
from gala_worker.environments.creation.control.correction import LOG_STD_SHIFT
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import FlatState
from gala_worker.model.policy import make_run_policy
from gala_worker.system.processes.child_process import UserCodeChild

log = logging.getLogger(__name__)

TIMEOUT_SECONDS: Final = 300
"""Time for the new interpreter to import torch and build the network, and then for each answer."""


class Blueprint(NamedTuple):
    """All that is needed to build a run's policy."""

    spec: RunSpec
    observation_space: gymnasium.Space[Any]
    action_space: gymnasium.Space[Any]
    seed: int
    directory: Path
    """The working directory in which the learner built its own."""

    def build(self, adjust: Callable[[PolicyNetwork], None] = lambda policy: None) -> PolicyNetwork:
        """Build the policy on the CPU; see `make_policy`."""
        spec, spaces = self.spec, (self.observation_space, self.action_space)
        log_std = spec.policy.initial_log_std + (LOG_STD_SHIFT if spec.environment.corrected else 0.0)
        policy = spec.policy.model_copy(update={"initial_log_std": log_std})
        return make_run_policy(spec, *spaces, policy=policy, seed=self.seed, adjust=adjust)

    @property
    def custom_networks(self) -> list[str]:
        """The custom networks of the actor and the critic, the encoders and the memory, as `package.module:name`."""
        policy = self.spec.policy
        names = policy.network, policy.critic and policy.critic.network, *(each.id for each in policy.encoders or ())
        return [name for name in (*names, policy.memory and policy.memory.id) if name and ":" in name]


class FreshPolicy:
    """Answers questions about a new policy. One interpreter serves them until `close`, since a build can take long."""

    def __init__(self, blueprint: Blueprint) -> None:
        self.blueprint = blueprint
        self._child: UserCodeChild | None = None
        self._in_use = threading.Lock()
        """Held during a question, since the learner may call `close` from another thread."""

    def ask[Answer](self, question: Callable[[PolicyNetwork], Answer]) -> Answer | None:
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

    def _open_child(self) -> UserCodeChild:
        if self._child is None or self._child.exit_code is not None:
            self.close()
            directory = self.blueprint.directory
            self._child = UserCodeChild(
                _serve, self.blueprint, directory=directory, import_path=sys.path, is_quiet=True
            )
        return self._child

    def _ask_child[Answer](self, question: Callable[[PolicyNetwork], Answer]) -> Answer | None:
        child = self._open_child()
        try:
            with self._in_use:
                child.receive(TIMEOUT_SECONDS)  # a large question would block for as long as the build hangs
                child.send(question)
                answer: Answer = child.receive(TIMEOUT_SECONDS)
        except ChildProcessError, ValueError:
            if self._child is None:  # the learner is stopping, and has closed it
                return None
            raise
        return answer

    def close(self) -> None:
        """End the interpreter, if any. A later question starts another."""
        child, self._child = self._child, None
        if child is not None:
            child.kill()
            with self._in_use:
                child.close()


def compute_stored_outputs(tensors: Mapping[str, Tensor], observations: Tensor, policy: PolicyNetwork) -> Tensor:
    """Load a model's `tensors` as an evaluation does, and return its action parameters [N, A'] for observations."""
    FlatState(policy.eval(), policy.gossiped_buffers()).load(tensors)
    with torch.no_grad():
        return policy.forward(observations).parameters


def _serve(blueprint: Blueprint) -> NoReturn:
    torch.set_num_threads(1)
    policy = blueprint.build()
    while True:
        send_to_parent("ready")
        send_to_parent(receive_from_parent()(policy))
