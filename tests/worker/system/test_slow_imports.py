"""Garbage collection during the entry points' slow imports."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from gala_worker.system.lifecycle.slow_imports import without_garbage_collection


@pytest.fixture(autouse=True)
def unfreeze_afterwards() -> Iterator[None]:
    yield
    gc.unfreeze()


def test_garbage_collection_is_off_during_imports_and_their_objects_are_frozen() -> None:
    phases: list[str] = []
    watch = lambda phase, info: phases.append(phase)  # noqa: E731 -- compared by identity when it is removed
    gc.callbacks.append(watch)
    try:
        with without_garbage_collection():
            made = [[n] for n in range(10 * gc.get_threshold()[0])]
        assert not phases
        assert gc.isenabled()
        assert gc.get_freeze_count() >= len(made)
    finally:
        gc.callbacks.remove(watch)


def test_an_import_that_fails_leaves_the_collector_on() -> None:
    with pytest.raises(ImportError), without_garbage_collection():
        raise ImportError("no torch here")
    assert gc.isenabled()
