"""Selection of the files in a folder that go into a bundle."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from gala import names
from gala.code import bundle, ignore_rules, manifest
from gala.code.ignore_rules import IgnoreRule, Scope
from gala.spec import credentials
from gala.support.paths import relative

SECRET: Final = "looks like a secret"
_CLUTTER: Final = re.compile(
    r"\.git|\.hg|\.svn|\.gitignore|\.galaignore|__pycache__|.*\.py[co]|\.(mypy|pytest|ruff)_cache|\.hypothesis"
    r"|\.ipynb_checkpoints|\.tox|\.nox|.*\.egg-info|\.DS_Store|\.idea|\.vscode|\..*\.sw[op]"
    rf"|{re.escape(manifest.FILE)}|{re.escape(names.JOB_FOLDER_PREFIX)}\d+"
    r"|\.\..*"  # the versioned folders of a mounted ConfigMap
)
"""Names of version control's files and of caches. They are left out silently."""
_CACHES: Final = (".cache", "node_modules")
"""Left out silently too, unless git tracks something in them or .galaignore asks for it."""
_SECRET_NAME: Final = re.compile(
    r"\.env(rc|\.(?!example$|sample$|template$).*)?|.*\.(env|pem|key|p12|pfx|jks|keystore|kdbx|tfvars|tfstate|kubeconfig)"
    r"|id_(rsa|dsa|ecdsa|ed25519)|[._]netrc|\.(pypirc|npmrc|pgpass|git-credentials|s3cfg|boto)|pip\.(conf|ini)"
    r"|\.(ssh|aws|azure|kube|gnupg|docker|secrets)"
    r"|(kubeconfig|(.*[-_.])?(credentials|secrets?))(\.(json|ya?ml|toml|ini|txt|csv))?|token(\.(txt|json))?",
    re.IGNORECASE,
)
_SCANNED_BYTES: Final = 256 * 1024


class Selection:
    """The files chosen below one folder, and the reasons for those that were not."""

    def __init__(self, root: Path) -> None:
        """Start with no files. `root` is absolute and has no links in it."""
        self.root = root
        self.files: dict[str, Path] = {}
        """The chosen files, by their relative POSIX paths."""
        self.left_out: dict[str, str] = {}
        self.warnings: dict[str, None] = {}
        """An ordered set."""
        self._exceptions: dict[IgnoreRule, bool] = {}
        """The `!` rules of .galaignore in the root and below it, and whether each has matched an entry."""

    def add_folder(self, folder: Path) -> None:
        """Choose the files in the root, or in a folder below it.

        Raises:
            OSError: a folder or file is unreadable.
            UsageError: there are too many files.
        """
        self._walk(folder, Scope.open(self.root, folder), (folder.resolve(),))
        for name, path in list(self.files.items()):
            # git would ship the link alone, so its copy must not bring out a file that is ignored or secret.
            target = PurePosixPath(relative(Path(os.path.realpath(path)), self.root))
            is_hidden = any(each in self.left_out for each in (str(target), *(f"{up}/" for up in target.parents)))
            if is_hidden and str(target) not in self.files and not self._is_asked_for(path):
                self.left_out[name] = "link to a file that is left out"
                del self.files[name]

    def list_idle_rules(self) -> list[str]:
        """Return a warning for each `!` line of .galaignore that has matched nothing."""
        return [
            f"warning: !{rule.pattern} in {rule.base}{rule.source} has no effect; to ship a file of an ignored folder, "
            "write its path, such as !data/levels.txt"
            for rule, has_matched in self._exceptions.items()
            if not has_matched
        ]

    def is_secret(self, file: Path) -> bool:
        """Return whether a file below the root looks like a secret, and no .galaignore says that it is none."""
        return _looks_secret(file) and not _is_vouched_for(self._find_rule(file))

    def holds_secret(self, name: str, content: bytes) -> bool:
        """Like `is_secret`, for pickled code. That may also have a URL's password, or a value from `os.environ`."""
        own = (value for key, value in os.environ.items() if len(value) >= 12 and credentials.is_credential(key, value))
        has_one = credentials.TOKENS.search(content) or any(os.fsencode(value) in content for value in own)
        urls = (url.decode() for url in re.findall(rb"://[!#-&(-;=?-z~]+", content))  # a template ends at its { or <
        has_one = has_one or any(credentials.is_credential("url", url) for url in urls if "%s" not in url)
        return bool(has_one) and not _is_vouched_for(self._find_rule(self.root / name))

    def is_disowned(self, file: Path) -> bool:
        """Return whether .galaignore ignores a file below the root."""
        rule = self._find_rule(file)
        return rule is not None and rule.ignores and rule.source == ignore_rules.GALA_FILE

    def _find_rule(self, file: Path) -> IgnoreRule | None:
        return Scope.open(self.root, file.parent).find_rule(file, is_folder=False)

    def _is_asked_for(self, file: Path) -> bool:
        """Return whether a `!` line names a file, or a folder above it."""
        paths = [each for each in (file, *file.parents) if each != self.root and each.is_relative_to(self.root)]
        rules = self._exceptions
        return any(rule.matches(each.as_posix(), is_folder=each != file) for rule in rules for each in paths)

    def _walk(self, folder: Path, scope: Scope, entered: tuple[Path, ...]) -> None:
        exceptions = [
            rule for rule in scope.gala_rules if not rule.ignores and Path(rule.base).is_relative_to(self.root)
        ]
        self._exceptions = dict.fromkeys(exceptions, False) | self._exceptions
        for path in sorted(folder.iterdir()):
            if _CLUTTER.fullmatch(path.name):
                continue
            name, is_folder = path.relative_to(self.root).as_posix(), path.is_dir()
            self._exceptions |= {
                each: True for each in exceptions if each.matches(path.as_posix(), is_folder=is_folder)
            }
            rule = scope.find_rule(path, is_folder=is_folder)
            reason = f"in {rule.source}" if rule is not None and rule.ignores else ""
            is_cache = path.name in _CACHES and not _is_vouched_for(rule)
            is_open = is_folder and (bool(reason) or is_cache) and scope.has_exceptions(path, rule if reason else None)
            if is_cache and not is_open:
                continue
            if not reason or is_open:
                reason = self._find_reason(path, rule, scope, entered)
            if reason:
                self.left_out[f"{name}/" if is_folder else name] = reason
            elif is_folder:
                self._walk(path, scope.enter(path, rule), (*entered, path.resolve()))
            else:
                self.files[name] = path
                if len(self.files) > bundle.MAX_FILES:  # refuse at once, however large the rest is
                    bundle.check_limits(dict.fromkeys(self.files, 0))
        if (repository := scope.repository) is not None and repository.failure:
            warning = f"tracked files of {repository.top} that match an ignore rule are left out: {repository.failure}"
            self.warnings[f"warning: {warning}"] = None

    def _find_reason(self, path: Path, rule: IgnoreRule | None, scope: Scope, entered: tuple[Path, ...]) -> str:
        """Return the reason for leaving out an entry that is not ignored, or ""."""
        target = Path(os.path.realpath(path))
        # A junction of Windows is a link too. A link to itself resolves to itself.
        if path.is_symlink() or target != Path(os.path.realpath(path.parent), path.name):
            if not target.is_relative_to(self.root) and not target.is_relative_to(entered[0]):
                return "link that leaves the folder"
            if not target.exists() or any(each.is_relative_to(target) for each in entered):
                return "broken or circular link"
        if target.is_dir():
            if (target / "pyvenv.cfg").exists() or (target / "conda-meta").exists():
                return "virtual environment"
            if scope.repository is not None and not any(target.iterdir()) and scope.repository.tracks(target):
                return "submodule that is not checked out"
            if _is_vouched_for(rule):
                return ""
            if path == self.root / names.RUNS_DIRECTORY or _is_run_folder(target):
                return "run folder"
            is_secret = _SECRET_NAME.fullmatch(target.name) and not (target / "__init__.py").exists()
            return SECRET if is_secret or target.name == ".git" else ""
        if not target.is_file():
            return "not a regular file"
        return SECRET if not _is_vouched_for(rule) and (_looks_secret(path) or _looks_secret(target)) else ""


def narrow(left_out: Mapping[str, str], root: Path, shipped: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the entries of `left_out` without the `shipped` paths. Of a partly shipped folder, yield the rest."""
    folders = {f"{parent}/" for name in shipped for parent in PurePosixPath(name).parents}
    pending = list(left_out.items())[::-1]
    while pending:
        name, reason = pending.pop()
        if name in folders:
            entries = [each for each in sorted((root / name).iterdir()) if not _CLUTTER.fullmatch(each.name)]
            pending += [(name + each.name + "/" * each.is_dir(), reason) for each in reversed(entries)]
        elif name not in shipped:
            yield name, reason


def _is_vouched_for(rule: IgnoreRule | None) -> bool:
    return rule is not None and rule.source == ignore_rules.GALA_FILE and not rule.ignores


def _is_run_folder(folder: Path) -> bool:
    others = (names.RUN_FILE, names.learner_directory(0), names.FINAL_DIRECTORY)
    return (folder / names.PLAN_FILE).exists() and any((folder / name).exists() for name in others)


def _looks_secret(file: Path) -> bool:
    if _SECRET_NAME.fullmatch(file.name):
        return True
    with file.open("rb") as opened:
        start = opened.read(_SCANNED_BYTES)
    return b"\0" not in start and bool(credentials.TOKENS.search(b"\n" + start))
