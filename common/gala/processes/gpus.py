"""Makes each learner's GPU its `cuda:0`, because simulators such as Isaac Lab put every scene on that one.

`CUDA_VISIBLE_DEVICES` is rotated, not shortened. NCCL then still sees the other ranks' GPUs, and code that names
`cuda:1` still finds one. A rank has the same GPU either way.
"""

from __future__ import annotations

import functools
import re
import subprocess
import sys
from collections.abc import Mapping
from typing import Final

from gala import names
from gala.placement import pods
from gala.spec import RunSpec

VISIBLE: Final = "CUDA_VISIBLE_DEVICES"
_COUNT: Final = """
import ctypes
driver, count = ctypes.CDLL("libcuda.so.1"), ctypes.c_int()
print(0 if driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count)) else count.value)
"""


def assign_gpu(spec: RunSpec, rank: int, environment: Mapping[str, str], place: int | None = None) -> dict[str, str]:
    """Return the variables that put a rank's GPU first, for a worker that would otherwise have `environment`.

    The GPUs are dealt out by `place`, the learner's number on its machine. It defaults to the rank.
    Their order stays if the user may rely on their numbers: a custom trainer may derive one from its rank, and a spec
    may name one other than `cuda:0`.
    """
    place = rank if place is None else place
    is_numbered = spec.trainer is not None or re.search(r"cuda:[1-9]", spec.model_dump_json())
    if rank == 0 or is_numbered or not pods.uses_gpu(spec, rank) or environment.get(names.ENV_REORDER_GPUS) == "0":
        return {} if place == rank or names.ENV_GPU_INDEX in environment else {names.ENV_GPU_INDEX: str(place)}
    count = _count_gpus(frozenset(environment.items()))
    if count < 2:
        return {}
    # CUDA ignores the rest of a list from its first invalid entry.
    gpus = environment[VISIBLE].split(",")[:count] if VISIBLE in environment else list(map(str, range(count)))
    own = place % len(gpus)
    return {VISIBLE: ",".join(gpu.strip() for gpu in gpus[own:] + gpus[:own]), names.ENV_GPU_INDEX: "0"}


@functools.cache
def _count_gpus(environment: frozenset[tuple[str, str]]) -> int:
    """Return the number of GPUs that CUDA finds, or 0. NVML's may differ, and this process must not start CUDA."""
    command = [sys.executable, "-I", "-S", "-c", _COUNT]
    try:
        return int(subprocess.run(command, env=dict(environment), capture_output=True, timeout=30, check=True).stdout)
    except OSError, ValueError, subprocess.SubprocessError:
        return 0
