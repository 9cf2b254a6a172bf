"""A function's code as its source, which any later Python can compile. Bytecode can crash another version.

Only the function's own lines are stored. They are compiled within empty copies of the functions and classes around it,
which give its variables their scopes.
"""

from __future__ import annotations
import __future__

import ast
import functools
import inspect
import linecache
import symtable
import warnings
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType
from typing import Any, Final, NamedTuple

FILE_NAME: Final = "<dynamic-code>"
_FLAGS: Final = __future__.annotations.compiler_flag | inspect.CO_NESTED
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class FunctionSource(NamedTuple):
    """The arguments of `build_code`."""

    text: str
    """From `def` or `lambda` on, in its column."""
    line: int
    first_line: int
    """That of its first decorator."""
    qualified_name: str
    free_names: tuple[str, ...]
    imported_names: tuple[str, ...]
    """Calls on these are compiled to other instructions."""
    flags: int
    names: tuple[str, str] | None = None
    """The name and the qualified name, if a decorator has replaced them."""


class MissingSource(Exception):
    """No source gives a function's code."""


_sources: dict[CodeType, FunctionSource] = {}
_outer: dict[CodeType, FunctionSource] = {}
"""For the code within a built function, the source of that function."""
_files: dict[CodeType, str] = {}
"""Those of the code that this process has stored, with which its copies work in a debugger."""
_versions: dict[str, dict[str, None]] = defaultdict(dict)
"""The texts that each file has had. A script may be edited between two of its runs."""


def get_text(code: CodeType) -> str | None:
    """Return the source of built code, without its comments and its formatting."""
    if (source := _sources.get(code)) is None:
        return None
    node = _parse(source)
    if not isinstance(node, ast.Lambda) and ast.get_docstring(node) is not None:
        node.body = node.body[1:] or [ast.Pass()]
    return ast.unparse(node)


def find_source(code: CodeType) -> FunctionSource:
    """Return a source from which `build_code` gives equal code. Raises: MissingSource."""
    if code not in _sources:
        found = next((each for each in _list_candidates(code) if _gives(each, code)), None)
        if found is None:
            cause = "has changed since it was run" if any(_versions[code.co_filename]) else "holds no source"
            raise MissingSource(f"{code.co_qualname} is from {code.co_filename}, which {cause}")
        _sources[code] = found
    if code.co_filename != FILE_NAME:
        _files[code] = code.co_filename
    return _sources[code]


def _gives(source: FunctionSource, code: CodeType) -> bool:
    if "@pytest_ar" in _list_names(code):  # pytest replaces each `assert`
        return source.names is None
    with suppress(SyntaxError):  # another function in the same line
        return _compile(source) == code
    return False


def build_code(*fields: Any) -> CodeType:
    """Compile a `FunctionSource`. Users' files name this function."""
    code = _compile(source := FunctionSource(*fields))
    _sources[code] = source
    _outer.update(dict.fromkeys(_walk(code), source))
    return code.replace(co_filename=_files.get(code, FILE_NAME))


def _list_candidates(code: CodeType) -> Iterator[FunctionSource]:
    """Yield the functions that begin in the code's line."""
    texts: list[tuple[str, list[ast.AST], tuple[str, ...]]] = []
    if outer := _outer.get(code):
        texts = [("\n" * (outer.line - 1) + outer.text, [*ast.walk(_parse(outer))], outer.imported_names)]
    elif code.co_names == ("_tuple_new",):  # a named tuple's constructor
        fields = ", ".join(code.co_varnames[1:]) + "," * (code.co_argcount == 2)
        texts = [_read(f"lambda _cls, {fields}: _tuple_new(_cls, ({fields}))")]
    else:
        of_prompt: Any = getattr(linecache, "_getlines_from_code", lambda _: [])
        versions = _versions[code.co_filename]
        versions["".join(linecache.getlines(code.co_filename) or of_prompt(code))] = None
        linecache.checkcache(code.co_filename)
        versions["".join(linecache.getlines(code.co_filename))] = None
        texts = [*map(_read, versions)]
    for text, nodes, imported in texts:
        for node in (each for each in nodes if isinstance(each, _Function)):
            first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
            if first == code.co_firstlineno:
                own_name, new_names = getattr(node, "name", "<lambda>"), (code.co_name, code.co_qualname)
                is_renamed = own_name != code.co_name
                qualified = f"_.<locals>.{own_name}" if is_renamed else code.co_qualname
                keeps_tabs = not isinstance(node, ast.Lambda) and node.end_lineno != node.lineno
                own = " " * node.col_offset * (not keeps_tabs) + str(
                    ast.get_source_segment(text, node, padded=keeps_tabs)
                )
                used = tuple(sorted(_list_names(code).intersection(imported)))
                for names in dict.fromkeys((used, ())):  # a notebook compiles each statement by itself
                    yield FunctionSource(
                        own,
                        node.lineno,
                        first,
                        qualified,
                        code.co_freevars,
                        names,
                        code.co_flags & _FLAGS,
                        new_names if is_renamed else None,
                    )


@functools.lru_cache(16)
def _read(text: str) -> tuple[str, list[ast.AST], tuple[str, ...]]:
    """Return a module's text, its nodes and the names that it imports."""
    with warnings.catch_warnings(action="ignore"), suppress(SyntaxError, ValueError):
        nodes, imported = [*ast.walk(ast.parse(text))], ()
        with suppress(SyntaxError):  # a notebook's `await`
            symbols = symtable.symtable(text, FILE_NAME, "exec").get_symbols()
            return text, nodes, tuple(each.get_name() for each in symbols if each.is_imported())
        return text, nodes, imported
    return text, [], ()


def _parse(source: FunctionSource) -> _Function:
    """Return the function without what is evaluated outside it: decorators, defaults and annotations."""
    text, is_lambda = source.text, source.qualified_name.endswith("<lambda>")
    wrapped = f"(\n{text}\n)" if is_lambda else f"if True:\n{text}" if text[0].isspace() else f"\n{text}"
    with warnings.catch_warnings(action="ignore"):
        nodes = ast.walk(ast.increment_lineno(ast.parse(wrapped), source.line - 2))
    node = next(each for each in nodes if isinstance(each, _Function))
    node.args.defaults, node.args.kw_defaults = [], [None] * len(node.args.kwonlyargs)
    for argument in (each for each in ast.iter_child_nodes(node.args) if isinstance(each, ast.arg)):
        argument.annotation = None
    if not isinstance(node, ast.Lambda):
        node.returns, node.type_params = None, []
    return node


def _compile(source: FunctionSource) -> CodeType:
    node = _parse(source)
    if not isinstance(node, ast.Lambda):
        node.decorator_list = [ast.Name("_", lineno=source.first_line, end_lineno=source.first_line)]
    body: list[Any] = [ast.Expr(node) if isinstance(node, ast.Lambda) else node]
    *scopes, _ = source.qualified_name.replace(".<locals>", "()").split(".")
    free = [ast.arg(each) for each in source.free_names]
    for scope in reversed(scopes):
        if scope.endswith("()") or scope.startswith("<"):
            body, free = [ast.FunctionDef(scope.removesuffix("()"), ast.arguments(args=free), body)], []
        else:
            body = [ast.ClassDef(scope, body=body)]
    if source.flags & inspect.CO_NESTED and "<locals>" not in source.qualified_name:  # in a comprehension, or generic
        body = [
            ast.FunctionDef(
                "_", ast.arguments(args=free), [ast.Global([(*scopes, getattr(node, "name", "_"))[0]]), *body]
            )
        ]
    module = ast.Module([*(ast.Import([ast.alias(each)]) for each in source.imported_names), *body])
    with warnings.catch_warnings(action="ignore"):
        flags = source.flags & ~inspect.CO_NESTED
        code: CodeType = compile(ast.fix_missing_locations(module), FILE_NAME, "exec", flags, dont_inherit=True)
    name = getattr(node, "name", "<lambda>")
    inner = [*_walk(code)][1 + len(scopes) :]
    new_name, qualified = source.names or (name, source.qualified_name)
    return next(each for each in inner if each.co_name == name).replace(co_name=new_name, co_qualname=qualified)


def _walk(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        yield from _walk(each) if isinstance(each, CodeType) else ()


def _list_names(code: CodeType) -> set[str]:
    """Return the globals, attributes and variables of the code and of that within it."""
    return {name for each in _walk(code) for name in (*each.co_names, *each.co_varnames, *each.co_freevars)}
