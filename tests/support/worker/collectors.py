"""A collector with its stepper, from one list of options."""

import inspect
from typing import Any

from gala_worker.rollout import Collector, Stepper


def build_collector(simulators: Any, policy: Any, **options: Any) -> Collector:
    of_stepper = {name: options.pop(name) for name in inspect.signature(Stepper).parameters if name in options}
    return Collector(Stepper(simulators, policy, **of_stepper), **options)
