"""`gala.load`. Its implementation, `gala_worker.inference.prediction`, needs torch and is imported on first use."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Any, Protocol

from gala import storage
from gala.code.activation import list_own_import_path
from gala.errors import CheckpointError, UsageError, require_extra
from gala.pickled import code_file


class Model(Protocol):
    """A trained policy on the CPU, as `gala.load` returns it."""

    observation_space: Any
    """The environment's Gymnasium space for one observation."""
    action_space: Any
    """The environment's Gymnasium space for one action."""

    def predict(
        self,
        observation: Any,
        state: Any = None,
        deterministic: bool = True,
        *,
        episode_start: Any = None,
        action_masks: Any = None,
    ) -> tuple[Any, Any]:
        """Return the action for an observation, or the actions for a batch of them, and the next recurrent state.

        Args:
            observation: as the environment returns it; for a batch, as a Gymnasium vector environment does.
            state: the state that the previous call returned; None at the start of an episode.
            deterministic: take the most likely action instead of sampling one.
            episode_start: one flag for each observation; where it is true, the recurrent state is reset.
            action_masks: true for the legal actions. An `action_mask` entry of the observation is used without it.

        Raises:
            UsageError: an argument does not fit the model's spaces.
        """


def load(
    path: str | os.PathLike[str], env: Any = None, *, best: bool = False, trained: bool = False, controller: Any = None
) -> Model:
    """Load a trained policy from a run's folder or from a model file, on this machine or in object storage.

    Like `gala evaluate`, this runs the code that the run names, so load only what you trust.

    Args:
        path: a run's folder, its name under runs/, a model.safetensors, or the storage URI of a run or a model.
        env: a Gymnasium environment or vector environment with the spaces of the run's. The model records them, so it
            needs none. For that of an earlier release, the run's environment is created once, in a subprocess.
        best: for a run's folder, load the best intermediate model instead of the last one.
        trained: let a trained correction act, although it has not got the verdict `better` with this controller.
        controller: a correction's controller, in place of one that cannot be rebuilt. It gets the run's kwargs.

    Raises:
        GalaError: there is no usable model at `path`, or its environment or network cannot be created.
    """
    if not isinstance(path, str | os.PathLike) or not os.fspath(path):
        raise UsageError(f"gala.load: path must be a run's folder or a model file, got {path!r:.80}")
    require_extra("worker", "gala.load", with_atari=False)
    from gala_worker.inference.prediction import load_predictor  # .importlinter allows this one

    is_stored = storage.is_uri(path)
    with storage.copy_for_loading(str(path), best=best) if is_stored else contextlib.nullcontext(Path(path)) as local:
        try:
            with code_file.use_new_copies():
                model: Model = load_predictor(
                    local, env, best=best, trained=trained, environment=build_import_environment(), given=controller
                )
        except CheckpointError as error:  # the user knows a stored run by its URI
            if is_stored:
                raise CheckpointError(str(error).replace(str(local), str(path))) from error
            raise
    return model


def build_import_environment() -> dict[str, str]:
    """Return the environment variables that let a subprocess import what this process can.

    The working directory is left out: workers search it last, so that it cannot shadow a library.
    """
    entries = list_own_import_path()
    folders = dict.fromkeys(os.path.realpath(entry) for entry in entries if isinstance(entry, str) and entry)
    here = os.path.realpath(os.curdir)
    return {"PYTHONPATH": os.pathsep.join(folder for folder in folders if folder != here and os.pathsep not in folder)}
