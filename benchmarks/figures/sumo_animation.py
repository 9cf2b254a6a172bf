"""Draw one episode of examples/traffic.py under the fixed-time plan and under a trained policy, side by side.

python benchmarks/figures/sumo_animation.py runs/traffic docs/images/traffic.gif
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from pathlib import Path
from typing import Any, Final

from PIL import Image, ImageDraw, ImageFont

import gala

sys.path.append(str(Path(__file__).parents[1] / "ppo"))

from sumo_race import TEST_SEEDS, Junction, Policy, make_fixed_plan

SIZE, METRES, HEADER = 340, 110, 52
"""A panel's side in pixels, the distance from the junction to its edge, and the pixels above it."""
SECONDS: Final = 240
FIXED_STEPS: Final = 5
PAGE, ROAD, INK, MOVING, HALTED = "#f6f6f3", "#d5d7db", "#1b1d21", "#2f5fd0", "#d9822b"
LIGHTS: Final = {"G": "#2e9e5b", "y": "#e6b400", "r": "#d03535"}


class FilmedJunction(Junction):
    """Keeps the cars and the signals of every second."""

    def __init__(self) -> None:
        super().__init__()
        self.scenes: list[tuple[list[Any], str]] = []

    def run_until(self, seconds: int) -> None:
        cars, (x, y) = self.sumo.vehicle, self.sumo.junction.getPosition("A0")
        while self.seconds < seconds:
            super().run_until(self.seconds + 1)
            found = [(*cars.getPosition(car), cars.getAngle(car), cars.getSpeed(car)) for car in cars.getIDList()]
            signals = self.sumo.trafficlight.getRedYellowGreenState("A0")
            self.scenes.append(([(east - x, north - y, *rest) for east, north, *rest in found], signals))


def film(title: str, policy: Policy, env: FilmedJunction) -> list[Image.Image]:
    """Return a panel for each second."""
    observation, env.scenes = env.reset(seed=TEST_SEEDS[0])[0], []
    while env.seconds < SECONDS:
        observation = env.step(policy(observation, env.seconds // 5))[0]
    panels, halted, scale, middle = [], 0, SIZE / 2 / METRES, SIZE / 2
    for cars, signals in env.scenes:
        draw = ImageDraw.Draw(road := Image.new("RGB", (SIZE, SIZE), PAGE))
        draw.rectangle((middle - 12, 0, middle + 12, SIZE), ROAD)
        draw.rectangle((0, middle - 12, SIZE, middle + 12), ROAD)
        for index, (x, y) in enumerate(((-22, -22), (22, -22), (22, 22), (-22, 22))):
            draw.circle((middle + x, middle + y), 6, LIGHTS[signals[3 * index]])
        for east, north, angle, speed in cars:
            along, across = (0, 1) if round(angle / 90) % 2 == 0 else (1, 0)
            # The lanes are drawn wider than they are.
            x, y = middle + east * scale * (1 + 1.4 * across), middle - north * scale * (1 + 1.4 * along)
            draw.rectangle(
                (x - 3 - along, y - 3 - across, x + 3 + along, y + 3 + across), MOVING if speed > 0.5 else HALTED
            )
            halted += speed <= 0.5
        draw = ImageDraw.Draw(panel := Image.new("RGB", (SIZE + 20, SIZE + HEADER + 10), PAGE))
        panel.paste(road, (10, HEADER))
        draw.text((10, 6), title, INK, ImageFont.load_default(18))
        draw.text((10, 29), f"cars have stood for {halted:,} s in all", INK, ImageFont.load_default(14))
        panels.append(panel)
    return panels


def main() -> None:
    """Write the GIF."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("run", type=Path, help="the folder of a run of examples/traffic.yaml")
    parser.add_argument("output", type=Path)
    options = parser.parse_args()
    with contextlib.closing(FilmedJunction()) as env:
        player = gala.load(options.run, env)
        fixed = film("Fixed-time plan", make_fixed_plan(FIXED_STEPS), env)
        trained = film("GALA-PPO", lambda observation, step: player.predict(observation, deterministic=True)[0], env)
    frames = []
    for left, right in zip(fixed, trained, strict=True):
        frames.append(Image.new("RGB", (2 * left.width, left.height)))
        frames[-1].paste(left, (0, 0))
        frames[-1].paste(right, (left.width, 0))
    palette = frames[-1].copy()
    for index, colour in enumerate((*LIGHTS.values(), MOVING, HALTED)):  # so that the palette has them all
        ImageDraw.Draw(palette).rectangle((40 * index, 100, 40 * index + 39, 140), colour)
    first, *rest = (frame.quantize(palette=palette.quantize(24), dither=Image.Dither.NONE) for frame in frames)
    first.save(options.output, save_all=True, append_images=rest, duration=70, loop=0, optimize=True)


if __name__ == "__main__":
    main()
