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
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

import gymnasium
import torch
from torch import Tensor

from gala.errors import describe_exception
from gala.spec import RunSpec
from gala_worker.flat import FlatState
from gala_worker.model import ActorCritic, make_policy
from gala_worker.system import user_program
from gala_worker.system.slow_imports import exit_now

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
        """The custom networks of the actor and the critic, as `package.module:name`."""
        policy = self.spec.policy
        return [name for name in (policy.network, policy.critic and policy.critic.network) if name and ":" in name]

    def ask(self, question: Callable[[ActorCritic], _Answer]) -> _Answer | None:
        """Return `question(policy)` for a new policy, or None after a logged failure. Both must be picklable."""
        try:
            if not self.custom_networks:
                return question(self.build())
            child = subprocess.run(
                [sys.executable, "-P", "-c", f"from {__name__} import serve; serve()"],
                input=pickle.dumps(sys.path) + pickle.dumps((self, question)),
                capture_output=True,
                cwd=self.directory,
                check=True,
            )
            answer: _Answer = pickle.loads(child.stdout)
        except Exception as error:  # a user's space may not be picklable, and a failed check must not end a run
            output = error.stderr if isinstance(error, subprocess.CalledProcessError) else b""
            cause = output.decode(errors="replace").strip().rpartition("\n")[2] or describe_exception(error)
            log.warning("a check of the network is skipped, because a second copy cannot be built: %s", cause)
            return None
        return answer


def compute_stored_outputs(tensors: Mapping[str, Tensor], observations: Tensor, policy: ActorCritic) -> Tensor:
    """Load a model's `tensors` as an evaluation does, and return its action parameters [N, A'] for observations."""
    FlatState(policy.eval(), policy.gossiped_buffers()).load(tensors)
    with torch.no_grad():
        return policy.forward(observations).parameters


def serve() -> NoReturn:
    """Answer the question on the standard input."""
    signal.alarm(TIMEOUT_SECONDS)  # also ends a child whose learner has died
    user_program.host()
    with os.fdopen(os.dup(1), "wb") as answers:
        os.dup2(2, 1)  # a user's code may print
        sys.path[:] = pickle.load(sys.stdin.buffer)
        blueprint, question = pickle.load(sys.stdin.buffer)
        torch.set_num_threads(1)
        pickle.dump(question(blueprint.build()), answers)
    exit_now(0)
