"""Record docs/images/dashboard.gif and dashboard.png: a real run loses a learner and goes on.

Run it on an idle machine, with the extra [dev] and Chromium; it takes about two minutes:

    python docs/_site/record_dashboard.py

Eight learners train on CartPole. One is frozen until the ring has closed around it, and then killed, so that `gala run`
restarts it. The simulators pause now and then, so that a fast machine leaves time for this. The recording is a
time-lapse, with a frame for about every hundredth of the run.
"""

from __future__ import annotations

import io
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import yaml
from PIL import Image
from playwright.sync_api import Page

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "tests/support"))

from dashboard_page import open_page, serve_dashboard  # noqa: E402

IMAGES = ROOT / "docs/images"
VICTIM = 3
FREEZE_AT, LOST_FOR, FRAME_EVERY = 0.25, 0.25, 0.01
"""Shares of the run's steps."""
PLAY_MILLISECONDS = 13_000
SIZE = {"width": 1200, "height": 720}
SHOWN = {"x": 0, "y": 0, **SIZE, "height": 708}
"""Without the top of the next row of cards."""
MAX_BYTES = 1_500_000
WRAPPER = """
import time, gymnasium

class Paced(gymnasium.Wrapper):
    steps = 0

    def step(self, action):
        self.steps += 1
        if self.steps % 8 == 0:
            time.sleep(0.025)  # keeps the speed independent of free cores
        return super().step(action)
"""


def write_run(folder: Path) -> None:
    document = yaml.safe_load((ROOT / "examples/cartpole.yaml").read_text())
    document["spec"] |= {"learners": 8, "totalSteps": 180_000, "gossip": {"peerTimeoutSeconds": 5}}
    document["spec"]["evaluation"] = {"everySteps": 0, "episodes": 1}
    document["spec"]["environment"] |= {"wrappers": [{"id": "paced:Paced"}]}
    (folder / "paced.py").write_text(WRAPPER)
    (folder / "galarun.yaml").write_text(yaml.safe_dump(document))


def record(page: Page, run: Path, launcher: subprocess.Popen[bytes]) -> tuple[list[Image.Image], Image.Image]:
    """Return the frames, and the last one in which the learner is lost."""
    frames: list[Image.Image] = []

    def share() -> float:
        assert launcher.poll() is None, "the run has ended too early"
        return float(page.locator("progress").evaluate("bar => bar.position"))

    def shoot_until(is_done: Callable[[], object]) -> None:
        while not is_done():
            frames.append(Image.open(io.BytesIO(page.screenshot(clip=SHOWN))).convert("RGB"))
            due = share() + FRAME_EVERY
            while share() < due and not is_done():
                time.sleep(0.2)  # the run advances in other processes

    page.locator("#plot canvas").wait_for()
    page.wait_for_function("() => document.querySelector('progress').position > 0.1", polling=200)
    shoot_until(lambda: share() >= FREEZE_AT)
    victim = json.loads((run / "run.json").read_text())["workerPids"][VICTIM]
    os.kill(victim, signal.SIGSTOP)
    try:
        shoot_until(page.locator(".edge.bypass").count)
        end = share() + LOST_FOR
        shoot_until(lambda: share() >= end)
    finally:
        os.kill(victim, signal.SIGKILL)
    still = frames[-1]
    shoot_until(lambda: share() >= 0.95)
    assert page.get_by_text("8 of 8").count(), "the learner has not returned"
    faults = page.locator("#events li.bad span").all_inner_texts()
    assert [fault.split()[1] for fault in faults] == [str(VICTIM)] * 2, f"not only the freeze and the kill: {faults}"
    return frames, still


def write_gif(frames: list[Image.Image], path: Path) -> None:
    # With one palette and no dithering, each frame stores only the pixels that have changed.
    width, height = frames[0].size
    samples = frames[:: max(1, len(frames) // 12)]
    sheet = Image.new("RGB", (width, height * len(samples)))
    for index, frame in enumerate(samples):
        sheet.paste(frame, (0, height * index))
    # The page's flat colours must stay exact, which Pillow's own mapping to a palette does not do.
    flat = [colour for _, colour in sorted(sheet.getcolors(1 << 24), reverse=True)[:48]]
    others = sheet.quantize(200, Image.Quantize.MAXCOVERAGE).getpalette()[:600]
    palette = np.vstack([flat, np.reshape(others, (-1, 3))])

    def convert(frame: Image.Image) -> Image.Image:
        packed, places = np.unique(np.asarray(frame, np.int32) @ [1 << 16, 1 << 8, 1], return_inverse=True)
        colours = packed[:, None] >> [16, 8, 0] & 255
        nearest = ((colours[:, None] - palette) ** 2).sum(axis=2).argmin(axis=1)
        image = Image.fromarray(nearest[places].reshape(height, width).astype(np.uint8))
        image.putpalette(palette.astype(np.uint8).tobytes())
        return image

    first, *rest = map(convert, frames)
    durations = [PLAY_MILLISECONDS // len(rest)] * len(rest) + [2000]
    first.save(path, save_all=True, append_images=rest, duration=durations, loop=0, optimize=True)
    assert path.stat().st_size < MAX_BYTES, f"{path} has {path.stat().st_size:,} bytes"


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        write_run(folder)
        with (
            serve_dashboard("--no-cluster", cwd=folder) as url,
            open_page(url, **SIZE) as page,
            subprocess.Popen([sys.executable, "-P", "-m", "gala", "run"], cwd=folder) as launcher,
        ):
            try:
                page.get_by_role("link", name="cartpole").click()
                page.mouse.move(0, 0)
                frames, still = record(page, folder / "runs/cartpole", launcher)
                assert launcher.wait() == 0
            finally:
                launcher.terminate()
    still.save(IMAGES / "dashboard.png", optimize=True)
    write_gif(frames, IMAGES / "dashboard.gif")


if __name__ == "__main__":
    main()
