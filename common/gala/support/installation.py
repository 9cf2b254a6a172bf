"""Facts about GALA's installation: its version, its missing extras, and the pip command that adds one.

GALA is not on PyPI, where `gala` is an unrelated package, so a pip command always names a path or a URL.
"""

from __future__ import annotations

import importlib.util
import shlex
import sys
from importlib import metadata
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from gala.support.safe_json import json_object, mapping, text

DISTRIBUTIONS: Final = ("gala-rl", "gala")
"""The distribution's name, and the name under which earlier releases were installed."""
EXTRA_MODULES: Final = {
    "worker": (
        "torch",
        "numpy",
        "gymnasium",
        "ale_py",
        "grpc",
        "google.protobuf",
        "safetensors",
        "prometheus_client",
        "aiohttp",
        "tensorboard",
    ),
    "report": ("matplotlib", "PIL", "imageio"),
    "cluster": ("kubernetes",),
    "export": ("onnxscript", "onnx"),
    "mlflow": ("mlflow",),
    "wandb": ("wandb",),
}
"""The modules that show an extra to be installed."""


def installed_version() -> str:
    """Return GALA's version, or `unknown` if its sources are on the path without being installed."""
    distribution = _find_distribution()
    return "unknown" if distribution is None else distribution.version


def find_missing_modules(extra: str) -> list[str]:
    """Return the modules of an extra that are not installed, without importing any of the others."""
    return [module for module in EXTRA_MODULES[extra] if not _is_installed(module)]


def build_install_command(extra: str) -> str | None:
    """Return the pip command that adds `extra` (or several, comma-separated) from where GALA was installed.

    The origin is read from direct_url.json (PEP 610). Returns None if it is not recorded or no longer exists.
    """
    distribution = _find_distribution()
    if distribution is None:
        return None
    origin = json_object(distribution.read_text("direct_url.json") or "")
    url, subdirectory, vcs = text(origin, "url"), text(origin, "subdirectory"), mapping(origin, "vcs_info")
    if not url:
        return None
    if url.startswith("file:") and not vcs:
        folder = unquote(urlsplit(url).path)
        path = Path(folder.removeprefix("/") if sys.platform == "win32" else folder, subdirectory)  # /C:/gala
        options = ["-e"] if mapping(origin, "dir_info").get("editable") else []
        return shlex.join(["pip", "install", *options, f"{path}[{extra}]"]) if path.exists() else None
    if vcs:
        commit = text(vcs, "commit_id")  # not the branch, which may have moved on to another version
        url = f"{text(vcs, 'vcs')}+{url}" + (f"@{commit}" if commit else "")
    if subdirectory:
        url += f"#subdirectory={subdirectory}"
    return shlex.join(["pip", "install", f"{distribution.name}[{extra}] @ {url}"])


def _find_distribution() -> metadata.Distribution | None:
    return next((found for name in DISTRIBUTIONS for found in metadata.distributions(name=name)), None)


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ImportError:  # the parent package is missing
        return False
    except ValueError:  # imported already, without a spec
        return True
