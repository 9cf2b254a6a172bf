"""The rules of .gitignore and .galaignore files, applied to one entry of a folder at a time, as git does.

git may be missing, so pathspec translates the patterns. Its own matching also applies a folder's pattern to the files
in it, so that `!data` in a nested file would ship a `data/key.log` that git ignores.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gala.code.repository import Repository

GIT_FILE: Final = ".gitignore"
GALA_FILE: Final = ".galaignore"
"""Has the syntax of .gitignore and overrides it. `!name` also ships a file that looks like a secret."""


@dataclass(frozen=True, kw_only=True, slots=True)
class IgnoreRule:
    """One line of an ignore file."""

    source: str
    """GIT_FILE or GALA_FILE."""
    base: str
    """The absolute POSIX path of the folder that the rule applies to, with a final slash."""
    pattern: str
    """The line without `!` and a final slash."""
    regex: re.Pattern[str]
    ignores: bool
    """False for a line that begins with `!`."""
    folders_only: bool
    depth: int | None
    """The number of parts of a matching path; 0 if only the last part is matched, None if any number can match."""

    def matches(self, path: str, *, is_folder: bool) -> bool:
        """Return whether the rule names the entry at this absolute POSIX path, and not just a folder above it."""
        if self.folders_only and not is_folder:
            return False
        relative = path.rpartition("/")[2] if self.depth == 0 else path.removeprefix(self.base)
        return (not self.depth or relative.count("/") + 1 == self.depth) and bool(self.regex.search(relative))

    def may_match_below(self, folder: str) -> bool:
        """Return whether the rule spells out a path through the folder at this absolute POSIX path."""
        parts, wanted = folder.removeprefix(self.base).split("/"), self.pattern.strip("/").split("/")
        for part, pattern in zip(parts, wanted, strict=False):
            if pattern == "**" or not fnmatch.fnmatchcase(part, pattern):
                return pattern == "**" and self.depth != 0
        return len(wanted) > len(parts)


@dataclass(frozen=True, kw_only=True, slots=True)
class Scope:
    """The rules that apply to the entries of one folder."""

    git_rules: tuple[IgnoreRule, ...] = ()
    gala_rules: tuple[IgnoreRule, ...] = ()
    repository: Repository | None = None
    inherited: IgnoreRule | None = None
    """The rule that ignores the folder or one above it. Only tracked files and re-included paths escape it."""

    @classmethod
    def open(cls, root: Path, folder: Path) -> Scope:
        """Return the scope of `folder`, which is `root` or below it, and is wanted even if it is ignored.

        Raises: OSError.
        """
        top = next((each for each in (root, *root.parents) if (each / ".git").exists()), root)
        scope = cls()
        for each in reversed((folder, *folder.parents)):
            if each.is_relative_to(top):
                rule = scope.find_rule(each, is_folder=True)
                if rule is not None and rule.ignores and root.is_relative_to(each):
                    scope = cls(repository=scope.repository)  # the rules are not meant for a folder that they ignore
                scope = scope.enter(each, None)
        return scope

    def enter(self, folder: Path, rule: IgnoreRule | None) -> Scope:
        """Return the scope of a folder in this one, about which `rule` has decided. Raises: OSError."""
        git_rules, repository = self.git_rules, self.repository
        if (folder / ".git").exists():
            repository = Repository(folder)
            git_rules = tuple(
                each for file in repository.list_exclude_files() for each in _read(file, folder, GIT_FILE)
            )
        gala_rules, inherited = self.gala_rules, rule if rule is not None and rule.ignores else None
        if inherited is not None:
            gala_rules = self._list_rules_beyond(inherited)
        return Scope(
            git_rules=(*git_rules, *_read(folder / GIT_FILE, folder, GIT_FILE)),
            gala_rules=(*gala_rules, *_read(folder / GALA_FILE, folder, GALA_FILE)),
            repository=repository,
            inherited=inherited,
        )

    def find_rule(self, path: Path, *, is_folder: bool) -> IgnoreRule | None:
        """Return the rule that decides about an entry: the last one of .galaignore that matches, or else git's."""
        if rule := _find_last(self.gala_rules, path, is_folder):
            return rule
        rule = self.inherited or _find_last(self.git_rules, path, is_folder)
        is_gits = rule is not None and rule.ignores and rule.source == GIT_FILE
        return None if is_gits and self.repository is not None and self.repository.tracks(path) else rule

    def has_exceptions(self, folder: Path, rule: IgnoreRule | None) -> bool:
        """Return whether a folder, which `rule` ignores, holds tracked files or may hold re-included ones."""
        if any(not each.ignores and each.may_match_below(folder.as_posix()) for each in self._list_rules_beyond(rule)):
            return True
        is_gits = rule is None or rule.source == GIT_FILE
        return is_gits and self.repository is not None and self.repository.tracks_below(folder)

    def _list_rules_beyond(self, ignoring: IgnoreRule | None) -> tuple[IgnoreRule, ...]:
        """Return the rules of .galaignore that hold inside a folder that `ignoring` names.

        `!data/levels.txt` does, unless it precedes `ignoring`. `!*.txt` does not: it would reach into every build
        folder and data set.
        """
        rules = self.gala_rules
        start = rules.index(ignoring) if ignoring is not None and ignoring in rules else 0
        return tuple(each for index, each in enumerate(rules) if each.ignores or (each.depth != 0 and index >= start))


def _find_last(rules: Sequence[IgnoreRule], path: Path, is_folder: bool) -> IgnoreRule | None:
    text = path.as_posix()
    return next((rule for rule in reversed(rules) if rule.matches(text, is_folder=is_folder)), None)


def _read(file: Path, base: Path, source: str) -> list[IgnoreRule]:
    from pathspec import GitIgnoreSpec  # slow to import, and most commands pack nothing

    if not file.is_file():
        return []
    rules = []
    for line in file.read_text(encoding="utf-8-sig", errors="surrogateescape").splitlines():
        line = line if line.endswith("\\ ") else line.rstrip(" ")
        pattern = line.removeprefix("!").removesuffix("/")
        if not pattern or line.startswith("#"):
            continue
        try:
            # A leading slash keeps pathspec from reading `#` or `!` again; names alone are matched at any depth here.
            compiled = list(GitIgnoreSpec.from_lines(["/" + pattern.removeprefix("/")]).patterns)
        except ValueError, re.error:  # git skips an invalid pattern too
            continue
        if not compiled or (regex := getattr(compiled[0], "regex", None)) is None:
            continue
        rules.append(
            IgnoreRule(
                source=source,
                base=base.as_posix().rstrip("/") + "/",
                pattern=pattern,
                regex=regex,
                ignores=not line.startswith("!"),
                folders_only=line.endswith("/"),
                depth=0 if "/" not in pattern else None if "**" in pattern else pattern.strip("/").count("/") + 1,
            )
        )
    return rules
