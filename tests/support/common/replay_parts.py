"""The parts of a replay buffer as files, and a cheap run that writes them."""

import re
from pathlib import Path

DIAL = {
    "algorithm": "GALA-SAC",
    "environment": {"id": "slow_dial:Dial", "simulators": 2},
    "hyperparameters": {"gradientStepsPerStep": 0.05, "minibatchSteps": 16},
}
"""Fields of a spec. An update has 16 steps."""


def write_part(learner_dir, first, count=10, content=b"steps"):
    """Write a file with a part's name, and return its path in the learner's folder."""
    path = f"replay/{first:012d}-{count}-0a1b2c3d.safetensors"
    (learner_dir / "replay").mkdir(parents=True, exist_ok=True)
    (learner_dir / path).write_bytes(content)
    return path


def read_parts(learner_dir):
    """Return the parts' contents by their paths in the learner's folder, the oldest first."""
    return {f"replay/{file.name}": file.read_bytes() for file in sorted(learner_dir.glob("replay/[0-9]*"))}


def count_steps(paths):
    return sum(int(Path(path).name.split("-")[1]) for path in paths)


def read_loaded_steps(log):
    """Return the steps that each start in a learner's log has found in its buffer."""
    return [int(each.replace(",", "")) for each in re.findall(r"(?<!when )the replay buffer has ([\d,]+) steps", log)]
