"""Ended runs on the tasks of `compared_tasks`, which must be on the import path."""

import torch

from ended_run import Run
from gala.plan import plan
from gala.spec import parse
from gala_worker.results import pipeline


def describe(name="Shift", controller="zero", evaluation=None, environment=None, supervision=None, **kwargs):
    declared = {"id": controller} if isinstance(controller, str) else controller
    environment = {"id": f"compared_tasks:{name}", "simulators": 3, "kwargs": kwargs} | (environment or {})
    spec = {"environment": environment | {"controller": declared, "infoKeys": ["wear"]}, "supervision": supervision}
    spec |= {"learners": 1, "totalSteps": 1000, "evaluation": evaluation or {}}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec}
    return plan(parse(document), uid="uid-1")


def end_run(folder, *arguments, **options):
    """Leave a run whose model always takes action 1, or is untrained if the actions are a Box."""
    run = Run(folder, describe(*arguments, **options))
    if run.flat.schema.description.action_low is None:
        run.flat.load(run.flat.tensors() | {"policy_head.bias": torch.tensor([0.0, 30.0])})
    run.start = run.flat.vector.clone()
    run.export(0)
    pipeline.write_run(folder, run.plan)
    return folder


def differences(card):
    return [own - other for own, other in card["controller"]["pairs"]]
