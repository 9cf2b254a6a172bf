"""Action masks in distributions and in every kind of network, against torch.distributions and unmasked policies."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch import nn

from gala.errors import SimulatorError
from gala.spec import Policy
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.environments.spaces.packing import MaskedSpace, PackedSpace
from gala_worker.model import make_policy
from gala_worker.model.batch import forward_batch
from gala_worker.model.distributions import MASKED_LOGIT, make_distribution, mask_logits

pytestmark = pytest.mark.usefixtures("one_compute_thread")

T, B = 3, 4
VECTOR = spaces.Box(-1.0, 1.0, (3,), np.float32)
IMAGE = spaces.Box(0, 255, (1, 37, 36), np.uint8)
DEPTH = spaces.Box(0.0, 9.0, (2, 36, 36), np.float32)
SMALL = spaces.Box(0, 255, (1, 11, 13), np.uint8)
ACTIONS = spaces.MultiDiscrete([3, 4])


def random_masks(sizes, *batch):
    """Return masks that forbid at least one option of each choice, and allow at least one."""
    ranks = [torch.rand(*batch, size).argsort(-1) for size in sizes]
    return torch.cat([rank < torch.randint(1, rank.shape[-1], (*batch, 1)) for rank in ranks], -1)


@pytest.mark.parametrize(("space", "sizes"), [(spaces.Discrete(5), [5]), (ACTIONS, [3, 4])], ids=str)
def test_masked_distributions_equal_torch_s_over_the_legal_actions(space, sizes):
    torch.manual_seed(0)
    distribution = make_distribution(space)
    logits, mask = (3 * torch.randn(50, sum(sizes))).requires_grad_(), random_masks(sizes, 50)
    masked = mask_logits(logits, mask)
    actions = distribution.sample(masked)
    ours = distribution.log_prob(masked, actions), distribution.entropy(masked)
    parts = logits.masked_fill(~mask, -torch.inf).split(sizes, -1)
    oracles = [torch.distributions.Categorical(logits=part) for part in parts]
    chosen = actions.reshape(50, -1).unbind(-1)
    theirs = (
        sum(oracle.log_prob(action) for oracle, action in zip(oracles, chosen, strict=True)),
        sum(oracle.entropy() for oracle in oracles),
    )
    for value, expected in zip(ours, theirs, strict=True):
        torch.testing.assert_close(value, expected)
        gradient, wanted = (torch.autograd.grad(each.sum(), logits, retain_graph=True)[0] for each in (value, expected))
        torch.testing.assert_close(gradient, wanted)
        assert not gradient[~mask].any()
    assert torch.equal(distribution.mode(masked).reshape(50, -1), torch.stack([each.mode for each in oracles], -1))


def test_samples_have_the_renormalised_frequencies():
    logits = torch.tensor([0.1, 0.6, 0.3]).log().expand(20_000, 3)
    masked = mask_logits(logits, torch.tensor([True, False, True]))
    counts = make_distribution(spaces.Discrete(3)).sample(masked, torch.Generator().manual_seed(0)).bincount()
    assert counts[1] == 0
    assert counts[0] / 20_000 == pytest.approx(0.25, abs=0.015)


@pytest.mark.parametrize("logit", [-torch.inf, -1e35, torch.nan])
def test_a_diverged_network_still_takes_the_legal_action(logit):
    distribution = make_distribution(spaces.Discrete(3))
    masked = mask_logits(torch.tensor([[torch.nan, logit, torch.inf]]), torch.tensor([[False, True, False]]))
    assert distribution.sample(masked).tolist() == distribution.mode(masked).tolist() == [1]


def test_the_empty_mask_of_a_terminal_observation_gives_finite_values_and_no_gradient():
    distribution, logits = make_distribution(ACTIONS), torch.randn(2, 7, requires_grad=True)
    masked = mask_logits(logits, torch.zeros(2, 7, dtype=torch.bool))
    total = distribution.log_prob(masked, distribution.sample(masked)) + distribution.entropy(masked)
    assert total.isfinite().all()
    assert not torch.autograd.grad(total.sum(), logits)[0].any()


def sample_rows(space, num):
    space.seed(0)
    if isinstance(space, PackedSpace):
        return space.pack({name: sample_rows(part, num) for name, part in space.parts.items()})
    return np.stack([space.sample() for _ in range(num)])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(
    ("inner", "options"),
    [
        (VECTOR, {}),
        (VECTOR, {"recurrent": True, "normalizeObservations": False}),
        (IMAGE, {"normalizeImages": True}),
        (DEPTH, {}),
        (SMALL, {}),
        (PackedSpace({"camera": IMAGE, "depth": DEPTH, "map": SMALL, "speed": VECTOR}), {}),
        (SMALL, {"network": "masknets:linear"}),
    ],
    ids=["vector", "recurrent", "image", "float-image", "small-image", "multi-input", "custom"],
)
def test_a_mask_changes_only_the_logits_of_illegal_actions(monkeypatch, inner, options, dtype):
    """The masked policy has the tensors of the unmasked one, so the mask is neither normalised nor an input."""
    module = SimpleNamespace(__file__="masknets.py", linear=lambda space: nn.Sequential(nn.Flatten(), nn.LazyLinear(5)))
    monkeypatch.setitem(sys.modules, "masknets", module)
    torch.manual_seed(0)
    space, masks, plain_rows = MaskedSpace(inner, 7), random_masks([3, 4], T * B), sample_rows(inner, T * B)
    results = []
    for observed, array in ((inner, plain_rows), (space, space.join(plain_rows, masks.numpy()))):
        policy, rows = make_policy(observed, ACTIONS, Policy.model_validate(options), seed=1), torch.as_tensor(array)
        policy.observe(rows)
        if policy.needs_calibration:
            policy.measure_images([rows])
        steps, starts = rows.unflatten(0, (T, B)), torch.zeros(B, dtype=torch.bool)
        cache = ActivationCache(policy, T, B, dtype)
        cache.begin()
        acted = torch.cat([cache.act(step, starts).parameters for step in steps])
        replays = cache.replay(), forward_batch(policy, steps, compute_type=dtype)
        results.append([acted, policy(rows).parameters, *(replay.parameters.flatten(0, 1) for replay in replays)])
    for plain, masked in zip(*results, strict=True):
        torch.testing.assert_close(masked, plain.masked_fill(~masks, MASKED_LOGIT))
    for parameters, values in replays:
        actions = policy.actions.sample(parameters)
        loss = (policy.actions.log_prob(parameters, actions) + policy.actions.entropy(parameters) + values).sum()
        assert all(gradient.isfinite().all() for gradient in torch.autograd.grad(loss, list(policy.parameters())))


@pytest.mark.parametrize("actions", [spaces.Discrete(4), spaces.MultiBinary(3)], ids=str)
def test_a_mask_that_does_not_fit_the_actions_is_refused(actions):
    with pytest.raises(SimulatorError, match="action mask of 3 entries does not fit"):
        make_policy(MaskedSpace(VECTOR, 3), actions, Policy(), seed=1)
