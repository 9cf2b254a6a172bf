"""The implementation of `gala.load`: a trained policy that takes an environment's own observations."""

from __future__ import annotations

import contextlib
import functools
import operator
import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
import torch
from gymnasium.vector import utils as batching
from torch import Tensor

from gala import names
from gala import spec as specs
from gala.code import activation
from gala.errors import CheckpointError, SimulatorError, SpecError, UsageError, translate_read_errors
from gala.formats.conventions import unwraps
from gala.pickled import code_file
from gala.pickled._originals import wrap_functions
from gala.plan import RunPlan
from gala.spec import RunSpec
from gala_worker import players
from gala_worker.checkpointing import model_file
from gala_worker.environments.creation.normalisers import bypass_normalisers
from gala_worker.environments.spaces.actions import count_mask_flags
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.observations import is_text, remove_keys, walk_space
from gala_worker.environments.spaces.stored import EnvironmentSpaces
from gala_worker.environments.spaces.tensors import select_action
from gala_worker.evaluation.evaluators import CPU, ParameterTarget
from gala_worker.evaluation.models.loading import read_any_model
from gala_worker.evaluation.models.standing import add_judgement, decide, describe_edit
from gala_worker.evaluation.spaces_probe import get_spaces
from gala_worker.inference import given_controller
from gala_worker.inference.corrected import CorrectedPredictor
from gala_worker.inference.errors import PredictionInputError as PredictionInputError
from gala_worker.inference.pickling import PickledWithCode
from gala_worker.inference.spaces import add_correction, compare_spaces, find_own_spaces
from gala_worker.model import actor
from gala_worker.model.flat import FlatState, ModelDescription
from gala_worker.model.networks.inputs import list_dict_paths
from gala_worker.model.policy import make_run_policy
from gala_worker.observability import correction_record
from gala_worker.text import NoSuchText, Tokenize
from gala_worker.trainer import Task, make_trainer


class Predictor(PickledWithCode):
    """A policy on the CPU. Implements `gala.Model`."""

    def __init__(self, spec: RunSpec, spaces: EnvironmentSpaces, trained: ModelDescription | None = None) -> None:
        """Build the policy with its initial parameters. Raises: GalaError if it does not suit the spaces."""
        self.observation_space, self.action_space, self._expects_masks = spaces
        self.spaces, self.corrected = spaces, spec.environment.corrected
        self._id = spec.environment.id
        # Masks add no parameters, so any policy with discrete actions can take them.
        adapter = self._adapter = SpaceAdapter.for_run(
            spec.environment,
            *spaces[:2],
            masked=True,
            raw=spec.policy.needs_raw_rows,
            order=trained.key_order if trained else spec.environment.key_order,
        )
        self.policy = make_run_policy(spec, adapter.observation_space, adapter.action_space).eval()
        self._has_copied_code = code_file.is_needed(spec.policy.model_dump(mode="json"))
        wrap_functions(self.policy.modules() if self._has_copied_code else ())

    def __repr__(self) -> str:
        return f"<GALA model for {self._id}: {self.observation_space} -> {self.action_space}>"

    def predict(
        self,
        observation: Any,
        state: Any = None,
        deterministic: bool = True,
        *,
        episode_start: Any = None,
        action_masks: Any = None,
    ) -> tuple[Any, npt.NDArray[np.float32] | None]:
        """Return the action or actions, and the next recurrent state `[B, H]`. See `gala.Model.predict`."""
        if action_masks is None and self._adapter.masked and not self._adapter.has_mask_entry:
            action_masks = self._allow_all_actions()
        try:
            rows, is_batch = self._adapter.convert_input(observation, action_masks)
            previous, starts = self._convert_state(state, episode_start, len(rows))
        except (ValueError, TypeError) as error:
            raise PredictionInputError(f"predict: {error}{self._explain(observation)}") from error
        blocked = self.blocked = self._find_blocked(rows)
        with torch.no_grad():
            output = self.policy(self.policy.encode(rows), previous, starts)
            if output.parameters[~blocked].isnan().any():
                raise PredictionInputError("predict: the policy's output is NaN; check the observation for NaN and inf")
            distribution = self.policy.actions
            chosen = distribution.mode(output.parameters) if deterministic else distribution.sample(output.parameters)
            numbers = distribution.to_environment(chosen)
            numbers[blocked] = 0
            next_state = self.policy.restart_memory(output.state, torch.from_numpy(blocked))
        actions = self._adapter.convert_actions(numbers)
        return actions if is_batch else select_action(actions, 0), None if next_state is None else next_state.numpy()

    def _find_blocked(self, rows: Any) -> npt.NDArray[np.bool_]:
        """Return the flags [B] of the observations that get no correction, and warn of an unknown reading."""
        if (guard := self.policy.guard) is None:
            return np.zeros(len(rows), np.bool_)
        blocked = guard.find_blocked(self._adapter.observation_space, rows)
        if blocked.any() and not guard.blocks_all:
            message = (
                "predict: a reading is missing, or far outside those of the training, so the action is the controller's"
            )
            warnings.warn(message, stacklevel=4)
        return blocked

    def _allow_all_actions(self) -> npt.NDArray[np.bool_]:
        if self._expects_masks:
            message = f"{self._id} has action masks; without predict(..., action_masks=...) an action may be illegal"
            warnings.warn(message, stacklevel=3)
        return np.ones(count_mask_flags(self.action_space), np.bool_)

    def _convert_state(self, state: Any, episode_start: Any, num: int) -> tuple[Tensor | None, Tensor | None]:
        initial = self.policy.initial_state(num)
        if initial is None:
            return None, None
        previous = initial if state is None else torch.from_numpy(np.array(state, np.float32))
        if previous.shape != initial.shape:
            raise ValueError(
                f"state must have shape {list(initial.shape)}, got {list(previous.shape)}; "
                "pass the state that the previous call returned, or None"
            )
        if episode_start is None:
            return previous, None
        starts = np.array(episode_start, np.bool_).reshape(-1)
        if len(starts) not in (1, num):
            raise ValueError(f"episode_start must have one flag for each of {num} observations, got {len(starts)}")
        return previous, torch.from_numpy(starts).expand(num)

    def _explain(self, observation: Any) -> str:
        """Return a remedy for the commonest mistake, or ""."""
        is_pair = isinstance(observation, tuple) and len(observation) == 2 and isinstance(observation[1], dict)
        return "; reset() returns (observation, info): pass only the observation" if is_pair else ""


class TrainerPredictor(PickledWithCode):
    """A custom trainer that has the method `act`, on the CPU. Implements `gala.Model`."""

    def __init__(self, spec: RunSpec, env: Any) -> None:
        """Construct the trainer. Raises: GalaError if that fails, or it cannot act."""
        assert spec.trainer is not None
        self._id = spec.trainer.id
        task = Task(rank=0, device=CPU, environment=spec.environment)
        self.trainer, self.flat = make_trainer(spec, task)
        if not callable(act := getattr(self.trainer, "act", None)):
            raise UsageError(
                f"gala.load: the custom trainer {self._id} cannot act; give it a method "
                f"act(observation, deterministic), or read its {names.MODEL_FILE} with safetensors.torch.load_file"
            )
        self._act = act
        self.trainer.model.eval()
        self._has_copied_code = code_file.is_needed(spec.trainer.model_dump(mode="json"))
        wrap_functions(self.trainer.model.modules() if self._has_copied_code else ())
        with contextlib.closing(task.make_environment()) if env is None else contextlib.nullcontext(env) as instance:
            spaces = _get_spaces(instance)
        self.observation_space, self.action_space, _ = spaces if env is None else add_correction(spec, spaces)
        self.corrected = spec.environment.corrected

    def __repr__(self) -> str:
        return f"<GALA model of {self._id}: {self.observation_space} -> {self.action_space}>"

    def predict(
        self,
        observation: Any,
        state: Any = None,
        deterministic: bool = True,
        *,
        episode_start: Any = None,
        action_masks: Any = None,
    ) -> tuple[Any, None]:
        """Return the action or actions, and None: `act` has no recurrent state. See `gala.Model.predict`."""
        if action_masks is not None:
            raise PredictionInputError("predict: a custom trainer takes no action_masks; put them into the observation")
        if isinstance(observation, list) and isinstance(self.observation_space, gymnasium.spaces.Dict):
            batch = observation
        elif (num := self._count(observation)) is not None:
            batch = [*batching.iterate(batching.batch_space(self.observation_space, num), observation)]
        else:
            with torch.no_grad():
                return self._act(observation, deterministic), None
        actions = [self.predict(each, None, deterministic)[0] for each in batch]
        out: Any = batching.create_empty_array(self.action_space, len(actions))
        return batching.concatenate(self.action_space, actions, out), None

    def _count(self, observation: Any) -> int | None:
        """Return the size of a batch, or None for one observation. Raises: PredictionInputError if it is neither."""
        sizes = set()
        for keys, space in walk_space(self.observation_space):
            if is_text(space) or space.shape is None:
                continue
            try:
                shape = np.shape(functools.reduce(operator.getitem, keys, observation))
            except LookupError, TypeError, ValueError:
                shape = None
            if shape is None or space.shape not in (shape, shape[1:]):
                raise PredictionInputError(
                    f"predict: expected an observation of {self.observation_space} or a batch, got {observation!r:.80}"
                )
            sizes.add(None if shape == space.shape else shape[0])
        if len(sizes) > 1 or 0 in sizes:
            raise PredictionInputError("predict: the entries of a batch must have the same length of at least 1")
        return sizes.pop() if sizes else None


_Loaded = tuple[Predictor | TrainerPredictor, Mapping[str, Any]]
"""A predictor and the record of its model."""


def _make_target(predictor: Predictor | TrainerPredictor) -> ParameterTarget:
    if isinstance(predictor, TrainerPredictor):
        return ParameterTarget(predictor.flat)
    return ParameterTarget(FlatState(predictor.policy, predictor.policy.gossiped_buffers()))


@torch.inference_mode(False)  # the caller's would give tensors that work only in that mode
def load_predictor(
    path: Path, env: Any, *, best: bool, trained: bool, environment: Mapping[str, str], given: Any = None
) -> Predictor | TrainerPredictor | CorrectedPredictor:
    """Load a run's folder or a model file. See `gala.load`; `environment` is for the subprocess that reads spaces.

    `given` is the caller's controller.
    """
    predictor, record = _load(path, env, best=best, trained=trained, environment=environment)
    if (controller := predictor.corrected) is None:
        if given is not None:
            raise UsageError(f"gala.load: the model of {path} corrects no controller; remove the argument controller")
        return predictor
    if given is None and controller.id.startswith(code_file.MODULE) and code_file.is_for_another_python():
        raise UsageError(
            f"gala.load: an earlier GALA has stored the controller of {path} for another Python; pass it: "
            f"gala.load(path, controller={controller.id.partition(':')[2]})"
        )
    try:
        model = CorrectedPredictor(predictor, controller, env, given)  # it imports the controller, whose globals count
    except SimulatorError as error:
        raise SimulatorError(f"{error}{'; or pass it: gala.load(path, controller=...)' * (given is None)}") from error
    policy = predictor.policy if isinstance(predictor, Predictor) else None
    if given is None:
        edit = describe_edit(record, controller)
    else:
        space, keys = predictor.observation_space, policy.model_description.key_order[0] if policy else ()
        edit = given_controller.describe_difference(_find(path), model.declared, space, keys, controller.reach)
    standing = decide(record, edit, policy, "trained=True", trained=trained)
    for message in standing.warnings:
        warnings.warn(f"gala.load: {message}", stacklevel=4)
    model.is_controller = standing.guard.blocks_all
    return model


def _find(path: Path) -> Path:
    with translate_read_errors(path):
        found = next((each.absolute() for each in (path, names.RUNS_DIRECTORY / path) if each.exists()), None)
    if found is None:
        raise UsageError(f"gala.load: there is no {path} and no {names.RUNS_DIRECTORY / path}; give a run's folder")
    return found


def _load(path: Path, env: Any, *, best: bool, trained: bool, environment: Mapping[str, str]) -> _Loaded:
    found = _find(path)
    if (found / names.MODEL_FILE).is_file():  # final/ or best/
        found /= names.MODEL_FILE
    if found.is_dir():
        plan = players.open_plan(found)
        if not _lacks_privileged_entries(plan.spec, env):
            return _load_run(found, plan, env, environment, best=best, is_trained=trained)
        # Only a model file names its tensors, so that the actor's can be found without building the critic.
        found = found / (names.BEST_DIRECTORY if best else names.FINAL_DIRECTORY) / names.MODEL_FILE
        if not found.is_file():
            raise UsageError(f"gala.load: there is no {found} yet; until then, env must have the critic's entries too")
    elif best:
        raise UsageError(f"gala.load: best=True needs a run's folder, but {path} is one model")
    model = model_file.read_model(found)
    spec, record = _read_spec(found, model), add_judgement(model.record, found)
    if spec.environment.corrected and "rank" in record:  # a learner's own
        record = correction_record.complete_record(record, found.parent.parent.parent)
    # The run's folder is at most three levels up: learner-0/final/model.safetensors.
    folder = next((each for each in found.parents[:3] if (each / code_file.FILE).is_file()), found.parent)
    needed = spec if env is None or spec.trainer or spec.environment.corrected else spec.policy
    code_file.select(folder, needed.model_dump(mode="json"))
    with_code = next((each for each in found.parents[:3] if (each / names.CODE_DIRECTORY).is_dir()), None)
    if with_code is not None:  # a model file that was copied alone uses the modules that can be imported
        activation.select(with_code, spec)
    predictor: Predictor | TrainerPredictor
    if spec.trainer is None and spec.policy.critic is not None:
        spaces, described = _find_spaces(spec, env, environment, model.description), model.description
        model = model.complete(found, lambda: actor.read_tensors(Predictor(spec, spaces, described).policy))
        try:
            predictor = _load_actor(spec, spaces, model.tensors, described)
        except ValueError as error:
            raise CheckpointError(f"{found} does not fit the spaces of {spec.environment.id}: {error}") from error
        compare_spaces(found, model, predictor.policy.model_description, env)
        return predictor, record
    predictor, target = _build(spec, env, environment, model.description)
    model = model.complete(found, target.read_tensors)
    if difference := target.schema.describe_mismatch(model.tensors):
        raise CheckpointError(f"{found} does not fit the spaces of {spec.environment.id}: {difference}")
    compare_spaces(found, model, target.schema.description, env)
    target.load(model.tensors)
    return predictor, record


def _load_run(
    run_dir: Path, plan: RunPlan, env: Any, environment: Mapping[str, str], *, best: bool, is_trained: bool
) -> _Loaded:
    file, model = read_any_model(run_dir)
    trained = None if model is None else model.description
    predictor, target = _build(plan.spec, env, environment, trained)
    record = (players.load_best if best else players.load_newest)(target, run_dir, plan, trained=is_trained).record
    compare_spaces(file, model, target.schema.description, env, is_raw=bool(plan.spec.policy.raw_observations))
    if isinstance(predictor, Predictor) and plan.spec.policy.critic is not None:
        return _load_actor(plan.spec, predictor.spaces, actor.read_tensors(predictor.policy), trained), record
    return predictor, record


def _build(
    spec: RunSpec, env: Any, environment: Mapping[str, str], trained: ModelDescription | None
) -> tuple[Predictor | TrainerPredictor, ParameterTarget]:
    predictor = (
        TrainerPredictor(spec, env)
        if spec.trainer
        else Predictor(spec, _find_spaces(spec, env, environment, trained), trained)
    )
    return predictor, _make_target(predictor)


def _load_actor(
    spec: RunSpec, spaces: EnvironmentSpaces, tensors: Mapping[str, Tensor], trained: ModelDescription | None
) -> Predictor:
    """Return the actor among a whole policy's tensors. Raises: ValueError if they do not fit the spaces."""
    assert spec.policy.critic is not None
    observed = remove_keys(spaces.observation, spec.policy.critic.privileged or ())
    predictor = Predictor(actor.remove_critic(spec), spaces._replace(observation=observed), trained)
    actor.copy_actor(tensors, predictor.policy)
    return predictor


def _lacks_privileged_entries(spec: RunSpec, env: Any) -> bool:
    """Return whether the caller's environment lacks a key that only the critic sees, as a real robot does."""
    if env is None or spec.trainer is not None or spec.policy.critic is None:
        return False
    known = {path for keys, _ in walk_space(_get_spaces(env).observation) for path in list_dict_paths(keys)}
    return not known.issuperset(spec.policy.critic.privileged or ())


def _warn_of_normaliser(spec: RunSpec, env: Any) -> None:
    """Warn that the model was trained without the environment's `NormalizeObservation`, and bypass that of `env`."""
    found = () if env is None else bypass_normalisers(env, observations=True, rewards=False)
    obstacles = [each.obstacle for each in found if each.signal == "observation"]
    if any(obstacles):
        raise UsageError(
            f"gala.load: the model takes the raw observations of {spec.environment.id}, and the NormalizeObservation "
            f"of env cannot be bypassed because {max(obstacles)}; remove that wrapper, and any clipping of its output"
        )
    if env is None or obstacles:
        here = "; it is now bypassed in the instance that you passed, but in no other" if obstacles else ""
        warnings.warn(
            f"the model takes the raw observations of {spec.environment.id}, and gives wrong actions behind "
            f"NormalizeObservation{here}; remove that wrapper, and any clipping of its output",
            stacklevel=2,
        )


def _find_spaces(
    spec: RunSpec, env: Any, environment: Mapping[str, str], trained: ModelDescription | None
) -> EnvironmentSpaces:
    if unwraps(spec.environment.conventions):
        _warn_of_normaliser(spec, env)
    for wrapper in spec.environment.wrappers or ():
        if wrapper.id == f"{Tokenize.__module__}:{Tokenize.__name__}" and isinstance(env, gymnasium.Env):
            with suppress(NoSuchText):  # the caller has wrapped it already
                env = Tokenize(env, **dict[str, Any](wrapper.kwargs))
    return add_correction(spec, find_own_spaces(spec, trained, environment) if env is None else _get_spaces(env))


def _get_spaces(env: Any) -> EnvironmentSpaces:
    if (spaces := get_spaces(env)) is None:
        raise UsageError(f"gala.load: env must be an instance of a Gymnasium environment, got {env!r:.80}")
    return spaces


def _read_spec(path: Path, model: model_file.StoredModel) -> RunSpec:
    document = names.wrap_spec("model", model.spec)
    try:
        return specs.parse(document, unknown="ignore").spec.with_conventions(model.conventions)
    except SpecError as error:
        raise CheckpointError(f"{path} holds an invalid spec: {error.problems[0]}") from error
