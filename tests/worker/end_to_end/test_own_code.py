"""A run with `spec.code` on one machine: it trains, and its folder is enough to evaluate and load it elsewhere."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from user_project import MAZE_FILES, MAZE_SCORE, MAZE_SPEC, use_only_index, write_document, write_files, write_index

LOAD = """
import gala, numpy
print(gala.load("../runs/maze").predict(numpy.eye(2, dtype="float32"), deterministic=True)[0].tolist())
"""


@pytest.mark.processes
@pytest.mark.learning
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_run_is_evaluated_and_loaded_after_its_project_is_gone(tmp_path):
    variables = use_only_index(write_index(tmp_path / "index").as_uri(), os.environ)

    def python(folder, *arguments):
        folder.mkdir(exist_ok=True)
        environment = variables | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
        command = [sys.executable, "-P", *arguments]
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    write_document(write_files(tmp_path / "project", MAZE_FILES), **MAZE_SPEC, worker={"gpus": 0})
    python(tmp_path, "-m", "gala", "run", "project/galarun.yaml")
    card = json.loads((tmp_path / "runs/maze/final/card.json").read_text())
    assert (tmp_path / f"runs/maze/code/{card['spec']['code']['bundle']['sha256']}.tar.gz").is_file()

    shutil.rmtree(tmp_path / "project")
    table = python(tmp_path / "elsewhere", "-m", "gala", "evaluate", "../runs/maze")
    assert float(re.search(r"mean\W+([\d.]+)", table)[1]) == MAZE_SCORE
    assert python(tmp_path / "elsewhere", "-c", LOAD) == "[0, 1]\n"
