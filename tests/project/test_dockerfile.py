"""The worker image's settings for GPU nodes."""

import re
from pathlib import Path

from packaging.requirements import Requirement

DOCKERFILE = (Path(__file__).parents[2] / "Dockerfile").read_text()


def test_the_worker_image_finds_the_driver_of_gke_and_pyxis_and_needs_no_compiler():
    stage = DOCKERFILE.replace("\\\n", " ").partition("FROM base AS worker\n")[2]
    env = dict(word.split("=", 1) for line in re.findall(r"^ENV (.*)", stage, re.MULTILINE) for word in line.split())
    assert env["LD_LIBRARY_PATH"].split(":") == ["/usr/local/nvidia/lib64"]
    assert env["PATH"].split(":") == ["${PATH}", "/usr/local/nvidia/bin"]
    assert (env["NVIDIA_VISIBLE_DEVICES"], env["NVIDIA_DRIVER_CAPABILITIES"]) == ("all", "compute,utility")
    assert env["TORCH_DISABLE_NATIVE_JIT"] == "1"


def test_the_documented_build_arguments_exclude_the_default_build_of_torch():
    """pip searches PyPI as well as TORCH_INDEX, so TORCH must match only the build of that index."""
    default = re.findall(r"^ARG TORCH=torch==(\S+)", DOCKERFILE, re.MULTILINE)[0]
    documented = dict(re.findall(r"TORCH_INDEX=\S+/whl/(\w+) --build-arg TORCH=(\S+)", DOCKERFILE))
    assert documented.keys() == {"cu126", "cpu"}
    for index, version in {"cpu": default, "cu126": "2.14.1"}.items():  # no later torch is built for CUDA 12
        builds = [version, f"{version}+cpu", f"{version}+cu126", f"{version}+cu130"]
        assert list(Requirement(documented[index]).specifier.filter(builds)) == [f"{version}+{index}"]
