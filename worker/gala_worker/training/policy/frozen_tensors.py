"""The frozen tensors that a learner must send after all.

Messages leave frozen tensors out, which is right only if they are equal in all learners and stay frozen. Each learner
decides this by itself from the run's code, so all come to the same answer in whatever order they start.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import safetensors.torch
import torch
from torch import Tensor

from gala.errors import SimulatorError
from gala.support import atomic
from gala_worker.checkpointing.frozen_weights import ROUNDING, compute_fingerprint, make_waves
from gala_worker.model import PolicyNetwork
from gala_worker.model.actor import read_tensors
from gala_worker.model.networks import encoders
from gala_worker.model.networks.unfreezing import unfreezes_elsewhere
from gala_worker.system.user_code.user_modules import import_object, import_user_module
from gala_worker.training.policy.fresh_policy import Blueprint, FreshPolicy

log = logging.getLogger(__name__)

FINGERPRINTS_FILE: Final = ".fingerprints"
"""In the folder of the first rank that acts: those of its second build. A cache for the learners on the same disk."""
WAIT_SECONDS: Final = 60.0


def classify_frozen_tensors(fresh: FreshPolicy, policy: PolicyNetwork, *, is_first: bool, folder: Path | None) -> None:
    """Set `thawed_tensors` and `sent_tensors` of a newly built policy, and update its `frozen_tensors`.

    Args:
        is_first: this is the first rank that acts. Only it checks the encoders.
        folder: that rank's, if the run has one.
    Raises:
        SimulatorError: an encoder differs between builds, or a tensor that has no average.
    """
    has_encoders = policy.encoders is not None
    if not (policy.frozen_tensors or has_encoders):
        return
    # Only these have an average.
    floats = {
        name
        for name, tensor in read_tensors(policy).items()
        if name in policy.frozen_tensors
        and not name.startswith(encoders.PREFIX)
        and (tensor.dtype, tensor.layout) == (torch.float32, torch.strided)
        and tensor.isfinite().all()
    }
    if (parameters := floats & dict(policy.named_parameters()).keys()) and _may_unfreeze(fresh.blueprint):
        policy.thawed_tensors = frozenset(parameters)
        policy.frozen_tensors -= parameters
        policy.sent_tensors -= parameters
    if (policy.frozen_tensors or has_encoders) and not is_first and folder is not None and folder.is_dir():
        _wait_for(folder / FINGERPRINTS_FILE)  # also so that a short run does not end before the first rank begins
    if not (is_first and has_encoders) and all(name.startswith(encoders.PREFIX) for name in policy.frozen_tensors):
        return
    if not (differing := _list_differing(fresh, compute_fingerprints(policy), is_first, folder)):
        return
    if name := next((name for name in differing if name.startswith(encoders.PREFIX)), None):
        raise SimulatorError(
            f"{encoders.FIELD}: the tensor {name} differs each time the encoder is built, so each learner would see "
            "other features; load its numbers from a file, or draw them from a generator with a fixed seed"
        )
    if floats.intersection(differing):
        # All of them: a small tensor may be equal by chance in one learner's comparison and not in another's.
        policy.sent_tensors = policy.frozen_tensors & floats
        log.info("messages hold the frozen tensors, since %s differs each time the network is built", differing[0])
    if (others := [name for name in differing if name not in floats]) and fresh.blueprint.spec.learners > 1:
        raise SimulatorError(
            f"spec.policy.network: the frozen tensor {others[0]} differs each time the network is built, and learners "
            "cannot average it; draw it in the constructor from a generator with a fixed seed"
        )


def _wait_for(file: Path) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not file.exists() and time.monotonic() < deadline:
        time.sleep(0.1)  # another process writes it, perhaps on another machine


def _list_differing(fresh: FreshPolicy, ours: dict[str, Tensor], is_first: bool, folder: Path | None) -> list[str]:
    """Return the tensors that have other fingerprints in a new process. One such process serves the whole run."""
    if folder is not None:  # a resumed first rank too, because the others find the file and do not wait for it
        with suppress(OSError, safetensors.SafetensorError):
            known = safetensors.torch.load((folder / FINGERPRINTS_FILE).read_bytes())
            if all(name in known and not _differ(name, own, known[name]) for name, own in ours.items()):
                return []
    theirs = fresh.ask(compute_fingerprints) or {}
    differing = [name for name, own in ours.items() if name in theirs and _differ(name, own, theirs[name])]
    if folder is not None and is_first:
        with suppress(OSError):
            atomic.replace(
                folder / FINGERPRINTS_FILE, safetensors.torch.save({} if differing else theirs), durable=False
            )
    return differing


def compute_fingerprints(policy: PolicyNetwork) -> dict[str, Tensor]:
    """Return for each frozen tensor and each encoder's output float64 [3]: its norm and two fixed projections."""
    frozen = {name: tensor for name, tensor in read_tensors(policy).items() if name in policy.frozen_tensors}
    frozen |= {} if policy.encoders is None else policy.encoders.list_trial_features()
    waves = make_waves()
    return {name: compute_fingerprint([each], waves) for name, each in frozen.items() if each.layout is torch.strided}


def _differ(name: str, one: Tensor, other: Tensor) -> bool:
    tolerance = encoders.MAX_RELATIVE_ERROR if name.endswith(encoders.OUTPUT) else ROUNDING
    return bool((one - other).abs().max() > tolerance * one[0])


def _may_unfreeze(blueprint: Blueprint) -> bool:
    """Return whether the code of the run's networks, environment or callbacks may unfreeze parameters."""
    spec, networks = blueprint.spec, blueprint.custom_networks
    hooks = [each.id for each in spec.callbacks or ()] + [each.id for each in spec.environment.wrappers or ()]
    roots: list[object] = []
    for name in (*networks, spec.environment.id, *hooks):
        with suppress(SimulatorError):  # reported where it is used
            if ":" in name:
                roots.append(import_user_module("", name))
                roots.append(import_object("", name))  # a notebook's class is in no module
    return unfreezes_elsewhere(roots, [import_object("spec.policy.network", name) for name in networks])
