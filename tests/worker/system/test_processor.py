"""Detection of CPU features."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from gala_worker.system.hardware import processor

CPUINFO = "processor\t: 0\nvendor_id\t: GenuineIntel\nflags\t\t: fpu sse2 avx512f avx512_bf16\n\nprocessor\t: 1\n"


@pytest.fixture(autouse=True)
def _clear_cache() -> Iterator[None]:
    processor._cpuinfo_words.cache_clear()
    yield
    processor._cpuinfo_words.cache_clear()


def test_a_feature_is_detected_when_its_whole_name_is_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "read_text", lambda path, encoding: CPUINFO if str(path) == "/proc/cpuinfo" else "")
    assert processor.has_feature("avx512_bf16")
    assert processor.has_feature("amx_bf16", "GenuineIntel")
    assert not processor.has_feature("avx512", "amx_bf16")


def test_no_feature_is_detected_without_proc_cpuinfo(monkeypatch: pytest.MonkeyPatch) -> None:
    def absent(path: Path, encoding: str) -> str:
        raise FileNotFoundError(path)

    monkeypatch.setattr(Path, "read_text", absent)
    assert not processor.has_feature("avx2", "GenuineIntel")
