"""A small run document for tests of the launcher's components."""

from __future__ import annotations

from typing import Any

from gala.spec import GalaRun, parse


def a_run(**spec: Any) -> GalaRun:
    return parse(
        {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "pole"},
            "spec": {
                "algorithm": "GALA-A2C",
                "environment": {"id": "CartPole-v1"},
                "learners": 3,
                "runPolicy": {"backoffLimit": 2},
                **spec,
            },
        }
    )
