"""Training of one case on the GPU and the CPU, and the checks of its results."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple
from unittest import mock

import torch

from gala import names
from gala.api.training import train
from gala.report.facts import compute_rate
from gala.report.read import Run, read_run
from gala.support.safe_json import mapping
from gala_worker import players
from gala_worker.gpu_check import model_checks
from gala_worker.gpu_check.cases import Case
from gala_worker.system.hardware.device import choose_compute_type

MIN_EXPLAINED_VARIANCE: Final = 0.2
MAX_DISAGREEMENT: Final = 0.5
MIN_RESTORED_SHARE: Final = 0.75
MAX_DIFFERENCE: Final = {torch.float32: 0.1, torch.bfloat16: 0.3}
"""By compute type. cuDNN convolves float32 as TF32, with 11 significant bits; bfloat16 has 8."""
DEADLINE_SECONDS: Final = 900
"""Ends a ring that hangs."""


class Finding(NamedTuple):
    """The result of one check."""

    check: str
    passed: bool
    details: str


def check_case(case: Case, folder: Path, device: torch.device) -> Iterator[Finding]:
    """Train `case` in `folder`, and yield the findings. Raises: GalaError if a run fails."""
    trained = _train(case, folder, case.steps, gpus=1)
    findings = check_devices(trained), check_mode(trained), check_gossip(trained), check_learning(case, trained)
    yield from findings
    yield (agreement := check_agreement(trained.directory, device))
    if not all(finding.passed for finding in (*findings, agreement)):
        return
    # Too few further steps to learn the task again, so the model passes only if the resume has restored it.
    resumed = _train(case, folder, trained.card["globalSteps"] + case.steps // 8, gpus=1)
    yield check_resume(trained, resumed, check_learning(case, resumed))
    on_cpu = _train(case, folder, case.steps // 2, gpus=0)
    speeds = _measure_speed(trained), _measure_speed(on_cpu)
    yield Finding("steps/s", min(speeds) > 0, "GPU {:,.0f}, CPU {:,.0f}".format(*speeds))


def _train(case: Case, folder: Path, steps: int, *, gpus: int) -> Run:
    with mock.patch.dict(os.environ, {names.ENV_SHARED_MEMORY: str(int(case.shares_memory))}):
        run = train(
            case.fields,
            name="gpu" if gpus else "cpu",
            output=folder,
            progress=False,
            learners=2,
            seed=1,
            total_steps=steps,
            worker={"gpus": gpus, "cudaGraphs": case.cuda_graphs if gpus else None},
            run_policy={"backoffLimit": 0, "activeDeadlineSeconds": DEADLINE_SECONDS},  # a restart would hide a crash
        )
    return read_run(run.path)


def check_devices(run: Run) -> Finding:
    """Check that no learner has fallen back to the CPU."""
    events = [event for learner in run.learners for event in learner.events]
    devices = [event["device"] for event in events if "device" in event]
    precisions = {event["precision"] for event in events if event["event"] == "started"}
    passed = bool(devices) and all(device.startswith("cuda") for device in devices)
    return Finding("device", passed, f"{', '.join(devices)} in {', '.join(precisions)}")


def check_mode(run: Run) -> Finding:
    """Check that no learner has given up a graph. Each has compared its replays with the eager code."""
    logs = (run.directory / names.learner_directory(learner.rank) / names.LOG_FILE for learner in run.learners)
    modes = {["none", *re.findall(r" mode: (.*)", log.read_text(errors="replace"))][-1] for log in logs}
    return Finding("mode", all(mode.endswith("GPU with CUDA graphs") for mode in modes), " | ".join(sorted(modes)))


def check_gossip(run: Run) -> Finding:
    """Check that each learner has mixed, has refused nothing, and has stayed close to the other."""
    records = [mapping(learner.last, "gossip") for learner in run.learners]
    mixes = min(record.get("mixes", 0) for record in records)
    refused = sum(edge["refused"] for record in records for edge in record.get("edges", ()))
    distances = [record.get("relativeDisagreement") for record in records]
    distance = max(float("inf") if each is None else each for each in distances)
    details = f"{mixes} mixes or more each, {refused} refused, disagreement {distance:.3f} (at most {MAX_DISAGREEMENT})"
    return Finding("gossip", mixes > 0 and not refused and distance <= MAX_DISAGREEMENT, details)


def check_learning(case: Case, run: Run) -> Finding:
    """Check that the final model has learned, and that no update was skipped."""
    if case.min_return is not None:
        name, least = "return", case.min_return
        value = mapping(run.card, "evaluation", "sampled").get("meanReturn", float("nan"))
    else:
        name, least = "critic's explained variance", MIN_EXPLAINED_VARIANCE
        plan = players.open_plan(run.directory)
        with players.Player(plan.spec, 8) as player:
            players.load_newest(player, run.directory, plan)
            played = model_checks.play(player, model_checks.PLAYED_STEPS)
        value = model_checks.measure_explained_variance(played, plan.spec.hyperparameters.discount)
    skipped = sum(learner.last.get("skippedUpdates", 0) for learner in run.learners)
    details = f"{name} {value:.2f} (at least {least})" + (f", {skipped} skipped updates" if skipped else "")
    return Finding("learning", value >= least and not skipped, details)


def check_agreement(run_dir: Path, device: torch.device) -> Finding:
    """Check that the run's model has the CPU's outputs and gradient on `device`, in the precision of its training."""
    plan = players.open_plan(run_dir)
    with players.Player(plan.spec, 8) as player:
        players.load_newest(player, run_dir, plan)
        observations = model_checks.play(player, 4 * model_checks.COMPARED_STEPS).observations
        of_encoders = model_checks.measure_encoder_difference(player, device) if plan.spec.policy.encoders else None
    dtype = choose_compute_type(plan.spec.precision, device, convolutional=player.policy.is_convolutional)
    difference, most = (
        model_checks.measure_difference(player.policy, observations, device, dtype),
        MAX_DIFFERENCE[dtype],
    )
    details = f"outputs and gradient differ from the CPU's by {difference:.2%} (at most {most:.0%})"
    if of_encoders is not None:
        details += f", the encoder's features by {of_encoders:.2%}"
    return Finding("agreement", difference <= most and (of_encoders or 0.0) <= most, details)


def check_resume(before: Run, after: Run, learning: Finding) -> Finding:
    """Check that each learner has restored its training on the GPU, and that the model has kept what it had learned."""
    restored = [
        event["globalSteps"]
        for earlier, later in zip(before.learners, after.learners, strict=True)
        for event in later.events[len(earlier.events) :]
        if event["event"] in ("resumed", "joined") and event["device"].startswith("cuda")
    ]
    steps = min(restored, default=0)
    # A learner ends with a neighbour that has finished, so its parameters may lack the last updates.
    is_whole = steps >= MIN_RESTORED_SHARE * before.spec["totalSteps"]
    passed = len(restored) == len(before.learners) and is_whole and learning.passed
    return Finding("resume", passed, f"{len(restored)} learners from step {steps:,}, then {learning.details}")


def _measure_speed(run: Run) -> float:
    """Return the ring's steps per second after each learner's first update, which includes the start of cuDNN."""
    return math.fsum(compute_rate(learner, "steps") for learner in run.learners if len(learner.train) > 1)
