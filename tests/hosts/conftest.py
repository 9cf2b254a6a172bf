"""Three hosts in network namespaces."""

import contextlib
import os
import sys
from pathlib import Path

import pytest

from hosted_run import Hosts, Slurm, require


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    """Their `gala` is that of this interpreter, or the one in the folder GALA_TEST_BIN, such as a wheel's."""
    require("ip", "nft")
    monkeypatch.setenv("PATH", os.environ.get("GALA_TEST_BIN", str(Path(sys.executable).parent)), prepend=os.pathsep)
    with contextlib.closing(Hosts(3, tmp_path)) as made:
        monkeypatch.setenv("XDG_CACHE_HOME", str(made.disk / "cache"))
        yield made
    for file in sorted([*tmp_path.glob("*.out"), *tmp_path.glob("home/*.out")]):
        sys.stdout.write(f"--- {file.name}\n{file.read_text()}")


@pytest.fixture
def slurm(hosts):
    require("slurmctld", "slurmd", "sbatch", "munged")
    return Slurm(hosts)
