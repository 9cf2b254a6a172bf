"""Recording of one evaluation episode as a GIF or an MP4 video."""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from gala.errors import UsageError, describe_installation
from gala.spec import RunSpec
from gala_worker.environments.rendering import Frame, make_rendered_simulator
from gala_worker.evaluation.episodes import EvaluationInterrupted, evaluate
from gala_worker.evaluation.results.progress import EvaluationProgress
from gala_worker.evaluation.results.result import EvaluationResult, Mode
from gala_worker.model import PolicyNetwork
from gala_worker.system import files

if TYPE_CHECKING:
    from PIL.Image import Image

SUFFIXES: Final = (".gif", ".mp4")
MAX_SECONDS: Final = 180.0
"""The maximum length of a video; a GIF is held in memory until it is written."""
MIN_HEIGHT: Final = 400
"""In pixels. Smaller frames are enlarged by an integer factor, which keeps them sharp."""
SUBTITLE_HEIGHT: Final = 24
"""Even, because MP4 requires even dimensions."""
PALETTE_COLOURS: Final = 64


@dataclass(frozen=True, kw_only=True, slots=True)
class Video:
    """A recorded video."""

    path: Path
    seconds: float
    result: EvaluationResult | None
    """The episode's score; None if the episode was longer than the video."""


def check_path(path: Path) -> None:
    """Check that a video can be written to `path`. This is cheap; call it before evaluating.

    Raises:
        UsageError: the suffix is unknown, the folder is missing or not writable, or the [report] extra is missing.
    """
    files.check_file(path, f"--video {path}", SUFFIXES)
    try:
        import PIL

        if path.suffix.lower() == ".mp4":
            import imageio_ffmpeg

            imageio_ffmpeg.get_ffmpeg_exe()
    except (ImportError, RuntimeError) as error:
        raise UsageError(f"--video needs the report extra; {describe_installation('report')} ({error})") from error
    del PIL


def record_video(policy: PolicyNetwork, spec: RunSpec, path: Path, *, mode: Mode, seed: int) -> Video:
    """Run one episode with `policy` and write its frames, captioned with the score, to `path`.

    Raises:
        UsageError: `check_path` fails, or the write fails.
        SimulatorError: the environment does not render frames.
    """
    check_path(path)
    try:
        return _record(policy, spec, path, mode=mode, seed=seed)
    except OSError as error:
        reason = (error.strerror or str(error)).splitlines()[0]
        raise UsageError(f"--video {path}: cannot be written: {reason}") from error


def _record(policy: PolicyNetwork, spec: RunSpec, path: Path, *, mode: Mode, seed: int) -> Video:
    environment_id = spec.environment.id
    simulators = make_rendered_simulator(spec.evaluation_environment, raw=spec.policy.needs_raw_rows)
    stop = threading.Event()
    num_frames = 0
    with ExitStack() as resources:
        resources.enter_context(closing(simulators))
        rate = simulators.frames_per_second
        make_writer = GifWriter if path.suffix.lower() == ".gif" else Mp4Writer
        writer = resources.enter_context(closing(make_writer(path, rate)))

        def on_progress(progress: EvaluationProgress) -> None:
            nonlocal num_frames
            num_frames += 1
            writer.add(
                add_caption(simulators.frame(), f"{environment_id}   score {progress.score:g}   step {progress.steps}")
            )
            if num_frames >= MAX_SECONDS * rate:
                stop.set()

        try:
            result = evaluate(
                policy,
                simulators,
                environment_id=environment_id,
                episodes=1,
                mode=mode,
                seed=seed,
                stop=stop,
                on_progress=on_progress,
            )
        except EvaluationInterrupted:
            result = None
    return Video(path=path, seconds=num_frames / rate, result=result)


def add_caption(frame: Frame, text: str) -> Image:
    """Return the frame, enlarged if it is small, with `text` below it. The result has even dimensions."""
    from PIL import Image, ImageDraw

    scale = max(1, round(MIN_HEIGHT / frame.shape[0]))
    large = np.repeat(np.repeat(frame, scale, 0), scale, 1)
    height, width = large.shape[:2]
    image = Image.new("RGB", (width + width % 2, height + height % 2 + SUBTITLE_HEIGHT))
    image.paste(Image.fromarray(large), (0, 0))
    ImageDraw.Draw(image).text((8, height + 5), text, fill=(220, 220, 220))
    return image


class GifWriter:
    """Writes images of equal size to a GIF, when it is closed.

    Pillow writes a GIF in one call, so the images are buffered until then, at one byte a pixel.
    """

    def __init__(self, path: Path, frames_per_second: float) -> None:
        self._path = path
        # GIF delays are in hundredths of a second, and viewers slow down any delay below two hundredths.
        self._milliseconds = 10 * max(2, round(100 / frames_per_second))
        self._images: list[Image] = []

    def add(self, image: Image) -> None:
        from PIL.Image import Dither, Quantize

        self._images.append(image.quantize(PALETTE_COLOURS, Quantize.FASTOCTREE, dither=Dither.NONE))

    def close(self) -> None:
        if self._images:
            first, *rest = self._images
            first.save(self._path, save_all=True, append_images=rest, duration=self._milliseconds, loop=0)


class Mp4Writer:
    """Streams images of equal size to an MP4 file, which is complete after `close`.

    It encodes H.264, which every browser plays, with the ffmpeg bundled in imageio-ffmpeg.
    """

    def __init__(self, path: Path, frames_per_second: float) -> None:
        self._path = path
        self._frames_per_second = frames_per_second
        self._writer: Generator[None, bytes | None] | None = None

    def add(self, image: Image) -> None:
        import imageio_ffmpeg

        if self._writer is None:
            self._writer = imageio_ffmpeg.write_frames(
                str(self._path), image.size, fps=self._frames_per_second, macro_block_size=2, ffmpeg_log_level="error"
            )
            self._writer.send(None)
        self._writer.send(np.asarray(image).tobytes())

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
