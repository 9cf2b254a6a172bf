"""The dashboard's page in real Chromium. tests/cluster/test_dashboard.py watches a run in a cluster."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from playwright.sync_api import Page, expect

from bare_environment import create_environment
from dashboard_page import find_learner, open_page, require_chromium, serve_dashboard, wait_for_edges
from gala import report
from gala.formats import comparison
from gala.plan import plan
from gala.report.experiment import read_experiment
from gala.run_folder.rundir import RunDirectory
from local_run import a_run
from remote_cluster import SPEC, FakeCluster
from synthetic_run import SyntheticRun

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
MARKUP = "<img src=x onerror=alert(1)>"
# Only the curve is opaque blue.
COUNT_CURVE_PIXELS = """canvas => {
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return data.filter((red, at) => at % 4 === 0 && red < 70 && data[at + 2] > 190 && data[at + 3] > 200).length;
}"""


@pytest.fixture(autouse=True)
def _browser() -> None:
    require_chromium()


@pytest.mark.processes
def test_a_local_run_loses_a_learner_goes_on_and_ends_with_a_report_and_a_video(tmp_path: Path) -> None:
    environment = {"id": "CartPole-v1", "simulators": 2, "wrappers": [{"id": "paced:Paced"}]}
    run = a_run(
        environment=environment,
        totalSteps=10**12,
        gossip={"peerTimeoutSeconds": 5},
        evaluation={"everySteps": None, "episodes": 1},
        worker={"gpus": 0},
    )
    (tmp_path / "galarun.yaml").write_text(yaml.safe_dump(run.document()))
    gala = [sys.executable, "-P", "-m", "gala"]
    paths = [str(ROOT / "tests/support/environments"), *filter(None, [os.environ.get("PYTHONPATH")])]
    options: dict[str, Any] = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": os.pathsep.join(paths)}}
    with serve_dashboard("--no-cluster", cwd=tmp_path) as url, open_page(url) as page, contextlib.ExitStack() as stack:
        expect(page.get_by_text("No runs yet")).to_be_visible()
        launcher = stack.enter_context(subprocess.Popen([*gala, "run"], **options))
        stack.callback(launcher.terminate)
        expect(page.get_by_role("row", name="pole")).to_contain_text("Running")
        page.get_by_role("link", name="pole").click()
        wait_for_edges(page, used={"0-1", "1-2", "2-0"})

        victim = json.loads((tmp_path / "runs/pole/run.json").read_text())["workerPids"][1]
        os.kill(victim, signal.SIGSTOP)  # a killed learner would be back before the page shows the gap
        try:
            wait_for_edges(page, used={"2-0"}, bypass={"0-2"})
            expect(find_learner(page, 1)).to_have_attribute("aria-label", "Learner 1: lost, bypassed")
            expect(page.locator(".title .chip")).to_have_text("Degraded")
            expect(page.locator("#events")).to_contain_text("Learner 1 stopped answering")
            bar = page.locator("progress")
            expect(bar).not_to_have_attribute("value", bar.get_attribute("value"))
        finally:
            os.kill(victim, signal.SIGKILL)
        wait_for_edges(page, used={"0-1", "1-2", "2-0"})
        expect(page.locator(".title .chip")).to_have_text("Running")
        expect(page.locator("#events")).to_contain_text("Learner 1 joined")
        expect(page.locator("#events")).to_contain_text("signal 9")
        find_learner(page, 1).click()
        log = (tmp_path / "runs/pole/learner-1/log.txt").read_text().splitlines()
        expect(page.get_by_role("region", name="Log of learner 1")).to_contain_text(log[-1])

        subprocess.run([*gala, "run", "--set", "spec.totalSteps=100"], check=True, **options)
        assert launcher.wait() == 0
        expect(page.locator(".title .chip")).to_have_text("Succeeded")
        expect(page.locator("#ring .counts")).to_have_text("3 finished")
        assert page.locator("#plot canvas").evaluate(COUNT_CURVE_PIXELS) > 100
        page.locator("#report").scroll_into_view_if_needed()
        expect(page.frame_locator("#report iframe").locator("h1")).to_contain_text("pole")
        suggested = page.locator("#video code").inner_text().split()
        (tmp_path / suggested[-1]).touch()  # as the page may find it while it is being recorded
        page.wait_for_function("() => document.querySelector('#video img')?.complete")
        subprocess.run([*gala, *suggested[1:], "--episodes", "1"], check=True, **options)
        page.wait_for_function("() => document.querySelector('#video img')?.naturalWidth > 0")


def test_a_sweep_of_six_runs_is_ranked_and_compared(tmp_path: Path) -> None:
    folder, entries = tmp_path / "runs/rates", []
    for rate, seed in itertools.product([0.001, 0.01, 0.1], [1, 2]):
        run = SyntheticRun(folder, f"rate-{rate}-{seed}", learners=2, seconds=50, seed=seed, environment="CartPole-v1")
        run.write("galarun.yaml", yaml.safe_dump({"spec": {**run.spec, "hyperparameters": {"learningRate": rate}}}))
        entries.append({"name": run.directory.name, "state": "finished", "factors": {"rate": rate, "seed": seed}})
    (folder / "experiment.json").write_text(json.dumps({"runs": entries}))
    [ranks] = read_experiment(folder).rank_settings().values()
    SyntheticRun(tmp_path / "runs", "other", learners=1, seconds=20)
    with serve_dashboard("--no-cluster", cwd=tmp_path) as url, open_page(url) as page:
        expect(page.locator("td.name")).to_have_count(7)
        page.get_by_label("By experiment").uncheck()
        page.get_by_role("button", name="Greedy score").click()
        expect(page.locator("[aria-sort=descending]")).to_have_text("Greedy score")
        shown = [float(cell) for cell in page.locator("tbody td:nth-child(4)").all_inner_texts()]
        assert shown == sorted(shown, reverse=True)
        page.get_by_label("Filter").fill("PONG succeeded")
        expect(page.locator("td.name a")).to_have_text(["other"])
        page.get_by_label("Filter").fill("")
        page.get_by_label("By experiment").check()
        page.get_by_label("Select experiment rates").check()
        page.get_by_role("button", name="Compare 6 runs").click()

        expect(page.locator("#differences")).to_be_visible()
        link = page.url
        assert "token" not in link
        page.context.clear_cookies()  # as for whoever gets the link
        assert page.reload().status == 401
        page.goto(url)
        page.goto(link)
        expect(page.locator("#differences th").last).to_have_text("hyperparameters.learningRate")
        rows = [[*map(str.strip, row.split("\t"))] for row in page.locator("#differences tbody tr").all_inner_texts()]
        assert [(row[0], f"rate {row[6]}", row[4]) for row in rows] == [(str(n), it.label, "2") for n, _, it in ranks]
        assert rows[0][5] == "Best"
        page.get_by_label("Metric").select_option("evaluation.greedy")
        expect(page.get_by_role("img", name="Greedy score")).to_be_visible()
        page.get_by_label("Metric").select_option("entropy")
        expect(page.get_by_role("img", name="Entropy")).to_be_visible()
        expect(page.locator("#plot .u-series:visible")).to_have_count(4)
        assert page.locator("#plot canvas").evaluate(COUNT_CURVE_PIXELS) > 100

        page.locator("#differences a").first.click()
        expect(page.locator("#settings")).to_contain_text("hyperparameters.learningRate")
        expect(page.locator("#time")).to_be_visible()
        page.get_by_label("Metric").select_option("valueLoss")
        expect(page.get_by_role("img", name="Value loss")).to_be_visible()


def list_cut_off(page: Page, selector: str) -> list[str]:
    """Return the texts of the elements that reach beyond their card or the screen's width."""
    # One call finds and measures them. Between a locator's two calls, the page may replace an element.
    script = """selector => [...document.querySelectorAll(selector)].filter(it => {
        const [own, card] = [it, it.closest(".card") ?? it].map(each => each.getBoundingClientRect());
        return !own.width || own.right > Math.min(innerWidth, card.right) || own.bottom > card.bottom;
    }).map(it => it.textContent)"""
    expect(page.locator(selector).first).to_be_attached()
    return page.evaluate(script, selector)


@pytest.mark.usefixtures("no_figures")
def test_the_four_verdicts_differ_without_colour_in_every_view(tmp_path: Path) -> None:
    cases: dict[str, tuple[str, float, dict[str, Any]]] = {
        "▲ Better": ("better", 4.03, {}),
        "▼ Worse": ("worse", -5.6, {"key": MARKUP, comparison.DELIVERED: True}),
        "≈ Not distinguishable": ("not distinguishable", 1.25, {}),
        "? Incomplete": ("incomplete", 3.0, {"pairedEpisodes": 4, "error": MARKUP}),
    }
    for seed, (verdict, difference, more) in enumerate(cases.values()):
        run = SyntheticRun(tmp_path / "runs", f"run-{seed}", learners=1, seconds=10, seed=seed)
        report.write([run.judge(verdict, difference, **more).directory], run.directory / "report.html")
    shape = """it => (({ borderTopStyle: line, borderTopColor: edge, backgroundColor: fill }) =>
        [line, ...[edge, fill].map(colour => colour.endsWith(", 0)"))].join())(getComputedStyle(it))"""
    shapes: dict[str, set[str]] = {"dashboard": set(), "report": set()}
    with serve_dashboard("--no-cluster", cwd=tmp_path) as url, open_page(url) as page:
        for seed, (label, (verdict, difference, _)) in enumerate(cases.items()):
            figures = rf"{re.escape(label)}\s*{re.escape(f'{difference:+.2f}')},? 95 % interval \S+ to \S+, \d+ pairs"
            row = page.get_by_role("row", name=f"run-{seed}")
            expect(row).to_contain_text(re.compile(figures))
            assert row.locator(".chip.good").count() == (verdict == "better")
            row.get_by_role("link").click()
            expect(page.locator("#verdict .verdict")).to_contain_text(re.compile(figures))
            expect(page.locator("#verdict table")).to_be_in_viewport(ratio=1)
            expect(page.locator("#plot")).to_be_in_viewport()
            assert page.locator("#ring, main img").count() == 0
            assert page.locator(".title .chip.good").count() == (verdict == "better")
            assert page.get_by_text("The run's model is the controller itself").count() == (verdict == "worse")
            if verdict == "worse":
                limit = [f"✕ {MARKUP} at most 0.95", re.compile("1.25, broken in 8 of"), re.compile("0.9, broken in 0")]
                expect(page.locator("#verdict td")).to_have_text(limit)
            page.locator("#report").scroll_into_view_if_needed()
            tile = page.frame_locator("#report iframe").locator(".tiles div").first
            expect(tile).to_contain_text(re.compile(figures))
            shapes["dashboard"].add(page.locator("#verdict strong").evaluate(shape))
            shapes["report"].add(tile.locator("b").evaluate(shape))
            page.get_by_role("link", name="Runs").click()
        assert [len(each) for each in shapes.values()] == [4, 4]
        page.get_by_label("Select all").check()
        page.get_by_role("button", name="Compare 4 runs").click()
        expect(page.locator("#differences .verdict strong")).to_have_text(list(cases))
        expect(page.locator("#differences .verdict").nth(1)).to_contain_text("-5.60 95 % interval -7.10 to -4.10")
        expect(page.locator("#differences .verdict").nth(1)).to_contain_text("the run's model is the controller")


@pytest.mark.usefixtures("no_figures")
def test_pages_fit_the_screen_and_keep_the_filter_and_the_theme(tmp_path: Path) -> None:
    for index in range(2):
        run = SyntheticRun(tmp_path / "runs", f"pong-{index}", learners=2, seconds=20).judge("worse", -5.6)
        fields = ("learningRate", "entropyCoefficient", "maxGradientNorm", "valueLossCoefficient")
        run.respecify(hyperparameters=dict.fromkeys(fields, 0.00025 * (index + 1)))
        RunDirectory(run.directory).write_plan(plan(a_run(learners=2), uid="uid"))
        shares = {"simulators": 0.7, "acting": 0.1, "learning": 0.1, "gossip": 0.1}
        run.append(0, json.dumps({"kind": "train", "timeShares": shares}) + "\n")
    report.write([run.directory], run.directory / "report.html")
    with serve_dashboard("--no-cluster", cwd=tmp_path) as url, open_page(url) as page:
        page.get_by_label("Filter").fill("pong worse")
        page.get_by_label("Select all").check()
        page.get_by_role("button", name="Compare 2 runs").click()
        for width in (1280, 360):
            page.set_viewport_size({"width": width, "height": 800})
            assert list_cut_off(page, "#differences :is(a, .verdict, td.number)") == []
            expect(page.locator("#differences td.number").first).to_be_in_viewport()
        page.get_by_role("link", name="pong-1").click()
        expect(page.locator("#time p")).to_contain_text("Bottleneck")  # the history arrives after the run
        for part in ("#time p", ".switch button", "#verdict td", "#learners td"):
            assert list_cut_off(page, part) == []
        assert page.evaluate("document.documentElement.scrollWidth") == 360

        page.locator("#report").scroll_into_view_if_needed()
        body = page.frame_locator("#report iframe").locator("body")
        expect(body).to_have_css("background-color", "rgb(246, 246, 243)")
        page.get_by_role("button", name="Dark theme").click()
        page.locator("#report").scroll_into_view_if_needed()
        expect(body).to_have_css("background-color", "rgb(19, 20, 23)")
        run.append(0, json.dumps({"kind": "train", "time": 2e9}) + "\n")
        expect(page.locator("#report")).to_contain_text("Out of date")
        assert page.locator("iframe").count() == 0

        page.get_by_role("link", name="Runs").click()
        expect(page.get_by_label("Filter")).to_have_value("pong worse")
        assert list_cut_off(page, "#list :is(.verdict, [data-label=Greedy], [data-label=Sampled])") == []


def test_a_shared_comparison_finds_its_runs_from_another_folder_or_names_them(tmp_path: Path) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    for name in ("kept", "replaced", "deleted"):
        SyntheticRun(here / "runs", name, learners=1, seconds=10)
    SyntheticRun(there / "runs", "replaced", learners=1, seconds=10).update("run.json", uid="another")
    with serve_dashboard("--no-cluster", cwd=here) as url, open_page(url) as page:
        page.get_by_label("Select all").check()
        page.get_by_role("button", name="Compare 3 runs").click()
        expect(page.locator("#differences a")).to_have_count(3)
        expect(page.locator("#differences tbody tr")).to_have_count(3)  # they have one seed
        link = page.url.partition("#")[2]
    for name in ("replaced", "deleted"):
        shutil.rmtree(here / "runs" / name)
    with serve_dashboard("runs", str(here), "--no-cluster", cwd=there) as url, open_page(f"{url}#{link}") as page:
        expect(page.locator("#differences a")).to_have_text(["kept"])
        expect(page.locator(".banner")).to_contain_text("Not found: runs/deleted, runs/replaced.")
        page.get_by_role("link", name="Runs").click()
        expect(page.get_by_label("Select kept")).to_be_checked()


def add_large_run(cluster: FakeCluster, name: str, size: int, **spec: Any) -> None:
    """Add a run with eight learners on each node, in which learner 1 has failed."""
    entries = [{"rank": rank, "state": "training", "node": f"node-{rank // 8}"} for rank in range(size)]
    entries[1] |= {"state": "failed", "lastFailure": {"reason": "Error", "message": MARKUP}}
    status = cluster.status("Degraded", learnerStatuses=entries, message=MARKUP, notices=[MARKUP])
    cluster.add_run(name, {**SPEC, "learners": size, **spec}, status)


def measure_discs(page: Page) -> list[tuple[float, float, float]]:
    """Return the centre and the radius of each learner on the screen, in pixels."""
    boxes = page.locator(".disc").evaluate_all("discs => discs.map(disc => disc.getBoundingClientRect().toJSON())")
    return [(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2, box["width"] / 2) for box in boxes]


def test_with_only_the_cluster_extra_every_view_works_by_keyboard_and_text_stays_text(tmp_path: Path) -> None:
    python = create_environment(tmp_path / "venv", "cluster")
    local = SyntheticRun(tmp_path / "runs", MARKUP, learners=2, seconds=100)
    local.write("learner-0/log.txt", f"\x1b[1;33m{MARKUP}\x1b[0m\n")
    local.write("report.html", "<h1>report</h1><script>document.querySelector('h1').textContent = 'script'</script>")
    with contextlib.ExitStack() as api_server:
        cluster = api_server.enter_context(FakeCluster())
        for size in (2, 256):
            add_large_run(cluster, f"ring-{size}", size)
        add_large_run(cluster, "star", 9, algorithm="IMPALA")
        kubeconfig = cluster.kubeconfig(tmp_path / "kubeconfig")
        with serve_dashboard("--kubeconfig", kubeconfig, cwd=tmp_path, python=python) as url, open_page(url) as page:
            page.get_by_role("link", name=MARKUP).press("Enter")
            expect(page.locator("h1")).to_have_text(MARKUP)
            expect(page.locator("#log pre")).to_have_text(MARKUP)
            assert page.locator("#plot canvas").evaluate(COUNT_CURVE_PIXELS) > 100
            page.get_by_role("button", name="Time").press("Enter")
            expect(page.locator("#plot .u-series").first).to_have_text("Time")
            page.locator("#report").scroll_into_view_if_needed()
            page.frame_locator("#report iframe").locator("script").wait_for(state="attached")
            assert page.frame_locator("#report iframe").locator("h1").inner_text() == "report"

            for name, size in (("star", 9), ("ring-2", 2), ("ring-256", 256)):
                page.get_by_role("link", name="Runs").press("Enter")
                page.get_by_role("link", name=name, exact=True).press("Enter")
                expect(find_learner(page, 1)).to_have_attribute("aria-label", "Learner 1: lost, on node-0")
                for place in (".message", "#events li", "#learners td small"):
                    expect(page.locator(place)).to_contain_text(MARKUP)
                assert page.locator("main img").count() == 0
                assert page.locator(".node").count() == (size + 7) // 8
                first, lost, *others = discs = measure_discs(page)
                assert (len(discs), lost[2] >= 4) == (size, True)
                for (x, y, radius), (next_x, next_y, _) in itertools.pairwise(others):
                    assert abs(complex(x - next_x, y - next_y)) > 2 * radius > 2
                if name == "star":
                    assert first[:2] == pytest.approx([(lost[axis] + discs[5][axis]) / 2 for axis in (0, 1)], abs=2)

            page.get_by_role("button", name="Dark theme").press("Enter")
            expect(page.locator("body")).to_have_css("background-color", "rgb(17, 19, 23)")
            page.keyboard.press("Tab")
            expect(find_learner(page, 0)).to_be_focused()
            page.keyboard.press("ArrowLeft")
            expect(page.locator("#log h2")).to_have_text("Log of learner 255")
            expect(find_learner(page, 255)).to_be_focused()

            api_server.close()
            expect(page.locator(".banner.bad")).to_contain_text("Cluster unreachable")
            assert len(measure_discs(page)) == 256
            page.get_by_role("link", name="Runs").press("Enter")
            expect(page.get_by_role("region", name="Cluster")).to_contain_text("Cluster unreachable")
            expect(page.get_by_role("region", name="This machine")).to_contain_text("Succeeded")


def test_the_dashboard_has_the_reports_colours() -> None:
    package = Path(__file__).parents[3] / "common/gala"
    report, dashboard = ((package / name).read_text() for name in ("report/page.css", "dashboard/static/style.css"))
    colours = re.findall(r"--series-\d: (#\w+)", report)
    pairs = re.findall(r"--series-\d: light-dark\((#\w+), (#\w+)\)", dashboard)
    assert pairs == list(zip(colours[:8], colours[8:16], strict=True))
