"""V-trace: off-policy targets for rollouts collected by an older policy (Espeholt et al. 2018, arXiv 1802.01561).

Shapes and the index t as in `returns`: [T, B], time first; transition t leads from `values[t]` to `values[t + 1]`.
pi is the target policy and mu the behaviour policy: ratio[t] = pi(a[t] | x[t]) / mu(a[t] | x[t]).

Equation 1, in the recursive form of remark 1:
    v[t] = V[t] + rho[t] * (r[t] + discount * V[t + 1] - V[t]) + discount * c[t] * (v[t + 1] - V[t + 1])
    rho[t] = min(rho_clip, ratio[t]),  c[t] = trace_decay * min(c_clip, ratio[t])
and the policy gradient is weighted with rho[t] * (r[t] + discount * v[t + 1] - V[t]) (section 4.2).
`trace_decay` is remark 2's lambda. With pi = mu, both clips at least 1 and no decay, v equals the n-step returns.

Episode ends are handled as in `returns`: a terminated step is not bootstrapped; a truncated one is bootstrapped from
`values[t + 1]`, the value of the episode's true final observation. Both cut the trace.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor


class VTrace(NamedTuple):
    """The critic's and the actor's targets; all float32 [T, B], without gradient, and 0 at invalid entries."""

    targets: Tensor
    """v, for the critic."""
    advantages: Tensor
    """The weights of the policy gradient, including the factor rho."""
    rhos: Tensor
    """The clipped ratios rho: 1 where both policies agree."""


@torch.no_grad()
def vtrace(
    target_log_prob: Tensor,
    behaviour_log_prob: Tensor,
    rewards: Tensor,
    values: Tensor,
    terminated: Tensor,
    truncated: Tensor,
    valid: Tensor,
    *,
    discount: float,
    rho_clip: float = 1.0,
    c_clip: float = 1.0,
    trace_decay: float = 1.0,
) -> VTrace:
    """Compute the V-trace targets and advantages of a rollout.

    Invalid entries (the dummy steps of autoreset) are ignored whatever they contain. The policy did not choose their
    actions, so a trace that reaches one stops there and bootstraps from `values[t]`.

    Shapes: target_log_prob (pi), behaviour_log_prob (mu), rewards float32 [T, B]; terminated, truncated, valid bool
    [T, B]; values float32 [T + 1, B]. The clips must be positive; `math.inf` disables one.
    """
    zero = rewards.new_zeros(())
    # At invalid entries, a log-ratio of -inf gives rho = c = 0 and replaces any NaN.
    ratios = torch.where(valid, target_log_prob - behaviour_log_prob, -torch.inf).exp()
    rhos = ratios.clamp(max=rho_clip)
    factors = ratios.clamp(max=c_clip) * (discount * trace_decay)
    # Select instead of multiplying by 0: values after an episode end and invalid entries may be NaN.
    bootstraps = torch.where(terminated, zero, discount * values[1:])
    errors = torch.where(valid, rhos * (rewards + bootstraps - values[:-1]), zero)
    is_cut = terminated | truncated | ~valid
    gains = torch.zeros_like(values)  # v - V
    following = gains[-1]
    for t in range(len(rewards) - 1, -1, -1):
        following = torch.where(is_cut[t], zero, following)
        following = torch.addcmul(errors[t], factors[t], following, out=gains[t])
    targets = torch.where(valid, values[:-1] + gains[:-1], zero)
    advantages = errors + rhos * discount * torch.where(is_cut, zero, gains[1:])
    return VTrace(targets, advantages, rhos)
