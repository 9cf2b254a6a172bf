"""The frozen tensors that a learner must send after all.

Messages leave frozen tensors out, which is right only if they are equal in all learners and stay frozen. Each learner
decides this by itself from the run's code, so all come to the same answer in whatever order they start.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor

from gala.errors import SimulatorError
from gala_worker.model import ActorCritic
from gala_worker.model.actor import read_tensors
from gala_worker.model.networks.unfreezing import unfreezes_elsewhere
from gala_worker.system.user_modules import import_object, import_user_module
from gala_worker.training.fresh_policy import Blueprint

log = logging.getLogger("gala_worker.model.frozen")  # its warnings are notices

FROZEN_TENSORS_DIFFER: Final = "FrozenTensorsDiffer"
"""The kind of the notice that the network's constructor gives other frozen tensors in each process."""
ROUNDING: Final = 1e-4
"""The relative difference up to which two tensors are equal. Results may depend on the number of threads."""
_CHUNK: Final = 1 << 20


def classify_frozen_tensors(blueprint: Blueprint, policy: ActorCritic) -> None:
    """Set `thawed_tensors` and `sent_tensors` of a newly built policy, and update its `frozen_tensors`."""
    if not policy.frozen_tensors:
        return
    # Only these have an average.
    floats = {
        name
        for name, tensor in read_tensors(policy).items()
        if name in policy.frozen_tensors
        and (tensor.dtype, tensor.layout) == (torch.float32, torch.strided)
        and tensor.isfinite().all()
    }
    if (parameters := floats & dict(policy.named_parameters()).keys()) and _may_unfreeze(blueprint):
        policy.thawed_tensors = frozenset(parameters)
        policy.frozen_tensors -= parameters
        policy.sent_tensors -= parameters
    if not policy.frozen_tensors or (theirs := blueprint.ask(compute_fingerprints)) is None:
        return
    ours = compute_fingerprints(policy)
    differing = [name for name, own in ours.items() if name in theirs and _differ(own, theirs[name])]
    if not differing:
        return
    if floats.intersection(differing):
        # All of them: a small tensor may be equal by chance in one learner's comparison and not in another's.
        policy.sent_tensors = policy.frozen_tensors & floats
    others = [name for name in differing if name not in floats]
    effect = "cannot be averaged, so learners keep different ones and their average is wrong"
    log.warning(
        "spec.policy.network: the frozen tensor %s differs each time the network is built, and %s; draw it in the "
        "constructor from a generator with a fixed seed",
        (others or differing)[0],
        effect if others else "learners therefore send and average their frozen tensors",
        extra={"notice_kind": FROZEN_TENSORS_DIFFER},
    )


def compute_fingerprints(policy: ActorCritic) -> dict[str, Tensor]:
    """Return for each frozen tensor float64 [3]: its norm and two fixed projections."""
    fingerprints = {}
    for name, tensor in read_tensors(policy).items():
        if name in policy.frozen_tensors and tensor.layout is torch.strided:
            numbers = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).detach().flatten()
            sums = torch.zeros(3, dtype=torch.float64)
            for chunk in torch.split(numbers, _CHUNK):
                values = chunk.to("cpu", torch.float64).nan_to_num(0.5, 2.0, -2.0)
                angles = torch.arange(len(values), dtype=torch.float64)
                sums += torch.stack((values @ values, values @ angles.cos(), values @ angles.sin()))
            sums[0] = sums[0].sqrt()
            fingerprints[name] = sums
    return fingerprints


def _differ(one: Tensor, other: Tensor) -> bool:
    return bool((one - other).abs().max() > ROUNDING * one[0])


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
