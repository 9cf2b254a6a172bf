"""The PodGroup of a run's essential pods. tests/api_server/test_scheduling.py checks it against the schemas."""

import dataclasses

import pytest

from action_names import made
from gala_operator.settings import OperatorSettings

VOLCANO_KEY, COSCHEDULING_KEY = "scheduling.k8s.io/group-name", "scheduling.x-k8s.io/pod-group"
SETTINGS = OperatorSettings(volcano_scheduler="volcano", coscheduling_scheduler="default-scheduler")


@pytest.fixture
def grouped(scene):
    def make(algorithm="PPO", scheduler=None, metadata=None, **worker):
        template = {"metadata": metadata or {}, "spec": {"schedulerName": scheduler} if scheduler else {}}
        run = scene(algorithm=algorithm, worker={"podTemplate": template, **worker})
        run.settings = SETTINGS
        return run

    return make


def list_members(actions):
    name = actions.pod_groups[0]["metadata"]["name"]
    return [
        pod["metadata"]["name"] for pod in actions.create if pod["metadata"]["labels"].get(COSCHEDULING_KEY) == name
    ]


def start_in_group(run):
    name = run.decide().pod_groups[0]["metadata"]["name"]
    for pod in list(run.start().pods.values()):
        run.pod(pod.rank, pod_group=name)
    return run


@pytest.mark.parametrize(
    ("spec", "members"),
    [({}, [0, 1, 2]), ({"learnersPerPod": 2}, [0, 2]), ({"algorithm": "IMPALA"}, [0])],
)
def test_the_group_has_the_essential_pods(grouped, spec, members):
    actions = grouped(**spec).step()
    assert list_members(actions) == [f"pong-{rank}" for rank in members]
    assert actions.pod_groups[0]["spec"] == {"minMember": len(members)}


@pytest.mark.parametrize(
    "spec",
    [
        {"algorithm": "GALA-PPO"},
        {"scheduler": "another"},
        {"metadata": {"labels": {COSCHEDULING_KEY: "mine"}}},
        {"scheduler": "volcano", "metadata": {"annotations": {VOLCANO_KEY: "mine"}}},
    ],
)
def test_gossip_other_schedulers_and_the_users_own_groups_are_left_alone(grouped, spec):
    run = grouped(**spec)
    actions = run.decide()
    run.settings = OperatorSettings()
    assert (actions.pod_groups, actions.create) == ((), run.decide().create)


def test_the_group_is_written_only_when_it_may_have_changed_and_the_results_pod_is_not_in_it(grouped):
    run = start_in_group(grouped())
    assert run.step().pod_groups == ()
    run.edit(learners=2)
    assert (run.step().pod_groups[0]["spec"]["minMember"], run.step().pod_groups) == (2, ())
    for rank in range(2):
        run.answer(rank, state="finished")
    (results,) = run.step().create
    assert COSCHEDULING_KEY not in results["metadata"]["labels"]


def test_the_group_does_not_wait_for_pods_from_before_it(grouped):
    run = grouped().start()
    del run.pods["pong-1"]
    actions = run.step()
    assert (made(actions), list_members(actions), actions.pod_groups[0]["spec"]["minMember"]) == (
        ["pong-1"],
        ["pong-1"],
        1,
    )


def test_a_later_run_of_the_same_name_has_another_group(grouped):
    run = grouped()
    first = run.decide().pod_groups[0]["metadata"]["name"]
    run.run = dataclasses.replace(run.run, uid="0123-4567-89ab")
    assert run.decide().pod_groups[0]["metadata"]["name"] != first


@pytest.mark.parametrize(("algorithm", "sizes"), [("GALA-PPO", [1]), ("IMPALA", [1, 1]), ("PPO", [3])])
def test_volcano_never_has_to_make_a_group_which_would_reserve_resources(grouped, algorithm, sizes):
    def check(actions):
        groups = {group["metadata"]["name"]: group["spec"] for group in actions.pod_groups}
        assert {pod["metadata"]["annotations"][VOLCANO_KEY] for pod in actions.create} == set(groups)
        return list(groups.values())

    run = grouped(algorithm, "volcano", {"annotations": {"scheduling.volcano.sh/queue-name": "lab"}})
    run.edit(checkpoint={"volume": {"size": "1Gi"}})
    assert check(run.decide()) == [{"minMember": size, "queue": "lab"} for size in sizes]
    run.start().end()
    del run.pods["pong-results"]
    assert check(run.step()) == [{"minMember": 1, "queue": "lab"}], "the results pod of an ended run"
