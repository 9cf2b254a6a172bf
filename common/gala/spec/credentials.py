"""The recognition of credentials in `kwargs`, which travel with the spec into models, cards, reports and trackers.

A new run that has one is refused. That is separate from `parse`, because stored runs must keep opening and resuming;
what they publish has it hidden. No message quotes a value.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from pydantic.alias_generators import to_snake

from gala.errors import Problem

HIDDEN: Final = "(not shown)"
TOKENS: Final = re.compile(
    rb"-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\n)+[A-Za-z0-9+/]{4}|client-key-data: *\S|\nkind: Secret\s"
    rb"|AKIA(?<![A-Za-z0-9+/]AKIA)[A-Z2-7]{16}\b|gh[pousr]_[A-Za-z0-9]{36}\b|github_pat_\w{60}|hf_[A-Za-z0-9]{34}\b"
    rb"|glpat-[\w-]{20}|sk-(proj|ant)-[\w-]{40}|sk-[A-Za-z0-9]{48}\b|xox[bp]-\d{8,}-[\w-]{20}"
)
"""Private keys, kubeconfigs, Secret manifests, and the tokens of well-known services."""

_RANDOM: Final = r"(?=[a-z]*\d)(?=\d*[a-z])[a-z\d]{16}|[a-f\d]{8}(-[a-f\d]{4}){3}-"
_RULES: Final = tuple(
    (re.compile(name), re.compile(value, re.IGNORECASE))
    for name, value in (
        (r"(.*_)?(pass(word|wd|phrase)|authorization|(api|access|secret|private|licen[cs]e|account)_?keys?)", r"."),
        (r"(.*_)?(api|access|auth|bearer|refresh|session|client|hf|hub)_?(token|secret)", r"."),
        (r"token|secret|pwd", r"^(?![a-z]{,15}$)\w[\w+/=.~!@#$%&*-]{7,}$"),  # a game's token or secret word is none
        (r"auth|credentials?", r"^[^\s:]+:\S+$"),
        (r"(.*_)?(token|secret|auth|credential|signature)s?|sig", _RANDOM),
        (r".*_(token|secret)", r"^(?=.*\d)(?=.*[a-z])[\w+/=.~-]{16,}$"),
        (r"(?!.*(public|cache)_key)(.*_)?key", rf"^[\w-]*({_RANDOM})[\w=-]*$"),
        (r".*", rf"://[^/\s:@]*:(?!\$\{{)[^/\s]+@|://[\w-]*({_RANDOM})[\w-]*@"),  # in a URL, before its host
        (r".*", r"\bbearer [\w.~+/-]{16}|\beyJ[\w-]{8,}\.eyJ"),  # a header, or a JSON Web Token
    )
)
"""A text is a credential if, for one rule, its name in snake_case matches the first pattern and it has the second."""
_NO_VALUE: Final = re.compile(
    r"(?i:none|null|empty|true|false)|\$\{?[A-Z_]+\}?|<.*>|[~.]*(/[\w.-]{1,20})+|\S+\.(json|pem|key|txt)"
)
"""Placeholders and files' names."""
_ASSIGNMENT: Final = re.compile(r"(?<![\w-])([\w-]+)=([^&;\s]+)")
"""A part of a URL's query, a connection string or a command line."""


def is_credential(name: str, value: str) -> bool:
    """Return whether the value of an argument or a variable is a credential, or has one in it."""
    if TOKENS.search(value.encode(errors="replace")):
        return True
    named = [(name, value), *_ASSIGNMENT.findall(value)]
    return any(
        names.fullmatch(to_snake(key.rpartition(".")[2]).strip("_")) and values.search(text)
        for key, text in named
        if not _NO_VALUE.fullmatch(text)
        for names, values in _RULES
    )


def hide_credentials(data: Any) -> Any:
    """Return a copy of a document or a spec, with `HIDDEN` for each credential in any `kwargs`."""
    return _hide(data, "", "", [], in_kwargs=False)


def find_credentials(data: Any) -> list[Problem]:
    """Return a problem for each credential in any `kwargs` of a run's or an experiment's document."""
    paths: list[str] = []
    _hide(data, "", "", paths, in_kwargs=False)
    message = "must not hold a credential, because the spec is copied into models, cards, reports and trackers"
    remedy = (
        "let your code read it from an environment variable, which in a cluster spec.worker.env takes from a Secret; "
        "if it is no credential, rename the argument"
    )
    return [Problem(path=path, message=message, remedy=remedy) for path in paths]


def may_hold_secrets(data: Any) -> bool:
    """Return whether a document or a plan has a credential, or the values of variables, which may be some."""
    return _has_variables(data, in_env=False) or bool(find_credentials(data))


def _has_variables(value: Any, *, in_env: bool) -> bool:
    if not isinstance(value, Mapping):
        return isinstance(value, list) and any(_has_variables(item, in_env=in_env) for item in value)
    inner = (_has_variables(item, in_env=in_env or str(key).split(".")[-1] == "env") for key, item in value.items())
    return bool(in_env and value.get("value")) or any(inner)


def _hide(value: Any, path: str, name: str, found: list[str], *, in_kwargs: bool) -> Any:
    in_kwargs = in_kwargs or "kwargs" in name.split(".")  # an experiment's factors are keys with dotted paths
    if isinstance(value, Mapping):
        return {
            key: _hide(item, f"{path}.{key}".removeprefix("."), str(key), found, in_kwargs=in_kwargs)
            for key, item in value.items()
        }
    if isinstance(value, list):
        options = [str(each) if str(each).startswith("--") else name for each in (name, *value)]  # ["--token", "..."]
        if name == "auth" and len(value) == 2:  # a user and a password
            options[1] = "password"
        return [_hide(it, f"{path}[{at}]", options[at], found, in_kwargs=in_kwargs) for at, it in enumerate(value)]
    is_text = isinstance(value, str) or (type(value) is int and value >= 10**5)  # YAML reads a PIN as a number
    if in_kwargs and is_text and is_credential(name, str(value)):
        found.append(path)
        return HIDDEN
    return value
