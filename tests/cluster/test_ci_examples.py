"""The CronJob of examples/ci on a real cluster."""

import re

import pytest
import yaml

from live_cluster import PROJECT

MODULE = "from gymnasium.envs.classic_control import CartPoleEnv as Pole\n"


def get_outcome(job):
    conditions = {condition["type"] for condition in job.get("status", {}).get("conditions", [])}
    return next(iter(conditions & {"Complete", "Failed"}), None)


@pytest.mark.timeout(700, func_only=True)
@pytest.mark.usefixtures("operator")
def test_every_night_leaves_its_model_and_a_low_score_fails_the_job(namespace, bucket):
    documents = {each["kind"]: each for each in yaml.safe_load_all((PROJECT / "examples/ci/cronjob.yaml").read_text())}
    [container] = documents["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    container["image"] = namespace.cluster.operator_image
    run = yaml.safe_load(documents["ConfigMap"]["data"]["galarun.yaml"])
    small = {"environment": {"id": "pole:Pole"}, "learners": 1, "totalSteps": 1000}
    run["spec"] |= small | {"storage": bucket.storage}

    def train(job, min_return):
        run["spec"]["evaluation"] = {"episodes": 1, "minReturn": min_return}
        documents["ConfigMap"]["data"] = {"galarun.yaml": yaml.safe_dump(run), "pole.py": MODULE}
        namespace.apply(*documents.values())
        namespace.kubectl("create", "job", job, "--from=cronjob/nightly-cartpole")
        return namespace.wait("jobs", job, get_outcome, 280), namespace.kubectl("logs", f"job/{job}")

    def list_runs():
        return {each["metadata"]["name"] for each in namespace.items("galaruns")}

    def read_model(name):
        return bucket.fetch(name, "final/*")["final/model.safetensors"]

    outcome, log = train("monday", 1)
    assert outcome == "Complete", log
    [first] = list_runs()
    assert re.fullmatch(r"nightly-cartpole-\d{8}-\w{5}", first)
    assert f'"name": "{first}"' in log  # the summary; a pod's log interleaves it with the lines of stderr
    model = read_model(first)

    outcome, log = train("tuesday", 10**6)
    assert (outcome, "ScoreTooLow" in log) == ("Failed", True), log
    [second] = list_runs() - {first}
    namespace.kubectl("delete", "galaruns", "--all")
    assert read_model(first) == model
    assert read_model(second)
