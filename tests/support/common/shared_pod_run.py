"""The CartPole run of the tests of shared pods, and their check that learners are undisturbed."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import yaml

EXAMPLE = Path(__file__).parents[3] / "examples/cartpole-a2c.yaml"
ENDLESS = 10**12
"""The total steps under which `paced.Paced` slows the simulators down."""
UNPACED = ENDLESS - 1
"""Total steps under which the run is as endless, at full speed."""
SOLVED = 475


def build_run(learners: int, per_pod: int, **worker: Any) -> dict[str, Any]:
    """Return an endless, paced run with the example's hyperparameters and one GPU a pod."""
    run = yaml.safe_load(EXAMPLE.read_text())
    run["metadata"]["name"] = "pole"
    del run["spec"]["gossip"]
    run["spec"] |= {
        "algorithm": "GALA-A2C",
        "checkpoint": {"everySteps": 100_000, "volume": {"size": "1Gi"}},
        "environment": {"id": "CartPole-v1", "simulators": 4, "wrappers": [{"id": "paced:Paced"}]},
        "learners": learners,
        "totalSteps": ENDLESS,
        "evaluation": {"everySteps": 0, "episodes": 10},
        "worker": {"gpus": 1, "learnersPerPod": per_pod, **worker},
    }
    return run


class RingWatch:
    """Follows the learners through their /status. `read` returns a rank's, or nothing while it does not answer."""

    def __init__(self, read: Callable[[int], dict[str, Any]], wait: Callable[[str, Callable[[], object]], Any]) -> None:
        self._read, self._wait = read, wait
        self._incarnations: dict[int, int] = {}

    def expect_ring(self, learners: int, *, started: Iterable[int] = ()) -> None:
        """Wait until the ranks train in a full ring. Assert that those in `started`, and no others, are new."""
        started = set(started)
        for rank in range(learners):
            before = self._incarnations.get(rank, -1)
            status = self._wait_until(
                rank,
                "receives from its neighbour",
                lambda found, rank=rank, before=before: (
                    found.get("inPeers") == [(rank - 1) % learners]
                    and (rank not in started or found["incarnation"] > before)
                ),
            )
            assert rank in started or status["incarnation"] == before, f"learner {rank} was restarted"
            self._incarnations[rank] = status["incarnation"]
        self.expect_progress(range(learners))

    def expect_progress(self, ranks: Iterable[int]) -> None:
        """Wait until each of these learners has made more steps, in the process that was last seen."""
        steps = {rank: self._wait_until(rank, "trains", lambda found: "steps" in found)["steps"] for rank in ranks}
        for rank, before in steps.items():
            status = self._wait_until(rank, "makes steps", lambda found, before=before: found.get("steps", 0) > before)
            assert status["incarnation"] == self._incarnations[rank], f"learner {rank} was restarted"

    def _wait_until(self, rank: int, what: str, condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        return self._wait(f"learner {rank} {what}", lambda: found if condition(found := self._read(rank)) else None)
