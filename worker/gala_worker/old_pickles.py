"""The migration of the models and policies that users have pickled with earlier releases."""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Callable
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

from gala.pickled import code_file
from gala.pickled._originals import wrap_functions

_PRESENT: Final = {
    "gala_worker.flat": "gala_worker.model.flat",
    "gala_worker.prediction": "gala_worker.inference.prediction",
}
"""The modules of 0.5.0 and earlier."""
_State = dict[str, Any]


class MovedModules(Loader):
    """An entry of `sys.meta_path` that serves the former modules."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in _PRESENT else None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = functools.partial(getattr, importlib.import_module(_PRESENT[module.__name__]))


def _migrate_policy(policy: Any, state: _State) -> _State:
    if type(memory := state["_modules"].get("memory")) is sys.modules["torch"].nn.GRUCell:  # up to 0.6.0
        memory.__class__ = sys.modules["gala_worker.model.networks.memory"].Gru
    return dict.fromkeys({"encoders", "policy_layers", "value_layers"} - state["_modules"].keys()) | state


def _migrate_adapter(adapter: Any, state: _State) -> _State:
    if layouts := state["_options"].pop("layouts", None):  # up to 0.8.0
        state["_options"]["order"] = tuple(tuple(str(each.get("key")) for each in it or ()) for it in layouts)
    return state


def _migrate_checker(checker: Any, state: _State) -> _State:
    rebuilt = vars(type(checker)(state["_id"], state["_space"]))
    return state if state.keys() == rebuilt.keys() else rebuilt


def _migrate_model(model: Any, state: _State) -> _State:
    if pinned := state.pop("_globals", None):  # 0.6.0 stored the script's classes, and the values that they need
        restore, arguments = code_file.reduce_with_code(state, sys.modules["torch"].Tensor, pinned)
        state = restore(*arguments) | {"_has_copied_code": True}
        wrap_functions((state["policy"] if "policy" in state else state["trainer"].model).modules())
    return state


_RENAMED: Final = {"_declared": "declared", "_space": "space", "_env": "env"}
_MIGRATIONS: Final[dict[str, Callable[[Any, _State], _State]]] = {
    "PolicyNetwork": _migrate_policy,
    "SpaceAdapter": _migrate_adapter,
    "MaskChecker": _migrate_checker,
    "PickledWithCode": _migrate_model,
    "RunningController": lambda _, state: {_RENAMED.get(name, name): each for name, each in state.items()},  # 0.8.0
    "RunningNormalisation": lambda _, state: {"_is_relative": False} | state,  # up to 0.6.0
    "ObservationSurvey": lambda _, state: {"_is_relative": False} | state,
    "Categorical": lambda _, state: {"_dtype": sys.modules["torch"].int64} | state,  # 0.5.0
}


class Migrated:
    """The first base of the classes in `_MIGRATIONS`."""

    def __setstate__(self, state: _State) -> None:
        migrate = next(_MIGRATIONS[each.__name__] for each in type(self).__mro__ if each.__name__ in _MIGRATIONS)
        getattr(super(), "__setstate__", vars(self).update)(migrate(self, state))
