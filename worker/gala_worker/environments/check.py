"""The check of a run's environment before training: one simulator, a reset, and a few random legal steps.

The simulators themselves raise SimulatorError for whatever a restart cannot fix, so the check only has to use them. It
runs in a separate process, which leaves no state behind, and does not import torch.

`python -m gala_worker.environments.check` reads a run's `spec` as JSON from stdin, writes
`{"error": message or null, "warnings": [...]}` to stdout, and exits with 0 or 2. The environment prints to stderr.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import pkgutil
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import numpy as np
from gymnasium.vector.utils import batch_space

from gala.algorithms import ALGORITHMS, NEEDS_VECTORS, TOO_FEW_STEPS
from gala.errors import SimulatorError, describe_exception
from gala.spec import Environment, Evaluation, RunSpec
from gala_worker.environments.atari.atari_ids import is_atari
from gala_worker.environments.base import Simulators, Transition
from gala_worker.environments.creation.control.controller import RunningController
from gala_worker.environments.creation.control.correction import ACTION_KEY
from gala_worker.environments.creation.control.trial import Trial
from gala_worker.environments.creation.readiness import is_outage
from gala_worker.environments.creation.registry import has_vector_entry, with_task
from gala_worker.environments.factory import make_simulators
from gala_worker.environments.limit_check import find_limited_keys
from gala_worker.environments.spaces.actions import describe_unsquashable
from gala_worker.environments.spaces.masks import sample_legal_actions
from gala_worker.environments.spaces.observations import abbreviate_space
from gala_worker.environments.spaces.packing import PackedSpace, list_entries
from gala_worker.environments.vector import VectorSimulators
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.notices import Channel, notify
from gala_worker.system.processes.child_process import UserCodeChild
from gala_worker.system.user_code import fork_safety, user_program
from gala_worker.system.user_code.seeding import seed_global_rngs

log = logging.getLogger(__name__)

STEPS: Final = 20
STEPPING_SECONDS: Final = 1.0
"""A slow environment takes fewer steps, but at least one."""
ATTEMPTS: Final = 3
"""An exception may be bad luck, so the environment is refused only if this many instances fail before their first
step has ended."""
TIMEOUT_SECONDS: Final = 120.0
"""After this time `check_in_subprocess` gives up, and leaves a hanging environment to the learner's timeouts."""


def check_run(spec: RunSpec, rank: int = 0, prefers_sac: bool = False) -> None:
    """Check the environments of training and evaluation in this process. A custom trainer has none.

    Args:
        rank: a learner that has not started. Its first dense index is used, since others may have a server in use.
        prefers_sac: refuse actions that GALA-SAC can take, so that the run starts over with it.
    Raises:
        SimulatorError: one cannot be trained on.
    """
    if spec.trainer is not None:
        return
    if rank and not is_atari(spec.environment.id):
        seed_global_rngs(spec.seed)  # the user's module may draw numbers when it is imported
        spec = with_task(spec, rank * spec.environment.simulators)
    # First, since this process may keep a licence once it has had a simulator. The environment's own errors go first.
    refusal = None if rank else check_controller(spec)
    trained = spec.environment if spec.evaluation.kwargs else spec.evaluation_environment
    needs_vectors = ALGORITHMS[spec.algorithm].learns_model and not spec.policy.encoders
    actions = check_environment(trained, spec.seed, needs_vectors=needs_vectors)
    if spec.evaluation.kwargs:
        try:
            if has_vector_entry(spec.environment, spec.seed):
                _check_in_new_interpreter(spec)
            elif (other := check_environment(spec.evaluation_environment, spec.seed)) and actions and other != actions:
                raise SimulatorError(
                    f"they give the actions {abbreviate_space(other)}, and the training has {abbreviate_space(actions)}"
                    ", so the model would act differently; keep the action_space, and limit the action in step()"
                )
        except SimulatorError as error:
            problem = str(error).removeprefix("spec.environment: ")
            raise SimulatorError(f"spec.evaluation.kwargs: {problem}") from error
    if refusal is not None:
        raise SimulatorError(refusal)
    if prefers_sac and actions is not None and not describe_unsquashable(actions):
        raise SimulatorError(f"{TOO_FEW_STEPS}; use GALA-SAC")


def check_controller(spec: RunSpec) -> str | None:
    """Let the user's controller play in a child process, and return its error.

    Otherwise a mistake would show only after the training, when the run's controller can no longer be changed.
    """
    if (controller := spec.environment.controller) is None or ":" not in controller.id:
        return None
    play = pkgutil.resolve_name(f"{__spec__.name}:_play_controller")
    fork = sys.platform == "linux" and fork_safety.is_fork_safe()
    try:
        error, notices = UserCodeChild.call(
            play, spec, timeout_seconds=TIMEOUT_SECONDS, fork=fork, import_path=sys.path
        )
    except ChildProcessError:
        error, notices = None, [f"the check of the controller {controller.id} crashed or did not finish"]
    for notice in notices:
        notify(notice)
    return str(error) if error else None


def _play_controller(spec: RunSpec) -> tuple[str | None, list[str]]:
    """Return the error and the notices of a short play of the controller."""
    logging.disable(logging.WARNING)  # the environment's check logs the same warnings
    trial = Trial()
    RunningController.listener, RunningController.on_reset = trial.listen, trial.on_reset
    try:
        with Channel() as channel:
            check_environment(spec.evaluation_environment, spec.seed, trial.play, is_played=True)
            trial.judge()
    except SimulatorError as error:
        return str(error), []
    return None, [each.message for each in channel.pending if each.message.startswith("spec.environment.controller")]


def _check_in_new_interpreter(spec: RunSpec) -> None:
    """Check the evaluation's environment elsewhere, since a process may be able to create only one scene."""
    environment = spec.evaluation_environment
    alone = {
        "environment": environment.model_copy(update={"controller": environment.corrected}),
        "evaluation": Evaluation(limits=spec.evaluation.limits),
    }
    check_in_subprocess(spec.model_copy(update=alone), may_fork=False)


def _play_briefly(environment: Environment, simulators: Simulators, step: Callable[[], Transition], seed: int) -> None:
    find_limited_keys(environment.watch.keys, simulators, step)
    deadline = time.monotonic() + STEPPING_SECONDS
    for _ in range(STEPS):
        step()
        if time.monotonic() > deadline:
            break


def check_environment(
    environment: Environment,
    seed: int = 0,
    play: Callable[[Simulators, Callable[[], Transition], int], None] | None = None,
    *,
    is_played: bool = False,
    needs_vectors: bool = False,
) -> Any:
    """Create one simulator in this process, play a few random legal actions, close it, and return its action space.

    One whose server is not ready passes with a warning and returns None, since the learners wait for it.

    Args:
        play: takes other steps than those few, given the simulators, a function for one step, and the reset's seed.
        is_played: the controller acts, in place of random actions.
    Raises:
        SimulatorError: the environment cannot be created, returns invalid data, or never completes a step.
    """
    subject = f"spec.environment: {environment.id}"
    if is_played and environment.controller is not None:
        subject = f"spec.environment.controller: {environment.id} under {environment.controller.id}"
    attempts = 1 if has_vector_entry(environment, seed) else ATTEMPTS  # a process may be able to create only one scene
    has_stepped = False

    def step(simulators: Simulators, rng: np.random.Generator) -> Transition:
        nonlocal has_stepped
        if is_played and isinstance(simulators, VectorSimulators):
            transition = simulators.step(None, np.ones(simulators.num_simulators, np.bool_))
        else:  # a random correction could wreck the plant
            actions = sample_actions(simulators, rng)
            transition = simulators.step(0 * actions if environment.corrected else actions)
        has_stepped = True
        return transition

    for attempt in range(attempts):
        simulators = actions = None
        try:
            simulators = make_simulators(environment, 1, seed=seed + attempt)
            observed: Any = simulators.observation_space
            if needs_vectors and isinstance(observed, PackedSpace):
                raise SimulatorError(f"{NEEDS_VECTORS}, but they are {observed}; use GALA-SAC")
            actions = list_entries(observed)[ACTION_KEY].original if environment.corrected else simulators.action_space
            simulators.reset(seed + attempt)
            rng = np.random.default_rng(seed + attempt)
            (play or partial(_play_briefly, environment))(simulators, partial(step, simulators, rng), seed + attempt)
        except Exception as error:  # a custom environment can raise anything
            if is_outage(error) and not has_stepped:
                cause = describe_exception(
                    error.__cause__ if isinstance(error, SimulatorError) and error.__cause__ else error
                )
                log.warning("%s was not checked, because its server is not ready: %s", environment.id, cause)
            elif isinstance(error, SimulatorError):
                raise
            elif has_stepped and is_played:
                notify(f"{subject} failed in a step: {describe_exception(error)}")
            elif has_stepped:
                log.warning("%s failed in a step with a random action: %s", environment.id, describe_exception(error))
            elif attempt == attempts - 1:
                seeds = f", with each of {attempts} seeds" if attempts > 1 else ""
                raise SimulatorError(
                    f"{subject} failed in reset() or its first step(){seeds}: {describe_exception(error)}"
                ) from error
            else:
                continue
        finally:
            if simulators is not None:
                simulators.close()
        break
    return actions


def check_in_subprocess(spec: RunSpec, rank: int = 0, *, may_fork: bool = True, prefers_sac: bool = False) -> None:
    """Run `check_run` in a child process. A child that dies or hangs proves nothing, and passes with a warning.

    Raises:
        SimulatorError: the environment cannot be trained on.
    """
    if spec.trainer is not None:
        return
    # Under `python -m`, a new interpreter would look for the function in its own `__main__`.
    check, fork = pkgutil.resolve_name(f"{__spec__.name}:_find_error_quietly"), may_fork and fork_safety.is_fork_safe()
    try:
        error = UserCodeChild.call(
            check, spec, rank, prefers_sac, timeout_seconds=TIMEOUT_SECONDS, fork=fork, import_path=sys.path
        )
    except ChildProcessError:
        log.warning("the check of %s did not finish; training starts without it", spec.environment.id)
        return
    if error is not None:
        raise SimulatorError(error)


def _find_error_quietly(spec: RunSpec, rank: int, prefers_sac: bool) -> str | None:
    logging.disable(logging.WARNING)  # the learner's simulators log the same warnings
    return _find_error(spec, rank, prefers_sac)


def _find_error(spec: RunSpec, rank: int = 0, prefers_sac: bool = False) -> str | None:
    try:
        check_run(spec, rank, prefers_sac)
    except SimulatorError as error:
        return str(error)
    return None


def sample_actions(simulators: Simulators, rng: np.random.Generator) -> Any:
    """Return random legal actions [B, ...]."""
    if (masks := getattr(simulators, "action_masks", None)) is not None:
        return sample_legal_actions(masks, simulators.action_space, rng)
    space = batch_space(simulators.action_space, simulators.num_simulators)
    space.seed(int(rng.integers(2**31)))
    actions = space.sample()
    if np.issubdtype(actions.dtype, np.floating):  # bounds such as 1e6 stand for "no limit", and a policy starts near 0
        near_zero = rng.normal(size=actions.shape).clip(space.low, space.high)  # type: ignore[attr-defined]
        actions = np.where(np.abs(actions) > 100, near_zero, actions).astype(actions.dtype)
    return actions


def main() -> None:
    """Check the spec on stdin, and exit."""
    parser = argparse.ArgumentParser(description="Check the environment of a run's spec, given as JSON on stdin.")
    parser.add_argument("--conventions", type=int, help="the conventions of a run that is resumed")
    parser.add_argument("--prefers-sac", action="store_true", help="refuse actions that GALA-SAC can take")
    options, spec = parser.parse_args(), RunSpec.model_validate_json(sys.stdin.read())
    spec = spec if options.conventions is None else spec.with_conventions(options.conventions)
    user_program.host()
    with os.fdopen(os.dup(1), "w") as results, Channel() as channel:
        os.dup2(2, 1)
        error = _find_error(spec, 0, options.prefers_sac)
        json.dump({"error": error, "warnings": [notice.message for notice in channel.pending]}, results)
    exit_now(0 if error is None else SimulatorError.exit_code)


if __name__ == "__main__":
    main()
