"""The renewal of a finished run's code.pkl after an upgrade of Python, if it is of format 1, which holds bytecode."""

import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from gala.api.evaluating import evaluate
from gala.api.progress_callback import warn
from gala.api.runs import TrainingRun
from gala.errors import UsageError
from gala.pickled.code_file import FILE, PYTHON, read_python
from gala.support import atomic


def renew_code(run: TrainingRun, files: Mapping[str, bytes]) -> bool:
    """Replace a file of another Python by the script's, and return whether there was one.

    That bytecode cannot be compared, so the script's classes must give the run's final score again.

    Raises: UsageError if they do not; GalaError; OSError.
    """
    stored = file.read_bytes() if (file := run.path / FILE).is_file() else b""
    if (old := read_python(stored)) in ("", PYTHON) or FILE not in files:
        return False
    atomic.replace(kept := file.with_stem(f"code-{old}"), stored, private=True)
    atomic.replace(offered := file.with_stem(f"code-{PYTHON}"), files[FILE], private=True)
    with TemporaryDirectory() as folder:
        trial = shutil.copytree(run.path, Path(folder, "run"), ignore=shutil.ignore_patterns("learner-*"))
        shutil.copy(offered, trial / FILE)
        score = evaluate(trial, replay=True, trained=True)["meanReturn"]
    if run.score is None or not math.isclose(score, run.score, rel_tol=1e-4):
        raise UsageError(
            f"{file} is for Python {old}, and stays so: with this script's classes the model scores {score:g} in the "
            f"episodes in which it scored {run.score}; undo your edits of them; if there are none, and the simulator "
            f"does not repeat its episodes, rename {offered.name} to {FILE}"
        )
    offered.replace(file)
    warn(f"{file} now holds this script's classes, which give the same score; the former file is {kept.name}")
    return True
