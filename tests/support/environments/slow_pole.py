"""A slow CartPole, for tests that need running learners rather than learning.

It mostly sleeps, so it uses little CPU. BREAKS=<rank> makes it raise; /tmp/take-memory makes it allocate 2 GiB.
HANGS=yes makes it hang. With BREAKS_ON=<node>, it raises only if NODE is that node.
"""

import os
import time
from pathlib import Path
from typing import Any

import gymnasium
from gymnasium.envs.classic_control import CartPoleEnv

STEP_SECONDS = float(os.environ.get("STEP_SECONDS", "0.03"))
STEPS_PER_SLEEP = int(os.environ.get("STEPS_PER_SLEEP", "1"))
BREAKS = os.environ.get("BREAKS", "nobody") == os.environ.get("GALA_RANK")
IS_ON_BROKEN_NODE = os.environ.get("BREAKS_ON") == os.environ.get("NODE")
HANGS = os.environ.get("HANGS") == "yes"


class SlowPole(CartPoleEnv):
    """Each step of a simulator takes STEP_SECONDS on average."""

    num_steps = 0

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        if HANGS:
            print("the pole hangs", flush=True)  # noqa: T201 -- the test waits for it
            time.sleep(3600)
        self.num_steps += 1
        if self.num_steps % STEPS_PER_SLEEP == 0:
            time.sleep(STEPS_PER_SLEEP * STEP_SECONDS)
        # A failure in the first step would count as a mistake in the spec.
        if BREAKS and IS_ON_BROKEN_NODE and self.num_steps > 3:
            raise RuntimeError("the pole broke")
        if Path("/tmp/take-memory").exists():
            self.hoard = b"x" * 2**31
        return super().step(action)


gymnasium.register("SlowPole-v0", entry_point=SlowPole, max_episode_steps=500)
