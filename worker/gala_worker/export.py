"""Entry point of `gala export`: `python -m gala_worker.export RUN FILE.onnx` writes a run's policy as an ONNX model.

It chooses the parameters as `gala_worker.evaluate` does.
"""

from __future__ import annotations

import argparse
import json
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from gala.errors import UsageError, require_extra
from gala.support import atomic
from gala.support.installation import installed_version
from gala_worker.system.lifecycle.entrypoint import run_command
from gala_worker.system.lifecycle.slow_imports import exit_now, exit_on_ctrl_c
from gala_worker.system.user_code import user_program

if TYPE_CHECKING:
    import onnx_ir


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m gala_worker.export", description="Write a run's policy as an ONNX model."
    )
    parser.add_argument("run", metavar="RUN", type=Path, help="a run's folder")
    parser.add_argument("file", metavar="FILE.onnx", type=Path, help="the file to write")
    parser.add_argument("--best", action="store_true", help="export the best intermediate model, not the last one")
    parser.add_argument("--trained", action="store_true", help="export the correction whatever its verdict")
    parser.add_argument("--per-key", action="store_true", help="take each entry of the observation as its own input")
    options = parser.parse_args(arguments)
    flags = {"best": options.best, "trained": options.trained, "per_key": options.per_key}
    return run_command(lambda: _export(options.run.absolute(), options.file, **flags))


def _export(run_dir: Path, file: Path, *, best: bool, per_key: bool, trained: bool = False) -> None:
    with exit_on_ctrl_c():
        from gala.api.loading import build_import_environment
        from gala_worker.environments.spaces.adapters import SpaceAdapter
        from gala_worker.environments.spaces.layout import reorder
        from gala_worker.evaluation.evaluators import ParameterTarget, require_policy
        from gala_worker.evaluation.models import loading
        from gala_worker.evaluation.models.standing import decide, describe_edit, describe_for_export
        from gala_worker.inference.spaces import add_correction, compare_spaces, find_own_spaces
        from gala_worker.model import actor, onnx_export
        from gala_worker.model.flat import FlatState
        from gala_worker.model.policy import make_run_policy
        from gala_worker.system import files
    files.check_file(file, str(file), [".onnx"])
    require_extra("export", "gala export")
    target = file.absolute()  # an environment may change the working directory
    spec = (plan := loading.open_plan(run_dir)).spec
    loading.enter_code_folder()
    require_policy(plan, "gala export")
    path, stored = loading.read_any_model(run_dir)
    own = find_own_spaces(spec, stored.description if stored else None, build_import_environment())
    *spaces, has_masks = add_correction(spec, own)
    adapter = SpaceAdapter.for_run(spec.environment, *spaces, masked=has_masks, raw=spec.policy.needs_raw_rows)
    policy, observed = (
        make_run_policy(spec, adapter.observation_space, adapter.action_space).eval(),
        adapter.observation_space,
    )
    parameters = ParameterTarget(FlatState(policy, policy.gossiped_buffers()))
    source = (loading.load_best if best else loading.load_newest)(parameters, run_dir, plan, trained=trained)
    compare_spaces(path, stored, parameters.schema.description, None)
    standing, reach, words = None, None, source.words
    if controller := spec.environment.corrected:
        standing = decide(source.record, describe_edit(source.record, controller), policy, "--trained", trained=trained)
        reach, words = controller.reach, words + " (the controller itself)" * standing.guard.blocks_all
    if has_critic := spec.policy.critic is not None:
        policy, observed = actor.extract_actor(policy, spec, observed, adapter.action_space)
    actions = reorder(spaces[1], spec.environment.key_order[1])
    model = onnx_export.make_onnx(policy, observed, actions, per_key=per_key, with_value=not has_critic, reach=reach)
    if standing:
        sys.stderr.writelines(f"warning: {each}\n" for each in standing.warnings)
        model.metadata_props.update(describe_for_export(source.record, standing))
    model.metadata_props.update(
        {
            "run": plan.run_name,
            "environment": plan.spec.environment.id,
            "model": words,
            "steps": str(source.steps),
            "actions": str(actions if reach is None else own.action),
            "gala": installed_version(),
        }
    )
    try:
        atomic.replace(target, onnx_export.to_bytes(model))
    except OSError as error:
        raise UsageError(f"{file}: cannot be written: {error.strerror}") from error
    sys.stdout.write(f"{file}: {plan.spec.environment.id}, {words}\n")
    sys.stdout.writelines([f"  {standing.words}\n"] if standing and not standing.guard.blocks_all else [])
    for value in model.graph.inputs:
        sys.stdout.write(f"  takes {_described(value)}\n{textwrap.indent(value.doc_string or '', '    ')}\n")
    sys.stdout.writelines(f"  gives {_described(value)}\n" for value in model.graph.outputs)
    if any(len(each["entries"]) > 1 for each in json.loads(model.metadata_props[onnx_export.INPUTS_KEY]).values()):
        sys.stdout.write("with --per-key, the model takes each entry as the environment gives it, under its key\n")


def _described(value: onnx_ir.Value) -> str:
    assert value.dtype is not None
    return f"{value.name} {value.shape} {value.dtype.numpy()}"


if __name__ == "__main__":
    user_program.host(has_terminal=True)
    exit_now(main())
