"""Fixtures of the gossip tests."""

import gc
from pathlib import Path

import pytest

MAX_OPEN_FILES = 256


@pytest.fixture(autouse=True)
def release_shared_memory():
    """Close the descriptors of finished fleets, long before the usual limit of 1,024 is reached.

    A fleet is a reference cycle, so its shared memory stays open until a full garbage collection. That is too slow to
    run after every test.
    """
    yield
    if len(list(Path("/proc/self/fd").iterdir())) > MAX_OPEN_FILES:
        gc.collect()
