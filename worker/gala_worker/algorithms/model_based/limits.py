"""GALA-MB's model of the limited values, and the cost of imagined steps that come too near a bound.

A learner fits it to its own steps, and neither sends nor stores it. So limits may change between two starts, and a
model is the same with and without them. Values are peaks (`gala.formats.limits.Bound`), in standard deviations.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from gala.formats.limits import CONTROLLER_FAILED, Bound
from gala_worker.algorithms.model_based.actuator import Actuator
from gala_worker.algorithms.model_based.fitting import Examples, predict_segments, predict_steps
from gala_worker.algorithms.optimizers.averaged import AveragedAdam
from gala_worker.model.networks.world import MEMBERS, Ensemble, World, WorldPredictor
from gala_worker.system.hardware.backend import Backend
from gala_worker.system.hardware.transfer import upload

FITS: Final = 64
FIRST_FITS: Final = 256
FIT_STEPS: Final = 128
"""Its gradient steps in each round and in its first, and each member's steps in one."""
RATE: Final = 4e-3
MAX_NORM: Final = 100.0
MARGIN: Final = 2.0
HIGH_SHARE: Final = 0.05
"""The margin is in units of the root mean square error on held-out steps: at the end of a segment, for this share of
the highest peaks. Those are rare and partly chance, so their error can be several times the usual one."""
COST: Final = 10.0
"""In reward sizes, for a step that is one standard deviation beyond what is allowed."""


class Allowance(NamedTuple):
    """A round's numbers [P] for each bound."""

    most: Tensor
    margin: Tensor
    floor: Tensor
    """The lowest allowed peak. A flag, or a value that rests on its bound, cannot keep a margin."""
    presence: Tensor
    """The share of the steps that have the value."""


class LimitModel:
    """Predicts each bound's peak, and whether a step has it, from the arguments of `WorldPredictor.judge`."""

    def __init__(self, world: World, actuator: Actuator, bounds: Sequence[Bound], backend: Backend) -> None:
        self._world, self._actuator, self._bounds, self._backend = world, actuator, bounds, backend
        self._fits = FIRST_FITS
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            self._network = Ensemble(world.rewards.linear.shape[1], 2 * len(bounds)).to(world.value_offset.device)
        self._adam = AveragedAdam(self._network.parameters(), backend, rate=0.1)
        self._fit_step = backend.compile(self._fit_once, "the fit of the limits")
        self._steps: _Steps | None = None

    def fit(self, examples: Examples, peaks: Tensor, rng: np.random.Generator, caution: float) -> Allowance | None:
        """Learn from a round's examples and their peaks [LENGTH, N, P]. Return None while there is nothing to keep."""
        if all(bound.key == CONTROLLER_FAILED for bound in self._bounds) and not (peaks > 0).any():
            return None
        with torch.no_grad():
            model = WorldPredictor(self._world, learns=False)
            shared = Examples(*(each.unsqueeze(1).expand(-1, MEMBERS, *each.shape[1:]) for each in examples))
            following, move = predict_steps(model, shared)
            *_, (last, last_move) = predict_segments(model, shared, self._actuator)
            peaks, is_held_out = peaks.flatten(0, 1), shared.is_held_out.transpose(0, 1).flatten(1)
            is_known, mean = ~peaks.isnan(), peaks.nanmean(0).nan_to_num()
            size = (peaks - mean).square().nanmean(0).sqrt().nan_to_num().maximum(1e-6 * mean.abs()).clamp(min=1e-30)
            values = ((peaks - mean) / size).nan_to_num()
            steps = _Steps(torch.cat((following, *move), -1), values, is_known.float(), ~is_held_out)
            self._steps = self._backend.hold(steps, self._steps)
        for rows in rng.integers(len(peaks), size=(self._fits, FIT_STEPS)):
            self._fit_step(torch.from_numpy(rows))
        self._fits, counts, ends = FITS, is_known & is_held_out.unsqueeze(-1), slice(-last.shape[1], None)
        error = self._measure_error(steps.inputs, values, counts)
        is_high = (peaks[ends] >= peaks.nanquantile(1 - HIGH_SHARE, 0)) & shared.exists[-1].unsqueeze(-1)
        ahead = self._measure_error(torch.cat((last, *last_move), -1), values[ends], counts[:, ends] & is_high)
        most = upload(np.array([bound.most for bound in self._bounds], np.float32), peaks.device)
        margin, floor = caution * MARGIN * ahead.maximum(error), values.amin(0) + error
        return Allowance(((most - mean) / size).nan_to_num(), margin, floor, steps.is_known.mean(0))

    def _measure_error(self, inputs: Tensor, values: Tensor, counts: Tensor) -> Tensor:
        """Return the root mean square error [P] for `inputs` [E, M, I], on the entries that `counts` [E, M, P] has."""
        errors = self._network.bind(learns=False)(inputs).chunk(2, -1)[0] - values
        return (torch.where(counts, errors.square(), 0).sum((0, 1)) / counts.sum((0, 1)).clamp(min=1)).sqrt()

    def _fit_once(self, rows: Tensor) -> Tensor:
        return self._adam.step(partial(self._compute_loss, rows), RATE, MAX_NORM)[0]

    def _compute_loss(self, rows: Tensor) -> Tensor:
        assert self._steps is not None
        inputs, values, is_known, learns = (
            each.index_select(axis, rows) for each, axis in zip(self._steps, (1, 0, 0, 1), strict=True)
        )
        predicted, logits = self._network.bind(learns=True)(inputs).chunk(2, -1)
        of_presence = functional.binary_cross_entropy_with_logits(logits, is_known.expand_as(logits), reduction="none")
        return (((predicted - values).square() * is_known + of_presence) * learns.unsqueeze(-1)).mean()

    def charge(self, inputs: Tensor, lasts: Tensor, allowance: Allowance, players: int = 1) -> Tensor:
        """Return the mean cost of a step [E, K, N] for K `players`, of which the last of several is the controller.

            cost = COST x max(0, peak - allowed)
            allowed = c - margin if the controller's peak c in the same step is above the bound,
                      else max(c, bound - margin)

        Args:
            inputs: [E, H, K N, I]
            lasts: [E, H, K N], the chance that each step is made.
        """
        outputs = self._network.bind(learns=False)(inputs.flatten(1, 2)).view(
            *lasts.shape[:2], players, -1, 2, len(self._bounds)
        )
        peaks, logits = outputs.unbind(-2)
        own, allowed = peaks[:, :, -1:].detach(), allowance.most - allowance.margin
        if players > 1:
            allowed = torch.where(own > allowance.most, own - allowance.margin, own.maximum(allowed))
        beyond = (peaks - allowed.maximum(allowance.floor)).relu()
        weights = (logits.detach().sigmoid() / allowance.presence).clamp(max=1) * (allowance.presence > 0)
        return COST * ((beyond * weights.nan_to_num()).sum(-1) * lasts.view(beyond.shape[:-1])).mean(1)


class _Steps(NamedTuple):
    inputs: Tensor
    """[E, M, I]"""
    values: Tensor
    is_known: Tensor
    """[M, P]"""
    learns: Tensor
    """[E, M]"""
