"""Raw observations, a privileged critic, frozen tensors and encoders on a CUDA device."""

import pytest
import torch

from collectors import backend_of, build_collector
from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.checkpointing.state import Counters, capture, restore
from gala_worker.environments import make_simulators
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gpu_process import on_gpu

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]


@pytest.mark.parametrize(("network", "raw"), [("Gated", True), ("frozen", False)])
@on_gpu
def test_an_update_is_made_and_a_checkpoint_restored(network: str, raw: bool) -> None:
    device = torch.device("cuda")
    simulators = make_simulators(Environment(id="network_cases:Hidden"), 4, raw=raw)
    fields = {"network": f"network_cases:{network}", "rawObservations": raw, "critic": {"privileged": ["critic"]}}
    spaces = simulators.observation_space, simulators.action_space
    policies = [make_policy(*spaces, Policy.model_validate(fields), seed=seed).to(device) for seed in (1, 2)]
    first, second = (FlatState(policy, policy.gossiped_buffers()) for policy in policies)
    options = {"rollout_length": 12, "clip_rewards": False, "compute_type": torch.float32, "seed": 1}
    collector = build_collector(simulators, policies[0], **options)
    assert (
        not A2C(policies[0], first, Hyperparameters(), backend_of(policies[0]))
        .update(collector.collect(), 0.0)
        .is_skipped
    )
    assert restore([capture(first, {}, Counters())], 0, second, {})
    assert torch.equal(second.gather(), first.gather())
    simulators.close()


@pytest.mark.parametrize("habit", ["", "inputs", "tensor"])
@pytest.mark.parametrize("is_encoder", [True, False])
@on_gpu
def test_a_module_that_moves_itself_to_the_gpu_trains_there_and_plays_on_the_cpu(is_encoder: bool, habit: str) -> None:
    device, module = torch.device("cuda"), {"kwargs": {"habit": habit}}
    name = "encoder_cases:OnGpu"
    spec = Policy.model_validate({"encoders": [module | {"id": name}]} if is_encoder else module | {"network": name})
    simulators = make_simulators(Environment(id="network_cases:Bit"), 4, raw=is_encoder)
    spaces = simulators.observation_space, simulators.action_space
    learner, player = make_policy(*spaces, spec, seed=1).to(device), make_policy(*spaces, spec, seed=2)
    first, second = (FlatState(policy, policy.gossiped_buffers()) for policy in (learner, player))
    options = {"rollout_length": 12, "clip_rewards": False, "compute_type": torch.float32, "seed": 1}
    collector = build_collector(simulators, learner, **options)
    assert not A2C(learner, first, Hyperparameters(), backend_of(learner)).update(collector.collect(), 0.0).is_skipped
    rows = simulators.reset(0)
    for _ in range(2):  # the second time, only a buffer has changed
        second.load(first.tensors())
        on_gpu, on_cpu = (policy(policy.encode(rows)).value for policy in (learner, player))
        assert (on_gpu.device.type, on_cpu.device.type) == ("cuda", "cpu")
        torch.testing.assert_close(on_gpu.cpu(), on_cpu, rtol=1e-2, atol=1e-2)
        next(each for key, each in learner.named_buffers() if key.endswith("scale")).mul_(3)
    simulators.close()
