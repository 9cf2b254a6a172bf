"""Two hosts whose environment imports different versions of an installed package."""

import json
import sys

import pytest

from ended_run import Run, make_plan
from gala import names
from gala.formats import host_records
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory
from gala.spec import parse
from gala_worker.finalize import finalize
from gala_worker.system.user_code import packages
from worker_harness import WorkerHarness, over_after

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]
ENVIRONMENT = """
from gymnasium.envs.classic_control import CartPoleEnv

class Doors(CartPoleEnv):
    def reset(self, **options):
        import doors
        return super().reset(**options)
"""


@pytest.fixture
def find_afresh(monkeypatch):
    def forget():
        for module in ("doors", "with_doors"):
            sys.modules.pop(module, None)
        monkeypatch.setattr(packages, "_own", set())
        monkeypatch.setattr(packages, "_of_children", set())
        packages.list_distributions.cache_clear()
        packages._find_versions.cache_clear()

    forget()
    yield
    forget()


@pytest.mark.usefixtures("find_afresh")
@pytest.mark.parametrize("processes", [None, pytest.param(2, marks=pytest.mark.processes)])
def test_a_learner_records_the_packages_that_its_simulators_import(tmp_path, monkeypatch, processes):
    (info := tmp_path / "site/doors-2.0.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: doors\nVersion: 2.0\n")
    (info / "RECORD").write_text("doors.py,,\n")
    (tmp_path / "site/doors.py").touch()
    (tmp_path / "site/with_doors.py").write_text(ENVIRONMENT)
    monkeypatch.syspath_prepend(tmp_path / "site")
    monkeypatch.setenv(names.ENV_HOST_RANKS, "0")
    harness = WorkerHarness(tmp_path, monkeypatch)
    harness.write_plan(learners=1, environment={"id": "with_doors:Doors", "simulators": 2, "processes": processes})
    assert harness.run(over_after(1))
    assert ("doors" in sys.modules) == (processes is None)
    event = [each for each in harness.events(0) if each["event"] == "host"][-1]
    assert (event["packages"]["doors"], event["firstRank"], "torch" in event["packages"]) == ("2.0", 0, False)
    assert harness.worker.learner.monitor.status()["host"]["packages"] == event["packages"]


def test_the_card_names_the_difference_and_the_summary_each_hosts_return(tmp_path):
    run = Run(tmp_path, make_plan())
    for rank, (name, first, version, score) in enumerate([("a", 0, "1.0", 9), ("a", 0, "1.0", 10), ("b", 2, "2.0", 0)]):
        run.export(rank)
        host = {"name": name, "firstRank": first, "packages": {"doors": version, "numpy": "2"}}
        records = [{"kind": "event", "event": "host", **host}, {"kind": "train", "meanReturn": score, "episodes": 1}]
        (run.learner(rank) / "metrics.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records))
    card = finalize(tmp_path)
    message = card["notices"][card["noticeKinds"].index("HostPackagesDiffer")]
    assert ("doors is 1.0 on learners 0" in message, "2.0 on learner 2" in message) == (True, True)
    assert "numpy" not in message
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": card["spec"]}
    lines = summaries.format_summary(RunDirectory(tmp_path), parse(document), None, 1.0, (None, ""))
    hosts = [line.split() for line in lines if line.startswith("  host")]
    assert [(words[1], words[-1]) for words in hosts] == [("a", "9.5"), ("b", "0")]


def test_a_package_that_only_one_host_has_imported_is_no_difference():
    assert host_records.compare_packages({0: {"packages": {"doors": "1.0"}}, 1: {"packages": {}}, 2: {}}) == []
