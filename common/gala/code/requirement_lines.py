"""The lines of pip's requirements and requirements files, parsed as pip parses them."""

from __future__ import annotations

import dataclasses
import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from gala.errors import Problem, SpecError
from gala.spec.code import URL_CREDENTIALS, Code

if TYPE_CHECKING:  # slow to import, and most runs have no requirements
    from packaging.requirements import Requirement

FILE_FIELD: Final = "spec.code.requirementsFile"
EDITABLE: Final = "--editable"
FIND_LINKS: Final = "--find-links"
ARCHIVE: Final = re.compile(r"\.(whl|zip|tgz|tar(\.(gz|bz2|xz))?)$")
_INDEX: Final = "--index-url"
REQUIREMENT: Final = "--requirement"
CONSTRAINT: Final = "--constraint"
_SHORT: Final = {"-e": EDITABLE, "-f": FIND_LINKS, "-i": _INDEX, "-r": REQUIREMENT, "-c": CONSTRAINT}
_WITH_LOCATION: Final = (*_SHORT.values(), "--extra-index-url")
_NAMED_LOCATION: Final = re.compile(r"([A-Za-z0-9][\w.-]*)\s*(\[[^\]]*\])?\s*@\s*((?:[\w+]+://|file:|[./~$]).*)")
_FROZEN_EDITABLE: Final = re.compile(r"# Editable .*\(([\w.-]+)==")
"""The comment before an editable folder in the output of `pip freeze`, which alone has the project's name."""
_QUERY: Final = re.compile(r"(://[^\s?]+\?)\S+")


@dataclass(frozen=True, kw_only=True, slots=True)
class RequirementLine:
    """One requirement, or one option of a requirements file."""

    text: str
    field: str
    """The line's origin, for messages."""
    option: str = ""
    """The long form of the option that it begins with."""
    name: str = ""
    """The normalised name of the distribution, if the line shows it."""
    extras: tuple[str, ...] = ()
    marker: str = ""
    location: str = ""
    """The path or URL that it names. A relative path starts at the bundle's top."""
    requirement: Requirement | None = None
    """Set for a valid requirement that an index would provide."""
    is_constraint: bool = False

    @property
    def path(self) -> str:
        """The location if it is on a disk, also as a file: URL; else ""."""
        if url := re.match(r"(?:\w+\+)?file:(?://(?:localhost)?(?=/))?([^#]*)", self.location, re.IGNORECASE):
            return unquote(url[1])
        return "" if re.match(r"[\w+]+://|git[+@]|\$", self.location) else self.location

    @property
    def relative_path(self) -> str:
        """The path if it depends on the bundle's folder; else ""."""
        return "" if re.match(r"[/~\\]|[A-Za-z]:[/\\]", self.path) else self.path

    @property
    def is_package(self) -> bool:
        """Whether the line installs something."""
        return self.option in ("", EDITABLE) and not self.is_constraint

    def applies(self, environment: dict[str, str] | None = None) -> bool:
        """Return whether its marker holds, for this interpreter with the marker variables of `environment`."""
        from packaging.markers import Marker

        try:
            return not self.marker or Marker(self.marker).evaluate(environment)
        except ValueError, KeyError:  # pip reports an invalid marker
            return True

    def render(self, folder: Path) -> str:
        """Return the line for a requirements file anywhere, which pip reads while it works in the bundle `folder`."""
        if self.option == FIND_LINKS and self.relative_path:
            return f"{FIND_LINKS} {shlex.quote(os.fspath(folder / self.relative_path))}"
        if self.relative_path and _NAMED_LOCATION.match(self.text):  # pip takes no relative path after a name
            return f"./{self.relative_path}{format_extras(self.extras)}" + (f" ; {self.marker}" if self.marker else "")
        return self.text

    def refuse(self, message: str, remedy: str) -> Problem:
        """Return a problem of this line, without its credentials."""
        return Problem(path=self.field, value=redact(self.text), message=message, remedy=remedy)


def normalise(name: str) -> str:
    """Return the form in which the names of distributions are compared (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()


def format_extras(extras: tuple[str, ...]) -> str:
    """Return `[a,b]`, or "" for no extras."""
    return f"[{','.join(extras)}]" if extras else ""


def redact(text: str) -> str:
    """Return text without the credentials and queries of its URLs."""
    return _QUERY.sub(r"\1****", URL_CREDENTIALS.sub("****", text))


def list_given(code: Code) -> list[RequirementLine]:
    """Return the lines of `spec.code.requirements`."""
    return [
        parse(text.strip(), f"spec.code.requirements[{index}]") for index, text in enumerate(code.requirements or ())
    ]


def read(root: Path, name: str | None, files: list[Path], *, is_constraint: bool = False) -> Iterator[RequirementLine]:
    """Yield the lines of the requirements file `name` and of those that it includes, and add the files to `files`.

    Raises: SpecError if a file is missing or outside `root`; OSError.
    """
    if not name or (file := Path(os.path.normpath(root / name))) in files:
        return
    if Path(name).is_absolute() or not file.is_relative_to(root) or not file.is_file():
        remedy = "name it by a relative path, and set spec.code.path to a folder that holds it"
        raise SpecError([Problem(path=FILE_FIELD, value=name, message=f"must be a file in {root}", remedy=remedy)])
    files.append(file)
    folder, data, frozen_name = file.parent.relative_to(root), file.read_bytes(), ""
    # PowerShell's `pip freeze > requirements.txt` writes UTF-16, which pip reads too.
    content = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig", errors="replace")
    for raw in re.sub(
        r"(?m)^(?![ \t]*#)((?:.*\\\r?\n)+)", lambda m: re.sub(r"\\\r?\n", "", m[1]), content
    ).splitlines():
        if comment := _FROZEN_EDITABLE.match(raw):
            frozen_name = normalise(comment[1])
        if not (text := re.sub(r"(^|\s)#.*", "", raw).strip()):
            continue
        for line in (parse(each, FILE_FIELD) for each in _split_options(text)):
            location = line.location
            if line.option in (REQUIREMENT, CONSTRAINT) and location and location == line.path:
                yield from read(root, (folder / location).as_posix(), files, is_constraint=line.option == CONSTRAINT)
                continue
            if line.option == FIND_LINKS and line.relative_path and (file.parent / location).exists():
                location = (folder / location).as_posix()
            known = line.name or (frozen_name if line.option == EDITABLE else "")
            yield dataclasses.replace(line, name=known, location=location, is_constraint=is_constraint)
        frozen_name = ""


def parse(text: str, field: str) -> RequirementLine:
    """Parse a requirement or a single option. Of an invalid one, only the text is known."""
    from packaging.requirements import InvalidRequirement, Requirement

    option, marker = "", ""
    if found := re.fullmatch(r"(-[a-z]|--[a-z-]+)[\s=]*(.*)", text):
        option = _SHORT.get(found[1], found[1])
        if option not in _WITH_LOCATION:
            return RequirementLine(text=text, field=field, option=option)
        target = "".join(_split_words(found[2])[:1])
        if option != EDITABLE:
            return RequirementLine(text=text, field=field, option=option, location=target)
    else:
        target = re.split(r"\s+--[a-z]", text)[0]  # such as --hash
        target, marker, *_ = (*re.split(r"\s*;\s+|\s+;" if "://" in target else r"\s*;", target, maxsplit=1), "")
    line = RequirementLine(text=text, field=field, option=option, marker=marker.strip())
    if named := _NAMED_LOCATION.fullmatch(target):
        name, extras, location = named[1], named[2], named[3]
    elif option or re.search(r"[/\\]|^(\.|file:)", target) or ARCHIVE.search(target.partition("[")[0]):
        extras = "".join(re.findall(r"\[[\w\s,.-]*\](?=$|&)", target)[:1])
        location = target.replace(extras, "")
        shown = re.search(r"[#&]egg=([\w.]+(?:-[A-Za-z][\w.]*)*)|(?:^|/)([\w.]+)-[^/]*\.whl(?:#|$)", location)
        name = (shown[1] or shown[2]) if shown else ""
    else:
        try:
            requirement = Requirement(target)
        except InvalidRequirement:
            return line
        wanted = tuple(sorted(requirement.extras))
        return dataclasses.replace(line, name=normalise(requirement.name), extras=wanted, requirement=requirement)
    wanted = tuple(re.findall(r"[\w.-]+", extras or ""))
    return dataclasses.replace(line, name=normalise(name), extras=wanted, location=location)


def _split_options(text: str) -> list[str]:
    """Split a line such as `--no-index -f wheels`. The index comes first, since it resets the extra ones."""
    if not text.startswith("-") or text.startswith(("-e", EDITABLE)):
        return [text]
    return sorted(re.split(r"\s+(?=--?[a-z])", text), key=lambda each: not each.startswith(("-i", _INDEX)))


def _split_words(text: str) -> list[str]:
    try:
        return shlex.split(text.replace("\\", "/") if re.match(r"[A-Za-z]:\\", text) else text)
    except ValueError:  # pip reports an open quote
        return text.split()
