"""CPU features from Linux's /proc/cpuinfo. On other systems no feature is detected."""

from __future__ import annotations

from functools import cache

from gala.support import cgroups


def has_feature(*features: str) -> bool:
    """Return whether /proc/cpuinfo lists any of these words, such as `avx512_bf16`, `amx_bf16` or a vendor id."""
    return not _cpuinfo_words().isdisjoint(features)


@cache
def _cpuinfo_words() -> frozenset[str]:
    return frozenset(cgroups.read(cgroups.PROC / "cpuinfo").split())
