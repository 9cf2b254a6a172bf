"""Warnings about a valid run that probably does not do what its author expects."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from gala import names
from gala.algorithms import ALGORITHMS, GALA_PPO, SECOND_CHOICE
from gala.errors import SpecError
from gala.spec.batch import FIELD, derive_batch
from gala.spec.checks.former_defaults import with_algorithm
from gala.spec.checks.unused import describe_unused_fields
from gala.spec.defaults import DEFAULT_STEPS, MIN_DERIVED_ROLLOUT, choose_defaults
from gala.spec.learning import DEFAULT_GRADIENT_STEPS, DEFAULT_MODEL_GRADIENT_STEPS, FIRST_STEPS, count_warm_up
from gala.spec.mode import ModeFacts, choose_mode
from gala.spec.run import GalaRun, RunSpec

MIN_PPO_UPDATES: Final = 10
MIN_UPDATES: Final = 100
"""The updates of a learner below which a run gets a warning. Only PPO's have many optimiser steps each."""
MIN_STEPS: Final = 1000
"""Likewise with a replay buffer, at the default `gradientStepsPerStep`: its gradient steps do not depend on updates."""
_OF_PPO: Final = {"learning_rate", "rollout_length", "steps_per_update", "rolling_window"}


def list_warnings(run: GalaRun, *, in_cluster: bool = False) -> list[str]:
    """Return one line for each warning, in the form `field: consequence; remedy`.

    Args:
        run: the validated run.
        in_cluster: also warn about work that a cluster can lose. A local run keeps everything in its run folder.
            The caller puts the operator's default storage into `run` first.
    """
    warnings = list_training_advice(run.spec)
    worker = run.spec.worker
    if worker.gpus > (per_pod := min(worker.learners_per_pod or 1, run.spec.learners)):
        warnings.append(
            f"spec.worker.gpus: each pod reserves {worker.gpus} GPUs and uses only {per_pod}, one for each learner;"
            f" set it to {per_pod}, or raise spec.worker.learnersPerPod and spec.learners to use more GPUs"
        )
    warnings += choose_mode(run.spec, ModeFacts.guess(run.spec)).warnings
    return warnings + (_storage_warnings(run.spec) if in_cluster else [])


def list_training_advice(spec: RunSpec) -> list[str]:
    """Return the warnings about settings that have no effect, or with which a run is unlikely to learn."""
    warnings = _describe_few_updates(spec), *describe_unused_fields(spec)
    return list(filter(None, warnings))


def prefers_sac(run: GalaRun) -> bool:
    """Return whether a run of GALA-PPO has too few updates, and no setting that GALA-SAC would refuse or misread.

    If its document names no algorithm, it then gets GALA-SAC where the actions allow that.
    """
    spec = run.spec
    is_tuned = spec.hyperparameters.model_dump(include=_OF_PPO, exclude_unset=True, exclude_none=True)
    if spec.algorithm != GALA_PPO or is_tuned or spec.policy.pretrained or not _describe_few_updates(spec):
        return False
    with suppress(SpecError):
        return len(describe_unused_fields(with_algorithm(run, SECOND_CHOICE).spec)) <= len(describe_unused_fields(spec))
    return False


def _describe_few_updates(spec: RunSpec) -> str:
    traits, hyper = ALGORITHMS[spec.algorithm], spec.hyperparameters
    if spec.trainer is not None:
        return ""
    if traits.replays:
        return _describe_gradient_steps(spec)
    simulators = max(spec.environment.simulators, hyper.batch_rollouts if traits.update == "V-trace" else 0)
    size = hyper.rollout_length * simulators * (1 if traits.server_role else spec.learners)
    if batch := derive_batch(spec, simulators):
        size = batch.steps
    least = MIN_PPO_UPDATES if traits.update == "PPO" else MIN_UPDATES
    if (updates := -(-spec.total_steps // size)) >= least:
        return ""
    fewer = "spec.learners, " if spec.learners > 1 and not traits.server_role else ""
    remedy = f"lower {fewer}spec.environment.simulators or spec.hyperparameters.rolloutLength"
    if batch:
        is_set = hyper.steps_per_update and hyper.is_derived("rollout_length")
        remedy = f"lower {FIELD if is_set else 'spec.hyperparameters.rolloutLength'}"
        remedy += " together with the number of simulators" * (batch.rollout_length <= MIN_DERIVED_ROLLOUT)
    elif fewer and traits.update == "PPO":
        remedy += "; with totalSimulators in place of simulators, more learners keep the updates"
    remedy += f"; with continuous actions, {SECOND_CHOICE} needs far fewer steps" * (traits.update == "PPO")
    return (
        f"spec.totalSteps: {spec.total_steps:,} steps leave each learner {updates} update{'s' * (updates > 1)}, too few"
        f" for most tasks; raise it to {least * size:,} or more, or {remedy}"
    )


def _describe_gradient_steps(spec: RunSpec) -> str:
    usual = DEFAULT_MODEL_GRADIENT_STEPS if ALGORITHMS[spec.algorithm].learns_model else DEFAULT_GRADIENT_STEPS
    ratio, least = spec.hyperparameters.gradient_steps_per_step or usual, round(MIN_STEPS * usual)
    steps = f"spec.totalSteps: {spec.total_steps:,} steps"
    if spec.total_steps == DEFAULT_STEPS:  # a stored spec always has the field
        return f"{steps}, the default, are for Atari and can take {spec.algorithm} days; start with 50,000"
    warm_up = FIRST_STEPS if spec.policy.pretrained and not spec.experience else count_warm_up(spec.total_steps)
    if spec.total_steps <= warm_up:
        return f"{steps} end within the warm-up of {warm_up}, so the pretrained policy is not trained; raise it"
    if min(spec.total_steps, 2 * (spec.total_steps - warm_up)) * ratio >= least:
        return ""
    return (
        f"{steps} leave fewer than {least:,} gradient steps, too few for most tasks (the first"
        f" {warm_up} earn none); raise it, or spec.hyperparameters.gradientStepsPerStep"
    )


def describe_defaults_on_images(spec: RunSpec) -> str:
    """Return a notice for a run that turns out to see images, if it has PPO's defaults for vectors; else ""."""
    hyper, defaults = spec.hyperparameters, choose_defaults(spec.model_dump(mode="json", by_alias=True))
    if (hyper.epochs, hyper.clip_range) != (defaults.get("epochs"), defaults.get("clip_range")):
        return ""
    return (
        "spec.hyperparameters: this policy sees images, but has PPO's defaults for vectors; those for images are"
        " epochs 4, minibatches 4, clipRange 0.1 and entropyCoefficient 0.01, and policy.network nature-32 selects them"
    )


def _storage_warnings(spec: RunSpec) -> list[str]:
    volume, policy = spec.checkpoint.volume, spec.run_policy
    if spec.storage is not None:
        return []
    if _mounts_claim_as_output(spec) or (volume is not None and volume.claim_name is not None):
        return []
    if (seconds := policy.ttl_seconds_after_finished) is None:
        return []
    return [
        f"spec.runPolicy.ttlSecondsAfterFinished: deletes the run with its final model {seconds} s after it ends;"
        " run gala fetch before then, or set spec.storage.uri, or spec.checkpoint.volume.claimName to a claim that"
        " outlives the run"
    ]


def _mounts_claim_as_output(spec: RunSpec) -> bool:
    """Return whether the pod template mounts an existing claim or an NFS export in place of the checkpoint volume."""
    if spec.worker.pod_template is None:
        return False
    pod = spec.worker.pod_template.spec
    claims = {volume.name for volume in pod.volumes if volume.keeps_files}
    return any(m.name in claims and m.mount_path.rstrip("/") == names.OUTPUT_MOUNT for m in pod.volume_mounts)
