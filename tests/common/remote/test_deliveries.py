"""`gala submit --output`, `--summary-json`, `--summary-markdown` and `--dry-run`."""

from __future__ import annotations

import html
import io
import json
import re
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml
from markdown_it import MarkdownIt

from gala.remote import watch
from gala.run_folder import summaries
from remote_cluster import Gala

ALL = ("--output", "out", "--summary-json", "ci/summary.json", "--summary-markdown", "page.md")


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(summaries, "write_report", lambda directory: (None, "left out of this test"))
    monkeypatch.setattr(watch, "POLL_SECONDS", 0.01)


def end_with(cluster: Any, state: str, **fields: Any) -> None:
    """Add the run pole, which ends once it has been submitted again, with a results pod that has a model."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("final/model.safetensors"))
    cluster.archive = buffer.getvalue()
    running = [cluster.status("Running")] * 3
    spec = yaml.safe_load(Path("pole.yaml").read_text())["spec"]
    uid = cluster.add_run("pole", spec, *running, cluster.status(state, steps=1000, **fields))
    cluster.add_pod("pole-results", "pole", uid, rank=None)


def read_summary() -> dict[str, Any]:
    return dict(json.loads(Path("ci/summary.json").read_text()))


def test_a_job_gets_the_model_and_both_summaries(gala: Gala, cluster: Any, file: str) -> None:
    end_with(cluster, "Succeeded", finalModel={"meanReturn": 487.5})
    Path("page.md").write_text("an earlier step")
    code, out, _ = gala("submit", file, *ALL)
    assert code == 0
    assert out.startswith("pole ")
    assert "gala fetch" not in out
    assert Path("out/pole/final/model.safetensors").exists()
    expected = {
        "name": "pole",
        "state": "Succeeded",
        "score": 487.5,
        "steps": 1000,
        "output": "out/pole",
        "error": None,
    }
    assert read_summary().items() >= expected.items()
    page = Path("page.md").read_text()
    assert page.startswith("an earlier step\n### ")
    assert "| Score | 487.5 |" in page


@pytest.mark.parametrize("has_model", [True, False])
def test_a_failed_run_has_a_summary_and_its_model_if_there_is_one(
    gala: Gala, cluster: Any, file: str, has_model: bool
) -> None:
    failed = cluster.condition("Failed", "True", "ScoreTooLow", "12 is below 475")
    end_with(cluster, "Failed", conditions=[failed], **({"finalModel": {"meanReturn": 12.0}} if has_model else {}))
    code, _, err = gala("submit", file, *ALL)
    assert code == 1
    assert "ScoreTooLow" in err
    assert read_summary().items() >= {"state": "Failed", "reason": "ScoreTooLow", "message": "12 is below 475"}.items()
    assert Path("out/pole").exists() == has_model


def test_an_old_status_with_an_error_is_incomplete_in_the_summary(gala: Gala, cluster: Any, file: str) -> None:
    end_with(cluster, "Succeeded", finalModel={"controller": {"id": "zero", "verdict": "better", "error": "it raised"}})
    assert json.loads(gala("submit", file, "--summary-json", "-")[1])["controller"]["verdict"] == "incomplete"


def test_a_timeout_has_a_summary(gala: Gala, cluster: Any, file: str) -> None:
    end_with(cluster, "Running")
    assert gala("submit", file, *ALL, "--timeout", "0")[0] == 124
    assert (read_summary()["state"], read_summary()["ended"]) == ("Running", False)
    assert "has not ended" in read_summary()["error"]


def test_a_failed_download_fails_the_job(gala: Gala, cluster: Any, file: str) -> None:
    end_with(cluster, "Succeeded", finalModel={"meanReturn": 500.0})
    cluster.archive_status = 500
    code, _, err = gala("submit", file, *ALL)
    assert code == 1
    assert "were not downloaded" in err
    assert (read_summary()["state"], read_summary()["output"]) == ("Succeeded", None)


def test_standard_output_holds_only_the_summary(gala: Gala, cluster: Any, file: str) -> None:
    end_with(cluster, "Succeeded", finalModel={"meanReturn": 500.0})
    code, out, err = gala("submit", file, "--follow", "--output", "out", "--summary-json", "-")
    assert (code, json.loads(out)["score"]) == (0, 500.0)
    assert "pole has succeeded" in err


@pytest.mark.parametrize(
    "message",
    [
        "a | b \\| c",
        "`` <img src=x> ` [link](http://example.invalid) **bold** @team &amp;",
        "`",
        "ends with a backslash \\",
        "one\n\n# two\r\n| x | y |",
    ],
)
def test_the_users_text_stays_text_in_markdown(gala: Gala, cluster: Any, file: str, message: str) -> None:
    end_with(cluster, "Failed", conditions=[cluster.condition("Failed", "True", "Error", message)])
    out = gala("submit", file, "--summary-markdown", "-")[1]
    page = MarkdownIt("commonmark").enable("table").render(out)
    [cell] = re.findall(r"<td>Message</td>\n<td><code>(.*)</code></td>", page)
    assert html.unescape(cell) == " ".join(message.split())
    assert set(re.findall(r"<(\w+)", page)) == {"h3", "code", "table", "thead", "tbody", "tr", "th", "td"}


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--summary-json", "-", "--summary-markdown", "-"), "give each its own file"),
        (("--summary-json", "."), "is a folder"),
        (("--summary-markdown", ""), "is empty"),
        (("--summary-markdown", "pole.yaml/page.md"), "pole.yaml is not a folder"),
        (("--output", "pole.yaml"), "is not a folder"),
        (("--output", "mine"), "is not a run directory"),
        (("--dry-run", "--wait"), "--dry-run submits nothing"),
        (("--upload-code",), "requires --dry-run"),
    ],
)
def test_what_would_fail_at_the_end_is_refused_before_the_run_is_submitted(
    gala: Gala, cluster: Any, file: str, arguments: tuple[str, ...], words: str
) -> None:
    Path("mine/pole/thesis").mkdir(parents=True)
    code, _, err = gala("submit", file, *arguments)
    assert code == 2
    assert words in err
    assert not cluster.runs


@pytest.mark.parametrize(("flags", "kinds"), [((), ["Secret", "GalaRun"]), (("--no-code",), ["GalaRun"])])
def test_a_dry_run_prints_only_manifests_and_contacts_no_cluster(
    gala: Gala, cluster: Any, file: str, flags: tuple[str, ...], kinds: list[str]
) -> None:
    Path("maze.py").write_text("class Maze: ...\n")
    code, out, _ = gala("submit", file, "--dry-run", "-n", "team", "--set", "spec.environment.id=maze:Maze", *flags)
    assert code == 0
    manifests = list(yaml.safe_load_all(out))
    assert [(each["kind"], each["metadata"]["namespace"]) for each in manifests] == [(kind, "team") for kind in kinds]
    assert not cluster.requests


@pytest.mark.parametrize("answer", ["a default storage", "no storage", "none"])
def test_the_warning_about_lost_work_depends_on_the_operators_answer(
    gala: Gala, cluster: Any, file: str, monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    monkeypatch.setattr(watch, "DEFAULT_STORAGE_SECONDS", 0.0 if answer == "none" else 60.0)
    storage = {"storage": {"uri": "s3://all/default"}} if answer == "a default storage" else {}
    cluster.scripts["pole"] = [{}, {}, cluster.status("Pending", **storage)]
    code, _, err = gala("submit", file, "--set", "spec.runPolicy.ttlSecondsAfterFinished=60")
    assert code == 0
    assert ("warning: spec.runPolicy.ttlSecondsAfterFinished" in err) == (not storage)
    assert ("has not answered yet" in err) == (answer == "none")


def test_following_reports_restarts_inside_a_pod_and_a_storage_outage(gala: Gala, cluster: Any) -> None:
    def running(process: int, storage: str) -> Any:
        last = {"podUID": "the same pod", "process": process, "reason": "Error", "message": f"crash {process}"}
        learners = [{"rank": 1, "state": "training", **({"lastFailure": last} if process else {})}]
        condition = cluster.condition("StorageAvailable", storage, "Whatever", "connection refused")
        return cluster.status("Running", learnerStatuses=learners, conditions=[condition])

    script = [running(0, "True"), running(1, "False"), running(1, "False"), running(2, "True")]
    cluster.add_run("pole", {"learners": 2}, *script, cluster.status("Succeeded"))
    out = gala("status", "pole", "--follow")[1]
    for words in ("learner 1 has failed, Error: crash 1", "crash 2", "storage is unavailable", "available again"):
        assert out.count(words) == 1
