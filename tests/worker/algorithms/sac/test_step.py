"""GALA-SAC's gradient step, against the paper's formulas and for both of its implementations."""

import copy

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box
from torch.distributions import Normal, TanhTransform, TransformedDistribution
from torch.profiler import profile

from gala.spec import Hyperparameters, Policy
from gala_worker.algorithms.sac import step as sac
from gala_worker.algorithms.sac import value_curve
from gala_worker.algorithms.sac.gradient import SacGradient
from gala_worker.algorithms.sac.minibatch import Minibatch
from gala_worker.backends.cpu import mlp_gradient
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.system.hardware.backend import Backend

OBSERVATIONS, ACTIONS, SIZE = 5, 3, 24
RATE = 1e-2
POLICIES = {
    "tanh": {"hiddenSizes": [8, 6], "critic": {"hiddenSizes": [12, 10]}},
    "relu": {"hiddenSizes": [8], "activation": "relu", "critic": {"hiddenSizes": [12, 9, 10]}},
    "one layer": {"hiddenSizes": [8, 8, 8], "critic": {"hiddenSizes": [16]}},
    "autograd": {"hiddenSizes": [8], "activation": "elu", "headSizes": [7], "critic": {"hiddenSizes": [12]}},
}


def make_learner(settings, backend=None, **hyper):
    """Return an untypical policy, in which no term is negligible, with its flat state and its update."""
    spaces = Box(-9, 9, (OBSERVATIONS,)), Box(-2, 7, (ACTIONS,))
    policy = make_policy(*spaces, Policy.model_validate(settings), seed=1, algorithm="GALA-SAC")
    flat = FlatState(policy, policy.gossiped_buffers())
    flat.vector.add_(0.2 * torch.randn(len(flat.vector), generator=torch.Generator().manual_seed(2)))
    policy.critics.log_temperature.data.fill_(-1.0)
    return policy, flat, sac.SAC(policy, flat, Hyperparameters(maxGradientNorm=1000, **hyper), backend or CpuBackend())


def make_batch(seed, size=SIZE, excess=1.0):
    rng = np.random.default_rng(seed)
    inputs, noise, rewards = (rng.normal(size=it) for it in ((2 * size, OBSERVATIONS), (2 * size, ACTIONS), size))
    arrays = inputs, inputs, rng.uniform(-1, 1, (size, ACTIONS)), rewards, rng.choice([0, 0.9], size), noise
    return Minibatch(*(torch.tensor(each, dtype=torch.float32) for each in arrays), excess)


class Oracle:
    """Soft actor-critic in float64, with one critic at a time, torch's distributions and an Adam for each loss."""

    def __init__(self, policy, target_entropy=-1.0):
        self.target_entropy, self.curvature, self.bent = target_entropy, None, 0
        self.policy = policy = copy.deepcopy(policy).double()
        critics = policy.critics
        actor = [each for name, each in policy.named_parameters() if not name.startswith("critics.")]
        self.groups = critics.online, actor, [critics.log_temperature]
        self.optimizers = [torch.optim.Adam(group, RATE, eps=1e-5) for group in self.groups]

    def act(self, inputs, noise):
        policy = self.policy
        features = policy.trunk(inputs)
        mean, encoded = policy.policy_head((policy.policy_layers or torch.nn.Identity())(features)).chunk(2, 1)
        normal, tanh = Normal(mean, (3.5 * encoded.tanh() - 1.5).exp()), TanhTransform(cache_size=1)
        self.means = mean
        actions = tanh(mean + normal.scale * noise)
        return actions, TransformedDistribution(normal, tanh, validate_args=False).log_prob(actions).sum(1)

    @staticmethod
    def evaluate(tensors, which, inputs, actions):
        hidden = torch.cat((inputs, actions), 1)
        for index in range(0, len(tensors) - 2, 2):
            hidden = (hidden @ tensors[index][which] + tensors[index + 1][which]).relu()
            hidden = hidden / (hidden.square().mean(1, keepdim=True) + 1e-8).sqrt()
        return (hidden @ tensors[-2][which] + tensors[-1][which])[:, 0]

    def decode(self, outputs):
        if not self.curvature:
            return outputs
        knee = 1 / self.curvature
        self.bent += int((outputs < -knee).sum())
        return torch.where(outputs < -knee, -knee * (-outputs / knee - 1).exp(), outputs)

    def step(self, batch, pull=None):
        batch, critics = Minibatch(*(each.double() for each in batch[:-1]), batch.excess), self.policy.critics
        (before, after), (noise, next_noise) = batch.actor_inputs.chunk(2), batch.noise.chunk(2)
        alpha = float(critics.log_temperature.detach().exp())
        actions, log_probs = self.act(after, next_noise)
        following = torch.minimum(*(self.evaluate(critics.target, it, after, actions) for it in (0, 1)))
        outputs = torch.stack([self.evaluate(critics.online, it, before, batch.actions) for it in (0, 1)])
        knee = np.clip(value_curve.KNEE_FACTOR * float(outputs.detach().abs().median()), 1, 32)
        wanted = (1 - 1 / batch.excess) / knee
        self.curvature = wanted if self.curvature is None else 0.99 * self.curvature + 0.01 * wanted
        target = (batch.rewards + batch.discounts * (self.decode(following) - alpha * log_probs)).detach()
        values = self.decode(outputs)
        (slopes,) = torch.autograd.grad(values.sum(), outputs, retain_graph=True)
        errors = ((values - target) / slopes).square().mean(1)
        actions, log_probs = self.act(before, noise)
        value = sum(self.evaluate(critics.online, it, before, actions) for it in (0, 1)) / 2
        pulled = 0 if pull is None else (0.3 * actions**2 + pull * self.means**2).sum(1)
        losses = (
            sum(errors) / 2,
            (alpha * log_probs - value + pulled).mean(),
            -(critics.log_temperature * (log_probs.detach() + self.target_entropy * ACTIONS)).mean(),
        )
        for loss, group in zip(losses, self.groups, strict=True):
            for parameter, gradient in zip(group, torch.autograd.grad(loss, group), strict=True):
                parameter.grad = gradient
        for optimizer in self.optimizers:
            optimizer.step()
        for old, new in zip(critics.target, critics.online, strict=True):
            old.copy_((1 - sac.TARGET_RATE) * old + sac.TARGET_RATE * new.detach())
        return [float(each.detach()) for each in (losses[0], losses[1], -log_probs.mean())]


@pytest.mark.parametrize("name", POLICIES)
@pytest.mark.parametrize(
    ("excesses", "pulls", "entropy"),
    [((1, 1, 1), (None,) * 3, None), ((50, 2, 1), (0.7, 0, 3), -2.5)],
    ids=["plain", "penalties-and-pull"],
)
def test_gradient_steps_follow_the_formulas(name, excesses, pulls, entropy, monkeypatch):
    monkeypatch.setattr(value_curve, "KNEE_FACTOR", 0.9)  # many outputs are then on each side of the knee
    policy, flat, update = make_learner(POLICIES[name], targetEntropy=entropy)
    if entropy:
        for tensors in (policy.critics.online, policy.critics.target):
            tensors[-1].data.sub_(2)
    oracle = Oracle(policy, entropy or -1)
    assert isinstance(update.gradient, mlp_gradient.MlpGradient) == (name != "autograd")
    for seed, size in enumerate((SIZE, SIZE, 10)):
        batch, update.pull = make_batch(seed, size, excesses[seed]), pulls[seed]
        expected = oracle.step(batch, pulls[seed])
        update.step(batch, RATE)
        assert [float(each) for each in update.gradient.losses] == pytest.approx(expected, 1e-3, 1e-4)
        gradient = torch.cat([each.grad.flatten() for each in oracle.policy.parameters()])
        torch.testing.assert_close(flat.gradient, gradient.float(), atol=2e-4, rtol=2e-3)
    assert (oracle.bent > SIZE) == bool(entropy)
    for key, expected in oracle.policy.state_dict().items():
        torch.testing.assert_close(policy.state_dict()[key], expected.float(), atol=RATE / 10, rtol=0, msg=key)


@pytest.mark.parametrize("name", ["tanh", "relu", "one layer"])
def test_the_hand_written_gradient_equals_autograds(name):
    results = []
    for backend in (Backend(torch.device("cpu")), CpuBackend()):
        _, flat, update = make_learner(POLICIES[name], backend)
        update.cooling = 0.3
        flat.gradient.fill_(torch.nan)
        update.differentiate(make_batch(1))
        results.append((type(update.gradient), update.gradient.losses, flat.gradient))
    kinds, losses, gradients = zip(*results, strict=True)
    assert kinds == (SacGradient, mlp_gradient.MlpGradient)
    torch.testing.assert_close(*losses)
    torch.testing.assert_close(*gradients, atol=2e-5, rtol=1e-4)


def test_the_errors_cancel_at_the_mean_of_the_targets():
    curve = value_curve.ValueCurve(torch.device("cpu"))
    curvature = curve.follow(torch.zeros(4), curve.choose_bend(1e9))
    targets = torch.tensor([1.0] * 999 + [-20_000.0])
    output = -1 - (-targets.mean()).log()
    assert float(value_curve.decode(output, curvature)) == pytest.approx(-19.001)
    assert float(value_curve.compute_errors(output.expand(1000), targets, curvature).mean()) == pytest.approx(
        0, abs=1e-5
    )


def test_the_gradient_of_a_rare_penalty_is_not_clipped():
    _, flat, update = make_learner(POLICIES["tanh"])
    batch = make_batch(1, excess=2000.0)
    batch.rewards[3] = -80_000
    update.step(batch, RATE)
    assert flat.gradient.norm() > 1000
    torch.testing.assert_close(update.optimizer.state["optimizer.average"], 0.1 * flat.gradient)


def test_a_gradient_that_is_not_finite_changes_no_parameter():
    _, flat, update = make_learner(POLICIES["tanh"])
    batch, before = make_batch(1), flat.trainable.clone()
    batch.rewards[3] = torch.inf
    assert not np.isfinite(float(update.step(batch, RATE)))
    assert torch.equal(flat.trainable, before)
    assert flat.vector.isfinite().all()


def test_an_image_network_learns_at_a_lower_rate():
    spaces = Box(0, 1, (1, 10, 10)), Box(-1, 1, (ACTIONS,))
    policy = make_policy(*spaces, Policy(), seed=1, algorithm="GALA-SAC")
    flat, inputs = (
        FlatState(policy, policy.gossiped_buffers()),
        torch.rand(2 * SIZE, 100, generator=torch.Generator().manual_seed(1)),
    )
    update, before = sac.SAC(policy, flat, Hyperparameters(maxGradientNorm=1000), CpuBackend()), flat.tensors()
    update.step(make_batch(1)._replace(actor_inputs=inputs, critic_inputs=inputs), RATE)
    changes = {name: float((each - before[name]).abs().max()) for name, each in flat.tensors().items()}
    for part, factor in {
        "trunk": sac.TRUNK_RATE,
        "critic_trunk": sac.TRUNK_RATE,
        "policy_head": 1,
        "critics": 1,
    }.items():
        largest = max(change for name, change in changes.items() if name.startswith(f"{part}."))
        assert largest == pytest.approx(factor * RATE, rel=0.3)  # Adam's first step, less for its epsilon


@pytest.mark.slow
@pytest.mark.parametrize(("name", "allocates"), [("default", False), ("autograd", True)])
def test_a_step_of_the_built_in_network_allocates_nothing_but_scalars(name, allocates):
    _, _, update = make_learner(POLICIES.get(name, {}))
    update.step(batch := make_batch(1, 128), RATE)
    with profile(profile_memory=True) as profiler:
        update.step(batch, RATE)
    assert (max(event.self_cpu_memory_usage for event in profiler.events()) > 16) == allocates


def test_densities_of_sampled_actions_equal_those_of_the_update():
    policy, _, _ = make_learner(POLICIES["tanh"])
    parameters = 0.3 * torch.randn(50, 2 * ACTIONS, generator=torch.Generator().manual_seed(1))
    noise = torch.randn(50, ACTIONS, generator=torch.Generator().manual_seed(3))
    actions, log_probs = policy.actions.reparameterise(parameters, noise)
    torch.testing.assert_close(policy.actions.sample(parameters, torch.Generator().manual_seed(3)), actions)
    torch.testing.assert_close(policy.actions.log_prob(parameters, actions), log_probs, atol=1e-2, rtol=0)
    np.testing.assert_allclose(policy.actions.to_environment(actions), 2.5 + 4.5 * actions, atol=1e-5)
