"""A git repository's tracked paths, and its ignore files other than .gitignore."""

from __future__ import annotations

import functools
import os
import subprocess
from pathlib import Path, PurePosixPath
from typing import Final

from gala.support import paths

GIT_SECONDS: Final = 60.0
_OTHER_REPOSITORY: Final = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
"""Variables that a git hook inherits. They would point git at the hook's repository for a nested one too."""


class Repository:
    """The working tree of a repository, a submodule or a worktree. It is usable without the git program."""

    def __init__(self, top: Path) -> None:
        self.top = Path(os.path.realpath(top))
        self.failure = ""
        """Why git could not list the tracked files; empty if it could, or was not asked."""

    def list_exclude_files(self) -> list[Path]:
        """Return the user's and the repository's ignore file, which may be missing. Raises: OSError."""
        folder = self.top / ".git"
        if folder.is_file():
            folder = self.top / os.fsdecode(folder.read_bytes()).removeprefix("gitdir:").strip()
        if (common := folder / "commondir").is_file():
            folder /= os.fsdecode(common.read_bytes()).strip()
        try:
            named = self._run("config", "--path", "--get", "core.excludesFile").strip()
        except OSError, subprocess.SubprocessError:  # also if it is not set
            named = ""
        home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111 - never raises
        return [self.top / named if named else Path(home, "git", "ignore"), folder / "info" / "exclude"]

    def tracks(self, path: Path) -> bool:
        """Return whether a path is a tracked file, link or submodule."""
        return self._name(path) in self._tracked

    def tracks_below(self, folder: Path) -> bool:
        """Return whether a folder holds something that is tracked."""
        return self._name(folder) in self._folders

    def _name(self, path: Path) -> str:
        return paths.relative(Path(os.path.realpath(path.parent), path.name), self.top)

    @functools.cached_property
    def _tracked(self) -> frozenset[str]:
        try:
            return frozenset(self._run("ls-files", "-z", "--cached").split("\0"))
        except subprocess.CalledProcessError as error:
            self.failure = os.fsdecode(error.stderr).strip().partition("\n")[0] or "git has failed"
        except subprocess.TimeoutExpired:
            self.failure = f"git has not answered in {GIT_SECONDS:.0f} s"
        except OSError as error:
            self.failure = f"git cannot be run: {error.strerror}"
        return frozenset()

    @functools.cached_property
    def _folders(self) -> frozenset[str]:
        parents = {name.rpartition("/")[0] for name in self._tracked}
        return frozenset(str(each) for parent in parents for each in (parent, *PurePosixPath(parent).parents))

    def _run(self, *arguments: str) -> str:
        done = subprocess.run(
            ["git", "-c", "core.fsmonitor=", *arguments],  # that setting names a program for git to run
            cwd=self.top,
            env={key: value for key, value in os.environ.items() if key not in _OTHER_REPOSITORY},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_SECONDS,
            check=True,
        )
        return os.fsdecode(done.stdout)
