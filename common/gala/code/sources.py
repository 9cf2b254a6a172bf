"""The folders that a run's modules are taken from, with their projects."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from gala.code import modules, project
from gala.code.project import Project
from gala.code.selection import Selection
from gala.support.installation import DISTRIBUTIONS

USUAL_FOLDER: Final = "src"
"""Build backends find the packages there without being told."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SourceFolder:
    """A folder whose files lie at the top of a bundle."""

    folder: Path
    import_paths: tuple[str, ...] = ()
    """The folders in it that have top-level modules too."""
    project: Project | None = field(default=None, compare=False)
    """The project whose dependencies its modules need."""

    @property
    def roots(self) -> list[Path]:
        """The folders that modules are looked up in, in order."""
        return [self.folder, *(self.folder / path for path in self.import_paths)]


def read(folder: Path, named: Sequence[str]) -> SourceFolder:
    """Describe a folder, for a run that names the modules `named`. Raises: SpecError, OSError."""
    found = _read_project(folder)
    paths = list(found.source_folders if found else ())
    usual = folder / USUAL_FOLDER
    # Some projects import `src` itself as a package. Its modules must not then shadow libraries.
    is_package = (usual / modules.PACKAGE_FILE).exists() or any(each.split(".")[0] == USUAL_FOLDER for each in named)
    # A module's package counts too, so that a typing error in the rest of its name is reported as one.
    missing = [each for each in named if not modules.find_file([folder], each)]
    has_named = any(modules.find_file([usual], name) for each in missing for name in (each, each.partition(".")[0]))
    if has_named or (found is not None and not paths and not is_package):
        paths.append(USUAL_FOLDER)
    if found is None and (outer := _find_project_folder(folder.parent)) is not None and outer != folder:
        around = read(outer, named)
        found = around.project if folder in around.roots else None
    paths = [path for path in dict.fromkeys(paths) if (folder / path).is_dir()]
    return SourceFolder(folder=folder, import_paths=tuple(paths), project=found)


def find_homes(named: Sequence[str], folders: Iterable[Path]) -> dict[str, SourceFolder]:
    """Return the first of the folders that has each module, if any has. Raises: SpecError, OSError."""
    homes: dict[str, SourceFolder] = {}
    for folder in dict.fromkeys(folders):
        if len(homes) < len(named):
            source = read(folder, named)
            homes |= {each: source for each in named if each not in homes and modules.find_file(source.roots, each)}
    return homes


def list_further_folders(named: Sequence[str], folders: Sequence[Path]) -> Iterator[Path]:
    """Yield the projects around the folders, and the places that this interpreter imports uninstalled modules from."""
    imported = [each for each in map(modules.find_import_folder, named) if each is not None]
    imported = [each for each in imported if not {"site-packages", "dist-packages"} & set(each.parts)]
    yield from filter(None, map(_find_project_folder, (*folders, *imported)))
    yield from imported


def _read_project(folder: Path) -> Project | None:
    """Return a folder's project, unless .galaignore lists a file of it, or it is GALA."""
    files = [folder / name for name in project.FILES if (folder / name).is_file()]
    if not files or any(map(Selection(folder).is_disowned, files)):
        return None
    found = project.read(folder)
    return None if found is None or found.name in DISTRIBUTIONS else found


def _find_project_folder(start: Path) -> Path | None:
    """Return the nearest folder from `start` upwards, within its repository, that has a project's file."""
    for folder in (start, *start.parents[:-1]):
        if any((folder / name).is_file() for name in project.FILES):
            return folder
        if (folder / ".git").exists():
            break
    return None
