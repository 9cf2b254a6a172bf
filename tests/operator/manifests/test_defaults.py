"""The administrator's defaults for all runs."""

import json

import pytest

from gala.errors import UsageError
from gala_operator.settings import OperatorSettings

QUEUE = "kueue.x-k8s.io/queue-name"
DEFAULTS = {
    "labels": {"team": "all", "app": "gala", QUEUE: "shared"},
    "annotations": {"owner": "all", "karpenter.sh/do-not-disrupt": "true"},
    "nodeSelector": {"pool": "all", "zone": "a"},
    "tolerations": [{"key": "pool", "value": "all"}, {"key": "spot", "value": "yes"}],
    "priorityClassName": "low",
    "imagePullSecrets": [{"name": "all"}],
}


def read(defaults):
    return OperatorSettings.from_environment({"GALA_OPERATOR_RUN_DEFAULTS": json.dumps(defaults)})


def test_a_runs_own_values_win(scene):
    template = {"metadata": {"annotations": {"owner": "me"}}, "spec": {"imagePullSecrets": [{"name": "me"}]}}
    worker = {"nodeSelector": {"pool": "me"}, "tolerations": [{"key": "pool", "value": "me"}], "podTemplate": template}
    run = scene(worker=worker | {"gpus": 0, "priorityClassName": "me"}, commonMetadata={"labels": {"team": "me"}})
    run.settings = read(DEFAULTS)
    metadata, spec = map(run.step().create[0].get, ("metadata", "spec"))
    assert metadata["labels"].items() >= (DEFAULTS["labels"] | {"team": "me"}).items()
    assert metadata["annotations"].items() >= (DEFAULTS["annotations"] | {"owner": "me"}).items()
    assert spec["nodeSelector"].items() >= {"pool": "me", "zone": "a"}.items()
    assert [each["value"] for each in spec["tolerations"]] == ["me", "yes"]
    assert (spec["priorityClassName"], spec["imagePullSecrets"]) == ("me", [{"name": "me"}, {"name": "all"}])


def test_a_change_restarts_nothing_and_reaches_the_next_pod(scene):
    run = scene(learners=1).start()
    run.settings = read(DEFAULTS)
    run.edit(commonMetadata={"labels": {"team": "me"}})
    actions = run.step()
    assert (actions.create, actions.delete, run.status["epoch"]) == ((), (), 0)
    assert {each["metadata"]["labels"]["app"] for each in actions.apply} == {"gala"}
    run.answer(0, state="finished")
    [results] = run.step().create
    assert (results["spec"]["priorityClassName"], QUEUE in results["metadata"]["labels"]) == ("low", False)


@pytest.mark.parametrize(
    ("defaults", "words"),
    [
        ({"labels": {"gala.dev/run": "x"}}, "runDefaults.labels"),
        ({"tolerations": [{"key": "a", "effect": "Never"}]}, r"runDefaults.tolerations\[0\].effect.*NoSchedule"),
        ({"image": "x"}, "nodeSelector"),
    ],
)
def test_invalid_defaults_are_named(defaults, words):
    with pytest.raises(UsageError, match=words):
        read(defaults)


def test_a_change_keeps_a_runs_group_in_its_queue(scene):
    groups = set()
    for defaults in ({"labels": DEFAULTS["labels"]}, DEFAULTS):
        run = scene(algorithm="A2C")
        run.settings = read(defaults)
        groups.add(run.step().create[0]["metadata"]["labels"]["kueue.x-k8s.io/pod-group-name"])
    assert len(groups) == 1
