"""The paths of a run's frozen weights, `frozen/<sha256>.safetensors`, which its checkpoints and models may leave out.

They are in the run's folder, but travel with the files of any learner. `gala_worker.checkpointing.frozen_weights` has
their content.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

DIRECTORY: Final = "frozen"
_PATH: Final = re.compile(rf"{DIRECTORY}/[0-9a-f]{{64}}\.safetensors")


def make_path(sha256: str) -> str:
    """Return a file's path, relative to the run's folder."""
    return f"{DIRECTORY}/{sha256}.safetensors"


def is_frozen(path: str) -> bool:
    """Return whether a relative path is that of frozen weights. Such a path cannot leave the run's folder."""
    return _PATH.fullmatch(path) is not None


def list_paths(run_dir: Path) -> list[str]:
    """Return the relative paths of a run's frozen weights; as a rule none or one."""
    return sorted(filter(is_frozen, (f"{DIRECTORY}/{file.name}" for file in run_dir.glob(f"{DIRECTORY}/*"))))


def locate(learner_dir: Path, path: str) -> Path:
    """Return the file for a path that a learner sends or receives."""
    return (learner_dir.parent if is_frozen(path) else learner_dir) / path
