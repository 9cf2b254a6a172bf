"""`gala.evaluate`: `gala evaluate --json` as a function."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any

from gala.api.loading import build_import_environment
from gala.errors import RunError, UsageError, require_extra
from gala.storage import copy_for_evaluation, is_uri


def evaluate(
    run: str | os.PathLike[str],
    /,
    *,
    episodes: int | None = None,
    seed: int | None = None,
    kwargs: Mapping[str, Any] | None = None,
    overrides: Sequence[str] = (),
    best: bool = False,
    trained: bool = False,
    sampled: bool = False,
    replay: bool = False,
    fail_if_worse: bool = False,
) -> dict[str, Any]:
    """Evaluate a run's model and its controller in a new process, and return the scores with the keys of a card.

        gala.evaluate(run, kwargs={"rain": 1.0})["controller"]["verdict"]

    Args:
        run: a run, its folder, its name under runs/, or its storage URI.
        episodes: by default those of the run's final evaluation.
        seed: that of the episodes. By default a new one, which the result has.
        kwargs: laid over the environment's. The values must be JSON.
        overrides: assignments such as `spec.evaluation.failIfLimitBroken=true`.
        best: evaluate the best intermediate model.
        trained: use the trained correction, even if the run's model is its controller.
        sampled: sample the actions.
        replay: use the seed of the final evaluation.
        fail_if_worse: raise an error where `spec.evaluation.failIfWorse` would fail a run.

    Raises:
        GalaError: the arguments are invalid, there is no score, or it misses a required one.
    """
    require_extra("worker", "gala.evaluate")
    try:
        encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode  # YAML would read Infinity as text
        settings = [f"spec.evaluation.kwargs.{key}={encode(value)}" for key, value in (kwargs or {}).items()]
    except (TypeError, ValueError) as error:
        raise UsageError(f"gala.evaluate: kwargs must hold finite numbers, text, lists or dicts: {error}") from None
    settings += [overrides] if isinstance(overrides, str) else overrides
    options = ["--json", *(f"--set={each}" for each in settings)]
    options += (f"--{name}={value}" for name, value in (("episodes", episodes), ("seed", seed)) if value is not None)
    switches = {"--best": best, "--trained": trained, "--sampled": sampled, "--replay": replay}
    switches["--fail-if-worse"] = fail_if_worse
    options += filter(switches.get, switches)
    path = os.fspath(run)
    with copy_for_evaluation(path, best=best) if is_uri(path) else nullcontext(path) as folder:
        command = [sys.executable, "-P", "-m", "gala_worker.evaluate", *options, "--", str(folder)]
        variables = os.environ | build_import_environment()
        done = subprocess.run(command, env=variables, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        errors = [line.partition("error: ")[2] for line in done.stderr.splitlines() if "error: " in line]
        kind = UsageError if done.returncode == UsageError.exit_code else RunError
        raise kind("\n".join(errors) or f"the evaluation's process ended with exit code {done.returncode}")
    sys.stderr.write(done.stderr)
    # Compiled code may have printed too.
    result: dict[str, Any] = json.JSONDecoder().raw_decode(done.stdout, done.stdout.index('{"run": '))[0]
    return result
