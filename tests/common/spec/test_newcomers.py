"""Remedies for Stable-Baselines3's names, and advice against settings that do not learn."""

import ast

import pytest
from torch import nn

import gala
from gala import spec
from gala.errors import SpecError
from gala.spec.checks.advice import list_training_advice
from gala.spec.parsing import loader
from run_documents import lasting


def parse(**fields):
    return spec.parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": fields})


def test_the_remedies_of_a_file_give_the_same_settings():
    given = {"n_steps": 64, "batch_size": 32, "gamma": 0.9, "vf_coef": 0.3, "lr": 1e-3, "clip_range": "lin_0.3"}
    document = lasting("t", algorithm="GALA-PPO", environment={"id": "CartPole-v1"}, hyperparameters=given)
    document["spec"] |= {"n_envs": 4, "policy_kwargs": {"net_arch": {"pi": [8], "vf": [16]}}, "normalize": False}
    with pytest.raises(SpecError) as refusal:
        spec.parse(document)
    remedies = [each.remedy.removeprefix("write ").partition(", which")[0] for each in refusal.value.problems]
    overrides = [each.replace(": ", "=", 1) for remedy in remedies for each in remedy.split(" and ")]
    run = spec.parse(loader.override(lasting("t", algorithm="GALA-PPO", environment={"id": "CartPole-v1"}), overrides))
    hyper, policy = run.spec.hyperparameters, run.spec.policy
    assert (hyper.rollout_length, hyper.minibatches, run.spec.environment.simulators) == (64, 8, 4)
    assert (hyper.steps_per_update, run.spec.derives_rollout) == (256, True)
    assert (hyper.discount, hyper.value_coefficient, hyper.learning_rate) == (0.9, 0.3, 1e-3)
    assert (hyper.clip_range, hyper.clip_range_schedule, hyper.normalize_rewards) == (0.3, "linear", False)
    assert (policy.hidden_sizes, policy.critic.hidden_sizes, policy.normalize_observations) == ((8,), (16,), False)


@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        ({"hyperparameters": {"n_steps": 64}}, "hyperparameters={'rollout_length': 64}"),
        ({"algorithm": "GALA-PPO", "n_steps": 1024}, "hyperparameters={'steps_per_update': 1024}"),
        ({"algorithm": "GALA-PPO", "n_steps": 8}, "hyperparameters={'rollout_length': 8}"),
        ({"train_batch_size": 4000}, "hyperparameters={'steps_per_update': 4000}"),
        ({"sgd_minibatch_size": 128}, "hyperparameters={'minibatches': 16}"),
        ({"batch_size": 256}, "hyperparameters={'minibatches': 8}"),
        ({"total_timesteps": 1e5}, "total_steps=100000"),
        ({"env": "Pendulum-v1"}, "environment={'id': 'Pendulum-v1'}"),
        (
            {"policy_kwargs": {"net_arch": [8], "activation_fn": nn.ReLU}},
            "policy={'hidden_sizes': [8], 'activation': 'relu'}",
        ),
    ],
)
def test_the_remedy_in_python_is_a_keyword_argument(given, remedy, tmp_path):
    with pytest.raises(SpecError) as refusal:
        gala.train(environment="CartPole-v1", output=tmp_path, **given)
    assert [remedy in problem.remedy for problem in refusal.value.problems] == [True]
    assert ast.parse(f"train({remedy})")


@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        ({"buffer_size": 3e5}, "write bufferSteps: 300000"),
        ({"batch_size": 256}, "write minibatchSteps: 256"),
        ({"gradient_steps": -1}, "write gradientStepsPerStep: 1,"),
        ({"gradient_steps": 8, "train_freq": 4, "n_envs": 8}, "write gradientStepsPerStep: 0.25,"),
        ({"train_freq": [1, "episode"]}, "write gradientStepsPerStep: N,"),
        ({"replay_buffer_class": type("HerReplayBuffer", (), {})}, "write hindsight: true"),
        ({"replay_buffer_class": "HerReplayBuffer"}, "write hindsight: true"),
        ({"replay_buffer_kwargs": "dict(goal_selection_strategy='future', n_sampled_goal=4)"}, "write hindsight: true"),
        ({"replay_buffer_class": "DictReplayBuffer"}, "remove it: GALA-SAC"),
        ({"ent_coef": "auto"}, "remove it: GALA-SAC tunes its temperature"),
        *(
            ({name: 1}, "remove it: GALA-SAC")
            for name in ("learning_starts", "tau", "target_entropy", "target_update_interval", "use_sde", "n_steps")
        ),
        (
            {"policy_kwargs": "dict(net_arch=dict(pi=[8], qf=[16]), n_critics=5, log_std_init=-3)"},
            "write hiddenSizes: [8] and critic.hiddenSizes: [16]; GALA has no equivalent of n_critics, log_std_init",
        ),
    ],
)
@pytest.mark.parametrize("algorithm", ["GALA-SAC", "TD3"])
def test_the_names_of_sac_have_their_own_remedies(algorithm, given, remedy):
    with pytest.raises(SpecError) as refusal:
        parse(algorithm=algorithm, environment={"id": "Pendulum-v1"}, **given)
    (found,) = (each.remedy for each in refusal.value.problems if each.path == f"spec.{next(iter(given))}")
    assert found.replace("spec.hyperparameters.", "").replace("spec.policy.", "").startswith(remedy)


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ({"totalSteps": 4000}, ""),
        ({"totalSteps": 300}, "gradient steps, too few"),
        ({"totalSteps": 4000, "hyperparameters": {"gradientStepsPerStep": 0.1}}, "gradient steps, too few"),
        ({"totalSteps": 260, "hyperparameters": {"gradientStepsPerStep": 10}}, "the first 256 earn none"),
        ({"totalSteps": 250, "hyperparameters": {"gradientStepsPerStep": 10}}, ""),
        ({"totalSteps": 250, "policy": {"pretrained": "model.safetensors"}}, "end within the warm-up"),
        ({}, "40,000,000 steps, the default"),
    ],
)
def test_the_length_of_a_run_of_sac_is_judged_by_its_gradient_steps(fields, advice):
    found = list_training_advice(parse(algorithm="GALA-SAC", environment={"id": "Pendulum-v1"}, **fields).spec)
    assert [advice in each for each in found] == [True] * bool(advice)


OWN = {"features_extractor_class": "a:B"}


@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        (OWN, "write network: a:B and headSizes: [64, 64]"),
        ({"net_arch": [], **OWN}, "write headSizes: [] and network: a:B"),
        (OWN | {"net_arch": [{"pi": [8]}]}, "write network: a:B and headSizes: [8] and valueHeadSizes: []"),
        ({"share_features_extractor": False}, "write critic: {}"),
        ({"lstm_hidden_size": 64, "shared_lstm": True}, "write memory.id: lstm and memory.size: 64"),
        ({"enable_critic_lstm": False}, "write memory.id: lstm and critic: {}"),
        ({"n_lstm_layers": 2}, "remove it; GALA has no equivalent of n_lstm_layers as given"),
        (
            {"ortho_init": False, "use_expln": True},
            "write initialization: torch; GALA has no equivalent of use_expln as given",
        ),
        ({"net_arch": []}, "remove it; GALA has no equivalent of net_arch as given"),
        (
            "dict(log_std_init=-2, activation_fn=nn.ReLU, net_arch=dict(pi=[9], vf=[9]))",
            "write initialLogStd: -2 and activation: relu and hiddenSizes: [9]",
        ),
        ("dict(", "write its entries as fields of the policy, such as hiddenSizes: [64, 64]"),
    ],
)
def test_the_remedy_keeps_or_names_every_key_of_policy_kwargs(given, remedy):
    with pytest.raises(SpecError) as refusal:
        parse(environment={"id": "CartPole-v1"}, policy_kwargs=given)
    assert [problem.remedy.replace("spec.policy.", "") for problem in refusal.value.problems] == [remedy]


@pytest.mark.parametrize(
    "given", [{"algorithm": "RecurrentPPO"}, {"policy": "MlpLstmPolicy"}, {"policy": {"memory": "lstm"}}]
)
def test_the_remedy_for_the_names_of_recurrent_ppo_is_an_lstm(given):
    with pytest.raises(SpecError) as refusal:
        parse(environment={"id": "CartPole-v1"}, **given)
    assert ["write spec.policy.memory.id: lstm" in each.remedy for each in refusal.value.problems] == [True]


def test_an_error_in_python_names_arguments_and_not_flags(tmp_path):
    (tmp_path / "taken").mkdir()
    (tmp_path / "taken/notes.txt").touch()
    with pytest.raises(gala.GalaError) as refusal:
        gala.train(environment="CartPole-v1", name="taken", output=tmp_path)
    assert ("name=" in str(refusal.value), "output=" in str(refusal.value), " --" in str(refusal.value)) == (1, 1, 0)


@pytest.mark.parametrize(
    ("fields", "paths"),
    [
        ({"environment": {"id": "Pendulum-v1"}}, []),
        ({"environment": {"id": "ALE/Pong-v5"}}, []),
        ({"algorithm": "GALA-A2C"}, []),
        ({"algorithm": "GALA-A2C", "totalSteps": 20_000}, ["spec.totalSteps"]),
        ({"algorithm": "A3C", "totalSteps": 20_000}, []),
        ({"algorithm": "GALA-PPO", "totalSteps": 10_000}, ["spec.totalSteps"]),
        ({"algorithm": "GALA-PPO", "totalSteps": 20_000}, []),
    ],
)
def test_too_few_updates_get_a_warning(fields, paths):
    run = parse(**{"environment": {"id": "CartPole-v1"}, "learners": 4, **fields})
    assert [warning.partition(":")[0] for warning in spec.list_warnings(run)] == paths


def test_the_steps_that_the_warning_names_remove_it():
    fields = {"algorithm": "GALA-PPO", "environment": {"id": "CartPole-v1", "simulators": 16}, "learners": 4}
    fields["hyperparameters"] = {"rolloutLength": 128}
    [warning] = list_training_advice(parse(totalSteps=20_000, **fields).spec)
    assert all(part in warning for part in ("3 updates", "81,920", "spec.learners", "simulators", "rolloutLength"))
    assert not list_training_advice(parse(totalSteps=81_920, **fields).spec)
