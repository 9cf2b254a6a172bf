"""The IMPALA wire format: rollouts survive a round trip, and malformed ones are rejected."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from gymnasium import spaces

from gala.errors import MessageError
from gala_worker.baselines.parameter_server.impala_rollouts import RolloutBatch, RolloutLayout
from gala_worker.model.distributions import make_distribution
from gala_worker.transport.messages import Reason

T, B, H = 3, 2, 4
ATARI = spaces.Box(0, 255, (4, 84, 84), np.uint8)
VECTOR = spaces.Box(-math.inf, math.inf, (5,), np.float32)
ACTIONS = {
    "discrete": spaces.Discrete(6),
    "box": spaces.Box(-1.0, 1.0, (2,), np.float32),
    "switches": spaces.MultiBinary(3),
    "choices": spaces.MultiDiscrete([2, 4]),
}


def layout(space: spaces.Box = VECTOR, actions: str = "discrete", *, recurrent: bool = False) -> RolloutLayout:
    return RolloutLayout(T, B, space, make_distribution(ACTIONS[actions]), state_size=H if recurrent else None)


def rollout(
    space: spaces.Box = VECTOR, actions: str = "discrete", *, recurrent: bool = False, seed: int = 0
) -> RolloutBatch:
    generator = torch.Generator().manual_seed(seed)
    distribution = make_distribution(ACTIONS[actions])
    parameters = torch.randn(T, B, distribution.num_parameters, generator=generator)
    images = torch.randint(0, 256, (T + 1, B, *space.shape), dtype=torch.uint8, generator=generator)
    flags = torch.rand(3, T, B, generator=generator) < 0.3
    return RolloutBatch(
        observations=images if space is ATARI else torch.randn(T + 1, B, *space.shape, generator=generator),
        actions=distribution.sample(parameters, generator),
        parameters=parameters,
        rewards=torch.randn(T, B, generator=generator),
        terminated=flags[0],
        truncated=flags[1],
        valid=~flags[2],
        starts=torch.rand(T + 1, B, generator=generator) < 0.3,
        state=torch.randn(B, H, generator=generator).tanh() if recurrent else None,
    )


def sent(rollout: RolloutBatch, form: RolloutLayout) -> bytes:
    return b"".join(form.encode(rollout))


@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("actions", list(ACTIONS))
@pytest.mark.parametrize("space", [ATARI, VECTOR], ids=["images", "vectors"])
def test_rollouts_survive_a_round_trip(space: spaces.Box, actions: str, recurrent: bool) -> None:
    form = layout(space, actions, recurrent=recurrent)
    rollouts = [rollout(space, actions, recurrent=recurrent, seed=seed) for seed in range(3)]
    payloads = [sent(each, form) for each in rollouts]
    assert {len(payload) for payload in payloads} == {form.num_bytes}
    arrays = [
        form.decode(payload, num_steps=int(each.valid.sum())) for payload, each in zip(payloads, rollouts, strict=True)
    ]
    batch = form.join(arrays, torch.device("cpu"))
    for name, tensor in batch._asdict().items():
        if name == "state":
            expected = torch.cat([each.state for each in rollouts]) if recurrent else None
            assert tensor is expected is None or torch.equal(tensor, expected)
            continue
        expected = torch.cat([getattr(each, name) for each in rollouts], 1)
        assert tensor.dtype == expected.dtype
        assert torch.equal(tensor, expected), name


def test_images_are_sent_as_bytes() -> None:
    form = layout(ATARI)
    assert form.num_bytes < (T + 1) * B * 4 * 84 * 84 * 1.01


def test_a_rollout_of_another_shape_is_not_sent() -> None:
    with pytest.raises(ValueError, match="rewards must be float32"):
        layout().encode(rollout()._replace(rewards=torch.zeros(T, B + 1)))
    with pytest.raises(ValueError, match="observations must be uint8"):
        layout(ATARI).encode(rollout(VECTOR))
    with pytest.raises(ValueError, match="has no state"):
        layout(recurrent=True).encode(rollout())


def test_observations_of_other_kinds_have_no_layout() -> None:
    with pytest.raises(ValueError, match="must be uint8 or float32"):
        layout(spaces.Box(0.0, 1.0, (5,), np.float64))


def corrupted(name: str, value: float, *, actions: str = "discrete", recurrent: bool = False) -> bytes:
    """Return a payload with one value of one field replaced."""
    form = layout(VECTOR, actions, recurrent=recurrent)
    payload = bytearray(sent(rollout(VECTOR, actions, recurrent=recurrent), form))
    np.frombuffer(payload, form._record)[name].flat[-1] = value
    return bytes(payload)


STEPS = int(rollout().valid.sum())


@pytest.mark.parametrize(
    ("name", "value", "actions", "words"),
    [
        ("observations", math.nan, "discrete", "observations .* be finite"),
        ("parameters", math.inf, "discrete", "parameters .* be finite"),
        ("rewards", -math.inf, "discrete", "rewards .* be finite"),
        ("rewards", -1e30, "discrete", r"rewards .* at most 1e\+09"),
        ("state", math.nan, "discrete", "state .* be finite"),
        ("actions", 6, "discrete", "actions .* action space"),
        ("actions", -1, "discrete", "actions .* action space"),
        ("actions", 2**62, "discrete", "actions .* action space"),
        ("actions", 4, "choices", "actions .* action space"),
        ("actions", math.nan, "box", "actions .* be finite"),
        ("state", 3.0, "discrete", "state .* at most 2"),
        ("actions", 3e38, "box", r"actions .* at most 1e\+12"),
        ("parameters", -3e38, "box", "finite log-probability"),
        ("actions", 0.5, "switches", "action space"),
        ("terminated", 2, "discrete", "terminated .* 0 or 1"),
        ("valid", 255, "discrete", "valid .* 0 or 1"),
        ("starts", 7, "discrete", "starts .* 0 or 1"),
    ],
)
def test_invalid_values_are_refused(name: str, value: float, actions: str, words: str) -> None:
    recurrent = name == "state"
    form = layout(VECTOR, actions, recurrent=recurrent)
    steps = int(rollout(VECTOR, actions, recurrent=recurrent).valid.sum())
    with pytest.raises(MessageError, match=words):
        form.decode(corrupted(name, value, actions=actions, recurrent=recurrent), num_steps=steps)


@pytest.mark.parametrize(
    ("name", "value", "reason"), [("rewards", math.nan, Reason.NOT_FINITE), ("actions", 7, Reason.MALFORMED)]
)
def test_a_refusal_names_the_reason_and_the_field(name: str, value: float, reason: Reason) -> None:
    refusal = layout().inspect(corrupted(name, value))
    assert refusal is not None
    assert refusal.reason is reason
    assert refusal.detail.startswith(f"{name} in the rollout")
    assert layout().inspect(sent(rollout(), layout())) is None


@pytest.mark.parametrize("change", [-1, 1, 1000])
def test_another_size_is_refused(change: int) -> None:
    form = layout()
    payload = (sent(rollout(), form) + b"\0" * 1000)[: form.num_bytes + change]
    with pytest.raises(MessageError, match="bytes instead of"):
        form.decode(payload, num_steps=STEPS)
    with pytest.raises(MessageError, match="bytes instead of"):
        form.decode(b"", num_steps=STEPS)


@pytest.mark.parametrize("claimed", [STEPS - 1, STEPS + 1, 10**12])
def test_a_wrong_step_count_is_refused(claimed: int) -> None:
    form = layout()
    with pytest.raises(MessageError, match=f"{STEPS} steps.* claims {claimed:,}"):
        form.decode(sent(rollout(), form), num_steps=claimed)


@pytest.mark.parametrize("seed", range(30))
def test_noise_of_the_right_size_is_refused_without_a_warning(seed: int) -> None:
    form = layout(ATARI, "box", recurrent=True)
    with pytest.raises(MessageError):
        form.decode(np.random.default_rng(seed).bytes(form.num_bytes), num_steps=STEPS)


def test_equal_runs_have_equal_layouts_and_every_number_is_aligned() -> None:
    form = layout(ATARI, "box", recurrent=True)
    assert form._record == layout(ATARI, "box", recurrent=True)._record
    assert all(offset % field.base.itemsize == 0 for field, offset in form._record.fields.values())
