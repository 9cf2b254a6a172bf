"""Import of a custom environment, network or trainer that a GalaRun names as `package.module:name`."""

import importlib
import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from gala.code.activation import extend_import_path
from gala.errors import SimulatorError, describe_exception
from gala_worker.system.user_code import fork_safety, user_program


def disable_jax_preallocation() -> None:
    """Keep JAX from taking 75 % of a GPU in each process, unless the user has set how it allocates."""
    if os.environ.keys().isdisjoint(("XLA_PYTHON_CLIENT_MEM_FRACTION", "XLA_CLIENT_MEM_FRACTION")):
        os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")


def import_user_module(field: str, name: str) -> ModuleType:
    """Import the module of `name` from the run's code (`spec.code`), PYTHONPATH or the current directory.

    Raises:
        SimulatorError: the module is missing or its import fails. The message names the spec's `field`.
    """
    module = name.rpartition(":")[0]
    user_program.on_import()
    extend_import_path()
    disable_jax_preallocation()
    here = str(Path.cwd())
    if here not in sys.path:
        sys.path.append(here)  # last, so that nothing in the current directory shadows a library
    try:
        with fork_safety.watch_import():
            return importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name is not None and (module == error.name or module.startswith(f"{error.name}.")):
            above = error.name.rpartition(".")[0]
            if found := getattr(sys.modules.get(above), "__file__", None):  # a library may install `examples`
                raise SimulatorError(
                    f"{field}: no module {module!r} for {name}, since {above} is {found}; if that shadows your "
                    "module, rename yours"
                ) from error
            raise SimulatorError(
                f"{field}: no module {module!r} for {name}, neither in {here} nor on PYTHONPATH; "
                f"run from the folder that contains it, or add that folder to PYTHONPATH"
            ) from error
        raise SimulatorError(f"{field}: importing {module!r} failed: {describe_exception(error)}") from error
    except (Exception, SystemExit) as error:  # a user's module can fail in any way
        raise SimulatorError(f"{field}: importing {module!r} failed: {describe_exception(error)}") from error


def import_object(field: str, name: str) -> Any:
    """Import and return the function or class `package.module:name`.

    Raises:
        SimulatorError: it cannot be imported. The message names the spec's `field`.
    """
    module, attribute = import_user_module(field, name), name.rpartition(":")[2]
    if not hasattr(module, attribute):
        raise SimulatorError(f"{field}: there is no {attribute} in {module.__file__}; name a function or class of it")
    return getattr(module, attribute)
