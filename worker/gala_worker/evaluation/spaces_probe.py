"""Reading of an environment's spaces in a subprocess, for `gala.load`.

A new instance in the caller's process could disturb the caller's own, if the simulator has process-wide state.
"""

from __future__ import annotations

import os
import pickle
import time
from collections.abc import Mapping
from contextlib import closing
from typing import Any, Final

import cloudpickle
import gymnasium
import numpy as np

from gala import names
from gala.code import activation
from gala.errors import GalaError, SimulatorError, describe_exception
from gala.processes.child import ChildDied, ChildTimedOut, send_to_parent
from gala.spec import Environment, RunSpec, Supervision
from gala.spec.supervision import DEFAULT_START_SECONDS
from gala_worker.environments.attributes import read_attribute
from gala_worker.environments.base import Simulators
from gala_worker.environments.creation.games import is_game
from gala_worker.environments.factory import make_simulators
from gala_worker.environments.spaces.stored import EnvironmentSpaces
from gala_worker.model.policy import make_run_policy
from gala_worker.system.processes.child_process import UserCodeChild

TRIAL_SECONDS: Final = 5.0
_REMEDY: Final = "or pass an instance of the environment: gala.load(path, env)"


def get_spaces(env: Any) -> EnvironmentSpaces | None:
    """Return the spaces of one simulator or agent of an instance; None if it is no environment."""
    if is_game(env):
        agent = env.possible_agents[0]
        return EnvironmentSpaces(env.observation_space(agent), env.action_space(agent), False)
    is_batched = read_attribute(env, "is_vector_env") and read_attribute(env, "num_envs") is not None
    prefix = "single_" if is_batched or isinstance(env, gymnasium.vector.VectorEnv) else ""
    observation, action = (  # SuperSuit's vector environments have no single spaces
        read_attribute(env, f"{prefix}{kind}_space", getattr(env, f"{kind}_space", None))
        for kind in ("observation", "action")
    )
    if not (isinstance(observation, gymnasium.Space) and isinstance(action, gymnasium.Space)):
        return None
    return EnvironmentSpaces(observation, action, hasattr(getattr(env, "unwrapped", env), "action_masks"))


def get_simulator_spaces(simulators: Simulators) -> EnvironmentSpaces:
    """Return the spaces of the environment behind the simulators."""
    if (adapter := getattr(simulators, "adapter", None)) is None:  # Atari
        return EnvironmentSpaces(simulators.observation_space, simulators.action_space, False)
    return EnvironmentSpaces(adapter.environment_observation_space, adapter.environment_action_space, adapter.masked)


def read_spaces(
    environment: Environment, variables: Mapping[str, str], supervision: Supervision | None = None
) -> EnvironmentSpaces:
    """Create one simulator in a subprocess with the additional environment `variables`, and return its spaces.

    Raises: SimulatorError if it cannot be created, or takes longer than the training allows a simulator to start.
    """
    inherited = {key: value for key, value in os.environ.items() if key != names.ENV_OUTPUT_DIR}
    variables = {**inherited, **variables}
    if packages := variables.get(activation.ENV_PACKAGES):  # the requirements of the run's spec.code
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, (packages, variables.get("PYTHONPATH"))))
    seconds = max(DEFAULT_START_SECONDS, (supervision or Supervision()).start_timeout_seconds or 0)
    options = {"variables": variables, "directory": variables.get(activation.ENV_DIRECTORY) or None, "is_quiet": True}
    try:
        answer: Any = UserCodeChild.call(_send_spaces, environment, timeout_seconds=seconds, **options)
        result: EnvironmentSpaces | str = pickle.loads(answer) if isinstance(answer, bytes) else answer
    except ChildDied as error:
        result = f"{environment.id} cannot be created: {error.reason[:300]}; correct that"
    except ChildTimedOut:
        result = f"{environment.id} has not started within {seconds:g} s; check its constructor"
    except Exception as error:  # a custom space's module may fail to import here
        result = f"the spaces of {environment.id} cannot be read: {describe_exception(error)}; correct that"
    if isinstance(result, str):
        raise SimulatorError(f"{result}, {_REMEDY}")
    return result


def _send_spaces(environment: Environment) -> None:
    """Send the pickled spaces or an error message. That precedes the simulator's `close`, which may crash."""
    try:
        simulators = make_simulators(environment, 1, for_evaluation=True)
    except GalaError as error:
        send_to_parent(str(error))
        return
    with closing(simulators):
        send_to_parent(cloudpickle.dumps(get_simulator_spaces(simulators)))


def try_run(spec: RunSpec) -> None:
    """Create the policy and one simulator in this process, and begin an episode, with the controller if there is one.

    Raises: whatever they raise.
    """
    with closing(make_simulators(spec.evaluation_environment, 1, for_evaluation=True)) as made:
        make_run_policy(spec, made.observation_space, made.action_space)
        made.reset(0)
        simulators: Any = made
        deadline, num = time.monotonic() + TRIAL_SECONDS, made.num_simulators
        controlled = [np.ones(num, np.bool_)] if spec.environment.controller else []
        while time.monotonic() < deadline and not made.pop_episodes():
            simulators.step(None if controlled else np.stack([made.action_space.sample()] * num), *controlled)
