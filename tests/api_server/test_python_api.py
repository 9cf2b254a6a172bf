"""`gala.submit` against a real API server, in an environment with only the `[cluster]` extra."""

from bare_environment import create_environment, run_script
from synthetic_run import SyntheticRun

SCRIPT = """
import importlib.util, gala
from gala.remote import watch

assert importlib.util.find_spec("numpy") is None
watch.DEFAULT_STORAGE_SECONDS = 0.0  # no operator will answer

class Lessons:
    def on_update(self, learner): ...

run = gala.submit(
    environment="CartPole-v1", name="pole", callbacks=[Lessons], tracking={"mlflow": {"uri": "http://mlflow:5000"}},
    evaluation={"patience": 3}, progress=False,
)
run.finish()
run.finish()
print(run.status().state)
try:
    gala.submit(environment={"id": "CartPole-v1", "kwargs": {"level": 2}}, name="pole", progress=False)
except gala.GalaError as error:
    print("policy.pretrained" in str(error))
fetched = gala.TrainingRun("fetched")
print(fetched.state, fetched.score is not None, bool(fetched.metrics and fetched.evaluations))
"""


def test_a_run_is_submitted_with_its_callback_finished_and_read(api_namespace, monkeypatch, tmp_path):
    monkeypatch.setenv("KUBECONFIG", str(api_namespace.kubeconfig))
    SyntheticRun(tmp_path, "fetched", learners=1, seconds=60)
    done = run_script(create_environment(tmp_path / "venv", "cluster"), tmp_path, SCRIPT)
    assert done.stdout.splitlines() == ["Pending", "True", "finished True True"]
    run = api_namespace.get("galaruns", "pole")
    assert run["spec"]["callbacks"] == [{"id": "gala.pickled:Lessons", "kwargs": {}}]
    assert (run["spec"]["runPolicy"]["finishAtSteps"], run["metadata"]["generation"]) == (1, 2)
