"""Recording of an episode as a video."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gymnasium
import imageio_ffmpeg
import numpy as np
import pytest
from PIL import Image

from gala.errors import SimulatorError, UsageError
from gala.spec import RunSpec, parse
from gala_worker.environments.rendering import make_rendered_simulator
from gala_worker.environments.spaces.packing import PackedSpace
from gala_worker.evaluation import video
from gala_worker.players import Player

pytestmark = pytest.mark.usefixtures("one_compute_thread")


def make_spec(environment: str, **options: Any) -> RunSpec:
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "test"},
        "spec": {"environment": {"id": environment, **options}},
    }
    return parse(document).spec


class Corridor(gymnasium.Env[np.ndarray, int]):
    """Ten steps, each shown as a brighter grey."""

    observation_space = gymnasium.spaces.Box(0, 10, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)
    metadata = {"render_modes": ["rgb_array"], "render_fps": 10}  # noqa: RUF012 - Gymnasium's way

    def __init__(self, render_mode: str | None = None) -> None:
        self.render_mode = render_mode
        self.position = 0

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[np.ndarray, dict[str, Any]]:
        self.position = 0
        return np.zeros(1, np.float32), {}

    def step(self, action: int) -> tuple[np.ndarray, float, bool, bool, dict[str, Any]]:
        self.position += 1
        return np.full(1, self.position, np.float32), 1.0, self.position == 10, False, {}

    def render(self) -> np.ndarray:
        return np.full((31, 41, 3), 20 * self.position, np.uint8)


class Blind(Corridor):
    """Does not render."""

    metadata = {"render_modes": []}  # noqa: RUF012 - Gymnasium's way

    def render(self) -> Any:
        return None


@pytest.fixture(scope="module", autouse=True)
def registered_environments() -> Iterator[None]:
    gymnasium.register("GalaTestCorridor-v0", Corridor)
    gymnasium.register("GalaTestBlind-v0", Blind)
    yield
    del gymnasium.registry["GalaTestCorridor-v0"], gymnasium.registry["GalaTestBlind-v0"]


def record(spec: RunSpec, path: Path) -> video.Video:
    with Player(spec, 1) as player:
        return video.record_video(player.policy, spec, path, mode="greedy", seed=1)


def test_a_gif_has_a_captioned_frame_for_every_step(tmp_path: Path) -> None:
    made = record(make_spec("GalaTestCorridor-v0"), tmp_path / "play.gif")
    assert made.result is not None
    assert made.result.returns == (10.0,)
    assert made.seconds == 1.1
    with Image.open(tmp_path / "play.gif") as gif:
        assert gif.n_frames == 11
        assert gif.info["duration"] == 100
        greys = []
        for number in range(11):
            gif.seek(number)
            image = gif.convert("RGB")
            greys.append(image.getpixel((50, 50))[0])
            subtitle = image.crop((0, image.height - video.SUBTITLE_HEIGHT, image.width, image.height))
            assert max(high for _, high in subtitle.getextrema()) > 150
    assert image.width % 2 == 0
    assert image.height % 2 == 0
    assert greys == sorted(greys)
    assert greys[-1] - greys[0] > 150


@pytest.mark.slow
def test_an_mp4_plays(tmp_path: Path) -> None:
    record(make_spec("GalaTestCorridor-v0"), tmp_path / "play.mp4")
    num_frames, seconds = imageio_ffmpeg.count_frames_and_secs(str(tmp_path / "play.mp4"))
    assert num_frames == 11
    assert seconds == pytest.approx(1.1)


def test_a_long_episode_is_recorded_up_to_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(video, "MAX_SECONDS", 0.5)
    made = record(make_spec("GalaTestCorridor-v0"), tmp_path / "play.gif")
    assert made.seconds == 0.5
    assert made.result is None
    with Image.open(made.path) as gif:
        assert gif.n_frames == 5


@pytest.mark.slow
def test_atari_is_recorded_in_colour_and_matches_the_policys_episode() -> None:
    """With sticky actions, two emulators that did not share their RNG would soon diverge."""
    made = make_spec("ALE/Pong-v5", preset="modern")
    simulators = camera = make_rendered_simulator(made.environment)
    actions = np.random.default_rng(0)
    simulators.reset(5)
    for _ in range(150):
        seen = simulators.step(actions.integers(0, 18, 1)).observations[0, -1]
        image = camera.frame()
        # The policy sees this frame in grey at 84 x 84. A different episode differs by up to 149.
        grey = Image.fromarray(image).convert("L").resize((84, 84), Image.Resampling.BOX)
        assert np.abs(np.asarray(grey, int) - seen.astype(int)).max() < 80
    simulators.close()
    assert image.shape == (210, 160, 3)
    assert len(np.unique(image.reshape(-1, 3), axis=0)) > 3
    assert camera.frames_per_second == 15.0


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_a_recording_process_can_be_terminated() -> None:
    program = (
        "import signal\n"
        "from gala.spec import Environment\n"
        "from gala_worker.environments.rendering import make_rendered_simulator\n"
        "make_rendered_simulator(Environment(id='CartPole-v1'))\n"
        "signal.raise_signal(signal.SIGTERM)\n"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -signal.SIGTERM


@pytest.mark.filterwarnings("ignore:.*render")
def test_without_rendering_the_image_observation_is_recorded() -> None:
    simulator = camera = make_rendered_simulator(make_spec("signposts:Signposts-v0").environment)
    assert isinstance(simulator.observation_space, PackedSpace)
    seen = simulator.reset(3)[0]
    image = camera.frame()
    assert image.shape == (40, 40, 3)
    assert image.transpose(2, 0, 1).tobytes() == seen[-image.size :].tobytes()


def test_an_environment_without_frames_cannot_be_recorded(recwarn: pytest.WarningsRecorder) -> None:
    with pytest.raises(SimulatorError, match=r"GalaTestBlind-v0 cannot be recorded.*rgb_array"):
        make_rendered_simulator(make_spec("GalaTestBlind-v0").environment)
    assert not recwarn.list, "Gymnasium's warning about the attempt must be suppressed"


@pytest.mark.parametrize(
    ("name", "message"),
    [("play.avi", "must end in"), ("missing/play.gif", "there is no folder"), ("folder.gif", "is a folder")],
)
def test_an_invalid_video_path_is_refused(tmp_path: Path, name: str, message: str) -> None:
    (tmp_path / "folder.gif").mkdir()
    with pytest.raises(UsageError, match=message):
        video.check_path(tmp_path / name)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # imageio-ffmpeg's broken pipe
@pytest.mark.parametrize("ending", ["gif", "mp4"])
def test_a_failed_video_write_is_a_usage_error(ending: str, tmp_path: Path) -> None:
    path = tmp_path / f"play.{ending}"
    path.symlink_to(tmp_path / "missing" / path.name)  # fails in the same way for root and for other users
    with pytest.raises(UsageError, match=rf"--video .*play\.{ending}: cannot be written: "):
        record(make_spec("GalaTestCorridor-v0"), path)


def test_without_the_report_extra_the_remedy_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "PIL", None)
    with pytest.raises(UsageError, match=r"pip install .*\[report\]"):
        video.check_path(tmp_path / "play.gif")
