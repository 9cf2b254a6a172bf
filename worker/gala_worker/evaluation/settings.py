"""The settings that `gala evaluate --set` lays over those of a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from gala import names
from gala.errors import UsageError
from gala.plan import RunPlan
from gala.spec import parse
from gala.spec.parsing.loader import override
from gala.support.safe_json import mapping

GATES: Final = ("min_return", "fail_if_worse", "fail_if_limit_broken")
"""The run's own values are not applied, since they are meant for its final evaluation."""
OF_TRAINERS: Final = ("spec.environment.kwargs", "spec.evaluation.kwargs", "spec.evaluation.minReturn")
OF_POLICIES: Final = ("episodes", "parallel", "limits", "failIfWorse", "failIfLimitBroken")
SETTABLE: Final = (*OF_TRAINERS, *(f"spec.evaluation.{name}" for name in OF_POLICIES))


def apply_settings(plan: RunPlan, overrides: Sequence[str]) -> RunPlan:
    """Return the plan with these assignments, and without other gates.

    Raises:
        UsageError: one would have no effect.
        SpecError: one is invalid.
    """
    spec, allowed = plan.spec, SETTABLE if plan.spec.trainer is None else OF_TRAINERS
    spec = spec.model_copy(update={"evaluation": spec.evaluation.model_copy(update=dict.fromkeys(GATES))})
    if not overrides:
        return replace(plan, spec=spec)
    given = override({}, overrides)
    for path in (text.partition("=")[0].strip() for text in overrides):
        if not any(f"{path}.".startswith(f"{each}.") for each in allowed):
            raise UsageError(f"{path}: cannot be set for a trained model; these can: {', '.join(allowed)}")
    new = parse(override(names.wrap_spec(plan.run_name, spec.model_dump(mode="json", by_alias=True)), overrides)).spec
    if hidden := sorted(mapping(given, "spec", "environment", "kwargs").keys() & (new.evaluation.kwargs or {}).keys()):
        raise UsageError(
            f"spec.environment.kwargs.{hidden[0]}: evaluations use spec.evaluation.kwargs.{hidden[0]}; set that instead"
        )
    environment = spec.environment.model_copy(update={"kwargs": new.environment.kwargs})  # it keeps its conventions
    return replace(plan, spec=spec.model_copy(update={"environment": environment, "evaluation": new.evaluation}))
