"""GALA: reinforcement learning with gossiping actor-learners.

    run = gala.train(environment="CartPole-v1", learners=2, total_steps=100_000)
    action, state = gala.load(run.path).predict(observation)

The package also holds what the launchers, the operator and the workers share: the spec, the plan and the command line.
The names below are imported on first use, so that `import gala` takes milliseconds.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gala.api.evaluating import evaluate
    from gala.api.loading import Model, load
    from gala.api.runs import TrainingRun
    from gala.api.submitting import ClusterRun, submit
    from gala.api.training import train
    from gala.errors import GalaError

    __version__: str

__all__ = ["ClusterRun", "GalaError", "Model", "TrainingRun", "__version__", "evaluate", "load", "submit", "train"]

_MODULES = {
    "ClusterRun": "gala.api.submitting",
    "GalaError": "gala.errors",
    "Model": "gala.api.loading",
    "TrainingRun": "gala.api.runs",
    "evaluate": "gala.api.evaluating",
    "load": "gala.api.loading",
    "submit": "gala.api.submitting",
    "train": "gala.api.training",
}

if not TYPE_CHECKING:  # type checkers would accept any attribute

    def __getattr__(name: str) -> object:
        if name == "__version__":
            return importlib.import_module("gala.support.installation").installed_version()
        if name in _MODULES:
            return getattr(importlib.import_module(_MODULES[name]), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
