"""The operator takes over a run that the operator of a2f1c27c has started, and keeps it as it is."""

import json
from datetime import datetime, timedelta
from pathlib import Path

import pytest
import yaml

from controller_harness import ControllerHarness
from gala import names
from gala_operator.reconcile.decide import decide
from gala_operator.settings import OperatorSettings
from pod_manifests import environment_of, mounts_of

OBJECTS = Path(__file__).with_name("objects-a2f1c27c.yaml")
STRICTEST = OperatorSettings(namespace="lab", mutual_tls=True)


@pytest.fixture
def world():
    objects = list(yaml.safe_load_all(OBJECTS.read_text()))
    now = datetime.fromisoformat(objects[0]["status"]["progressTime"]) + timedelta(seconds=30)
    made = ControllerHarness(lambda run, observed: decide(run, observed, now, STRICTEST), key=("lab", "pole"))
    for raw in objects:
        made.see(raw)
    return made


def read(world, kind, name):
    return world.cluster.objects[kind, "lab", name]


def edit(world, **spec):
    run = read(world, "GalaRun", "pole")
    metadata = {**run["metadata"], "generation": run["metadata"]["generation"] + 1}
    world.see({**run, "metadata": metadata, "spec": {**run["spec"], **spec}})
    world.reconcile()


def lose(world, pod):
    world.cache.remove("Pod", world.cluster.objects.pop(("Pod", "lab", pod)))


def test_the_upgrade_touches_no_pod_and_only_the_format_of_the_plan(world):
    before = json.loads(read(world, "ConfigMap", "pole-plan")["data"]["plan.json"])
    world.reconcile()
    world.reconcile()
    writes = {(verb, kind) for verb, kind, _ in world.cluster.writes}
    assert writes - {("patch", "GalaRun/status")} == {("apply", "NetworkPolicy"), ("apply", "ConfigMap")}
    after = json.loads(read(world, "ConfigMap", "pole-plan")["data"]["plan.json"])
    assert after == before | {"format": 5, "features": ["environment.controller"]}
    status = read(world, "GalaRun", "pole")["status"]
    assert (status["state"], status["epoch"], status.get("protections")) == ("Running", 0, None)


def test_replaced_added_and_resumed_learners_have_a_token_and_no_tls_like_the_others(world):
    old = read(world, "Pod", "pole-0")
    lose(world, "pole-1")
    edit(world, learners=3)
    new = [read(world, "Pod", "pole-1"), read(world, "Pod", "pole-2")]
    edit(world, runPolicy={"suspend": True})
    for pod in (old, *new):
        lose(world, pod["metadata"]["name"])
    world.reconcile()
    assert read(world, "GalaRun", "pole")["status"]["state"] == "Suspended"
    edit(world, runPolicy={"suspend": False})
    new.append(read(world, "Pod", "pole-0"))
    for pod in new:
        assert pod["metadata"]["uid"] != old["metadata"]["uid"]
        assert (environment_of(pod).keys(), mounts_of(pod).keys()) == (
            environment_of(old).keys() | {names.ENV_TOKEN_FILE, names.ENV_OPERATOR_FILE},
            mounts_of(old).keys() | {names.TOKEN_MOUNT, names.OPERATOR_MOUNT},
        )
        assert names.ANNOTATION_PROTECTIONS not in pod["metadata"]["annotations"]
    waiting = {"name": "learner", "state": {"waiting": {"reason": "ContainerCreating"}}}
    world.see({**new[-1], "status": {"containerStatuses": [waiting]}})
    world.reconcile()
    assert "token" in read(world, "Secret", mounts_of(new[-1])[names.TOKEN_MOUNT]["secret"]["secretName"])["data"]
