"""A strict YAML reader, and the command line's `a.b=c` overrides. Independent of the GalaRun model.

The reader refuses duplicate and non-string keys, which PyYAML accepts. Where PyYAML and kubectl differ, it follows
kubectl: `7e-4` is a number, `2024-01-01` and `12:30` are strings. Every failure raises one SpecError, and a malicious
file costs bounded time and memory.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import yaml
from yaml.reader import Reader, ReaderError

from gala.errors import MAX_SHOWN_VALUE, MISSING, Problem, SpecError
from gala.spec.base import Thousands
from gala.spec.parsing import spellings

MAX_BYTES: Final = 256 * 1024
"""Maximum size of a file. The examples have about 1 KiB."""
MAX_NODES: Final = 20_000
"""Maximum number of values in a document, with aliases expanded. It stops an alias bomb."""
MAX_EXPANDED_CHARACTERS: Final = 1024 * 1024
"""Maximum length of all keys and values of a document together, with aliases expanded and overrides applied."""
MAX_DEPTH: Final = 64
MAX_COPIES: Final = 50
"""All runs of an experiment together may be this many times as large as one document."""

_TAGS: Final = "tag:yaml.org,2002:"
"""The tag prefix that `!!` abbreviates."""
_MERGE_TAG: Final = f"{_TAGS}merge"
_STRING_TAG: Final = f"{_TAGS}str"
_FLOAT_TAG: Final = f"{_TAGS}float"
_INT_TAG: Final = f"{_TAGS}int"
_BOOL_TAG: Final = f"{_TAGS}bool"
_NULL_TAG: Final = f"{_TAGS}null"
_FLOAT: Final = (
    r"[-+]?(?:(?:[0-9][0-9_]*)?\.[0-9]+(?:e[-+]?[0-9]+)?|[0-9][0-9_]*\.?e[-+]?[0-9]+|[0-9][0-9_]*\.|\.inf)|\.nan"
)
_UNICODE_SPACES: Final = r"[\u00a0\u2000-\u200b\u202f\u205f\u2060\u3000]"
_MISPLACED_SPACE: Final = re.compile(rf"(?<![^\s:-]){_UNICODE_SPACES}|{_UNICODE_SPACES}(?![^\s#])")
"""A Unicode space in a plain scalar at a position where a real space would be syntax, so not between two words."""
_REMEDIES: Final = {
    "'\\t'": "indent with spaces, not tabs",
    "'`'": "remove the lines of ``` around the document, or put the value in quotes",
    "constructor for the tag": "remove the tag, or put the value in quotes",
    "is not a space in YAML": "replace all of them by plain spaces; they often come from a web page or a chat",
}
"""Remedies for syntax errors, keyed by a fragment of the error message."""


class _Loader(yaml.SafeLoader):
    """A safe loader for the JSON types only. It has separate tables, because PyYAML's are shared by the process."""

    yaml_implicit_resolvers: dict[Any, Any] = {}  # noqa: RUF012 - PyYAML's interface
    yaml_constructors = {  # noqa: RUF012 - PyYAML's interface
        **{
            f"{_TAGS}{kind}": yaml.SafeLoader.yaml_constructors[f"{_TAGS}{kind}"]
            for kind in ("null", "bool", "seq", "map")
        },
        _STRING_TAG: lambda self, node: self.construct_text(node),
        _INT_TAG: lambda self, node: int(self.construct_scalar(node).replace("_", ""), 0),
        _FLOAT_TAG: lambda self, node: _parse_float(self.construct_scalar(node)),
        None: yaml.SafeLoader.construct_undefined,
    }

    def construct_text(self, node: yaml.ScalarNode) -> str:
        """Mark unquoted text that looks like Python, such as None."""
        text = self.construct_scalar(node)
        return spellings.mark(text) if node.style is None else text

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        """Allow an anchor to be redefined, as the YAML specification does and PyYAML does not."""
        event = self.peek_event()  # type: ignore[no-untyped-call]
        if not isinstance(event, yaml.AliasEvent):
            self.anchors.pop(event.anchor, None)
        return super().compose_node(parent, index)

    def scan_plain(self) -> yaml.ScalarToken:
        """Refuse a no-break space as indentation. YAML reads it as a letter, which would give unknown fields."""
        token: yaml.ScalarToken = super().scan_plain()
        assert token.start_mark is not None
        assert token.end_mark is not None
        start = token.start_mark.index
        if found := _MISPLACED_SPACE.search(self.buffer[start : token.end_mark.index]):
            before = self.buffer[: start + found.start()]
            mark = yaml.Mark("", len(before), before.count("\n"), len(before.rpartition("\n")[2]), None, 0)
            problem = f"U+{ord(found[0]):04X} ({unicodedata.name(found[0]).lower()}) is not a space in YAML"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=mark)
        return token


# Documents from the loader are written back as YAML. Unquoted, the value stays the spelling that it was.
yaml.SafeDumper.add_representer(Thousands, lambda dumper, number: dumper.represent_float(float(number)))
yaml.SafeDumper.add_representer(spellings.PythonSpelling, lambda dumper, text: dumper.represent_str(str(text)))


def _parse_float(text: str) -> float:
    if re.fullmatch(r"[1-9]\d{0,2}\.000", text):
        return Thousands(text)
    return float(text.replace("_", "").lower().replace(".inf", "inf").replace(".nan", "nan"))


for _tag, _pattern, _first in (
    (_NULL_TAG, r"~|null|Null|NULL|", ["~", "n", "N", ""]),
    (_BOOL_TAG, r"(?:yes|no|true|false|on|off)", list("yYnNtTfFoO")),
    (_INT_TAG, r"[-+]?(?:0|[1-9][0-9_]*|0x[0-9a-fA-F]+|0o[0-7]+|0b[01]+)", list("-+0123456789")),
    (_FLOAT_TAG, _FLOAT, list("-+.0123456789")),
    (_MERGE_TAG, r"<<", ["<"]),
):
    # ASCII: otherwise IGNORECASE takes the long s of falſe for an s.
    _Loader.add_implicit_resolver(_tag, re.compile(rf"(?:{_pattern})\Z", re.IGNORECASE | re.ASCII), _first)


class _Dumper(yaml.SafeDumper):
    def represent_text(self, text: str) -> yaml.ScalarNode:
        is_number = re.fullmatch(_FLOAT, text, re.IGNORECASE)
        is_misleading = is_number or isinstance(spellings.mark(text), spellings.PythonSpelling)
        return self.represent_scalar(_STRING_TAG, text, style="'" if is_misleading else None)


_Dumper.add_representer(str, _Dumper.represent_text)


def read(path: str | Path) -> dict[str, Any]:
    """Read a YAML file that holds a single mapping.

    Raises: SpecError naming the file, or the place in it.
    """
    return parse(read_text(path), str(path))


def read_text(path: str | Path) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 with a byte order mark. Raises: SpecError naming the file."""
    name = str(path)
    try:
        with Path(path).open("rb") as file:
            raw = file.read(MAX_BYTES + 1)
    except FileNotFoundError as error:
        _refuse(name, "there is no such file", "check the name", cause=error)
    except IsADirectoryError as error:
        _refuse(name, "is a folder", "name a file in it", cause=error)
    except (OSError, ValueError) as error:
        _refuse(name, f"cannot be read ({getattr(error, 'strerror', None) or error})", cause=error)
    if len(raw) > MAX_BYTES:
        _refuse(name, f"is larger than {MAX_BYTES // 1024} KiB", "is it the right file?")
    try:
        return str(Reader(raw).prefix(len(raw))).strip("\ufeff\0")  # it keeps the mark, and appends a zero
    except ReaderError as error:
        _refuse(name, f"is not UTF-8 text (position {error.position}: {error.reason})", "save it as UTF-8", cause=error)


def parse(text: str, name: str) -> dict[str, Any]:
    """Parse a YAML text that holds a single mapping. `name` identifies the text in error messages.

    Raises: SpecError, see `read`.
    """
    data = _parse_value(text, name)
    if data is None:
        _refuse(name, "is empty", "write a GalaRun into it; gala init writes an example")
    if not isinstance(data, dict):
        _refuse(name, f"must hold a mapping, not {_describe_type(data)}", "begin with apiVersion: gala.dev/v1alpha1")
    return data


def dump(document: Mapping[str, Any]) -> str:
    """Return a document as YAML that reads back the same. Text that looks like Python, such as None, is quoted."""
    return yaml.dump(dict(document), Dumper=_Dumper, sort_keys=False)


def override(data: Mapping[str, Any], overrides: Sequence[str]) -> dict[str, Any]:
    """Return a copy of the document with assignments such as `spec.learners=8` applied in order. Values are YAML.

    Raises: SpecError with every assignment that fails.
    """
    result = dict(data)
    problems: list[Problem] = []
    for text in overrides:
        path, equals, value = text.partition("=")
        keys = path.strip().split(".")
        if not equals or not all(keys):
            problems.append(
                Problem(path=text, message="is not an override", remedy="write path=value, such as spec.learners=8")
            )
            continue
        if len(keys) > MAX_DEPTH:
            problems.append(Problem(path=f"{path[:MAX_SHOWN_VALUE]}...", message=f"is deeper than {MAX_DEPTH} levels"))
            continue
        try:
            parsed = _parse_value(value, path, within=path.strip())
            if parsed is None and not re.search("null|~", value, re.IGNORECASE):
                _refuse(path, "has no value", "write null to unset it")
            _assign(result, keys, parsed)
        except SpecError as error:
            problems += error.problems
    if problems:
        raise SpecError(problems)
    if overrides:
        check_size(result, "the document with its overrides")
    return result


def check_size(data: object, name: str, *, copies: int = 1) -> None:
    """Refuse a document that exceeds the limits of a file's content, counting a shared value each time it occurs.

    Use it for a document that is built from several parts, or in Python. The work is bounded by the limits.

    Args:
        copies: the number of runs that an experiment makes from `data`.

    Raises: SpecError at `name`.
    """
    size = _ExpandedSize(name)

    def walk(value: object, depth: int) -> None:
        size.add_value(value if isinstance(value, str) else "", depth)
        if isinstance(value, Mapping):
            for key, item in value.items():
                size.add(0, len(str(key)))
                walk(item, depth + 1)
        elif isinstance(value, list | tuple):
            for item in value:
                walk(item, depth + 1)

    walk(data, 0)
    for unit, each, limit in (
        ("values", size.values, MAX_NODES),
        ("characters", size.characters, MAX_EXPANDED_CHARACTERS),
    ):
        if each * copies > limit * MAX_COPIES:
            message = f"makes {copies:,} runs of {each:,} {unit} each, more than {limit * MAX_COPIES:,} in all"
            _refuse(name, message, "use fewer levels, or put large data into a file and give the file's path")


def _assign(target: dict[str, Any], keys: list[str], value: object) -> None:
    """Set a nested key. Each mapping on the path is copied, so that the caller's document is not modified."""
    for depth, key in enumerate(keys[:-1]):
        inner = target.get(key)
        if inner is not None and not isinstance(inner, Mapping):
            _refuse(
                ".".join(keys),
                f"cannot be set: {'.'.join(keys[: depth + 1])} is {_describe_type(inner)}, not a mapping",
            )
        target[key] = target = dict(inner or {})
    target[keys[-1]] = value


def _parse_value(text: str, name: str, within: str = "") -> Any:
    """Parse any YAML value; an empty text gives None. `within` is the field path that prefixes those of errors."""
    try:
        loader = _Loader(text)
        try:
            nodes = []
            while loader.check_node():
                node = loader.get_node()
                if node is not None and node.tag != _NULL_TAG:
                    nodes.append(node)
                if len(nodes) > 1:
                    line = nodes[1].start_mark.line + 1
                    _refuse(name, f"holds several documents (another begins at line {line})", "one file, one GalaRun")
            if not nodes:
                return None
            _NodeChecker(name).run(nodes[0], within)
            return loader.construct_document(nodes[0])
        finally:
            loader.dispose()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f" at line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        problem = error.problem or "it cannot be read"
        remedy = next((remedy for fragment, remedy in _REMEDIES.items() if fragment in problem), "")
        _refuse(name, f"is not valid YAML{where}: {problem}", remedy, cause=error)
    except yaml.YAMLError as error:
        _refuse(name, f"is not valid YAML: {str(error).splitlines()[0]}", cause=error)
    except RecursionError as error:
        _refuse(name, f"is nested deeper than {MAX_DEPTH} levels", cause=error)
    except (ValueError, KeyError) as error:  # `!!bool maybe`, thousands of digits, an impossible character escape
        _refuse(name, f"holds a value that cannot be read: {error}", cause=error)


class _ExpandedSize:
    """The running size of a document with its aliases expanded. It raises SpecError as soon as a limit is exceeded."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.values = 0
        self.characters = 0

    def add_value(self, text: str, depth: int) -> None:
        self.add(1, len(text))
        if depth > MAX_DEPTH:  # also catches a recursive alias
            _refuse(self._name, f"is nested deeper than {MAX_DEPTH} levels")

    def add(self, values: int, characters: int) -> None:
        self.values += values
        self.characters += characters
        if self.values > MAX_NODES:
            _refuse(self._name, f"holds more than {MAX_NODES} values, aliases included", "shorten it")
        if self.characters > MAX_EXPANDED_CHARACTERS:
            _refuse(
                self._name,
                f"holds more than {MAX_EXPANDED_CHARACTERS:,} characters of keys and values, aliases included",
                "shorten it; put large data into a file, and give the file's path",
            )


class _NodeChecker:
    """Checks parsed nodes before they are constructed: size, depth, duplicate keys and non-finite numbers."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._size = _ExpandedSize(name)
        self._problems: list[Problem] = []

    def run(self, root: yaml.Node, within: str) -> None:
        self._walk(root, within, 0)
        if self._problems:
            raise SpecError(self._problems)

    def _walk(self, node: yaml.Node, path: str, depth: int) -> None:
        self._size.add_value(node.value if isinstance(node, yaml.ScalarNode) else "", depth)
        if isinstance(node, yaml.MappingNode):
            self._check_mapping(node, path, depth)
        elif isinstance(node, yaml.SequenceNode):
            for index, item in enumerate(node.value):
                self._walk(item, f"{path}[{index}]", depth + 1)
        elif node.tag == _FLOAT_TAG and not math.isfinite(_parse_float(node.value)):
            self._add(path, "must be a finite number", node.value, "")

    def _check_mapping(self, node: yaml.MappingNode, path: str, depth: int) -> None:
        lines: dict[str, int] = {}
        for key, value in self._report_split_tuples(node, path):
            line = key.start_mark.line + 1
            self._size.add(0, len(key.value))
            if key.tag == _MERGE_TAG:
                self._walk(value, path, depth + 1)
                continue
            if key.tag != _STRING_TAG or not isinstance(key, yaml.ScalarNode):
                shown = key.value if isinstance(key, yaml.ScalarNode) else "a list or mapping"
                self._add(path, f"has a key that is not text (line {line})", shown, "put the key in quotes")
                continue
            inner = f"{path}.{key.value}" if path else str(key.value)
            if key.value in lines:
                self._add(
                    inner, f"is a duplicate key (lines {lines[key.value]} and {line})", MISSING, "remove one of the two"
                )
            lines.setdefault(key.value, line)
            self._walk(value, inner, depth + 1)

    def _report_split_tuples(self, node: yaml.MappingNode, path: str) -> list[tuple[yaml.Node, yaml.Node]]:
        """Report tuples such as `{size: (3, 8, 8)}` whose parts became invalid keys, and return the other entries."""
        entries: list[tuple[yaml.Node, yaml.Node]] = node.value
        keys = [key.value if isinstance(key, yaml.ScalarNode) else "" for key, _ in entries]
        counts = Counter(keys)
        dropped: set[int] = set()
        for index, (_, value) in enumerate(entries if node.flow_style else ()):
            if not isinstance(value, yaml.ScalarNode) or value.style or not value.value.startswith("("):
                continue
            parts = range(index + 1, index + 1 + spellings.count_split_parts(value.value, keys, index))
            if any(entries[part][0].tag != _STRING_TAG or counts[keys[part]] > 1 for part in parts):
                text = ", ".join([value.value, *(keys[part] for part in parts)])
                self._problems.append(spellings.describe(f"{path}.{keys[index]}".removeprefix("."), text))
                dropped.update(parts)
        return [entry for index, entry in enumerate(entries) if index not in dropped]

    def _add(self, path: str, message: str, value: object, remedy: str) -> None:
        self._problems.append(Problem(path=path or self._name, value=value, message=message, remedy=remedy))


def _describe_type(value: object) -> str:
    match value:
        case bool():
            return "a boolean"
        case int() | float():
            return "a number"
        case str():
            return "text"
        case list() | tuple():
            return "a list"
        case _:
            return "a mapping"


def _refuse(path: str, message: str, remedy: str = "", cause: Exception | None = None) -> NoReturn:
    raise SpecError([Problem(path=path, message=message, remedy=remedy)]) from cause
