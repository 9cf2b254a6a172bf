"""Lets pickled models and policies of 0.5.0 and earlier open: they name their classes by modules that have moved."""

from __future__ import annotations

import functools
import importlib
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

_PRESENT: Final = {
    "gala_worker.flat": "gala_worker.model.flat",
    "gala_worker.prediction": "gala_worker.inference.prediction",
}


class MovedModules(Loader):
    """An entry of `sys.meta_path` that serves the former modules."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in _PRESENT else None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = functools.partial(getattr, importlib.import_module(_PRESENT[module.__name__]))
