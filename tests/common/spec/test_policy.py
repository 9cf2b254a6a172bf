"""`spec.policy`'s optional fields, and the remedy for algorithms that are custom trainers."""

import pytest

from gala import names
from gala.code.modules import list_named_modules
from gala.errors import SpecError
from gala.plan import plan
from gala.spec import parse


def make(**fields):
    spec = {"environment": {"id": "CartPole-v1"}, **fields}
    return parse({"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "a"}, "spec": spec})


@pytest.mark.parametrize("name", ["SAC", "sac", "gala-sac", "DQN", "DoubleDQN", "qr_dqn", "TD3", "DDPG", "SAC_HER"])
def test_an_algorithm_with_a_replay_buffer_names_the_template(name):
    with pytest.raises(SpecError, match=r"spec\.algorithm: .*use GALA-SAC.*gala init sac") as caught:
        make(algorithm=name)
    assert "did you mean" not in str(caught.value)


def test_a_misspelt_algorithm_still_gets_a_suggestion():
    with pytest.raises(SpecError, match="did you mean IMPALA"):
        make(algorithm="IMPALLA")


def test_raw_observations_false_is_stored_like_unset():
    assert plan(make(policy={"rawObservations": False})).to_json() == plan(make()).to_json()


def test_the_critics_module_is_shipped():
    run = make(policy={"network": "one:Actor", "rawObservations": True, "critic": {"network": "two:Critic"}})
    assert list_named_modules(run.spec) == ["one", "two"]
