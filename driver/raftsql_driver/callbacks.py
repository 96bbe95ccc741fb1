"""The Python functions and collations that a connection has registered for local reads."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from itertools import pairwise
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raftsql_common.tokens import ascii_upper, tokenize

CallbackKind: TypeAlias = Literal["function", "collation"]

CallbackForm: TypeAlias = Literal["scalar", "aggregate", "window", "collation"]


class CallbackKey(NamedTuple):
    """The identity of a Python function or collation. A registration replaces an equal key."""

    kind: CallbackKind
    name: str
    """The name in uppercase."""
    arguments: int
    """The number of arguments of a function, or -1 for any number."""


class Callback(NamedTuple):
    form: CallbackForm
    function: Callable[..., Any]


Callbacks: TypeAlias = Mapping[CallbackKey, Callback]

NO_CALLBACKS: Final[Callbacks] = MappingProxyType({})


_MISSING: Final = (
    ("function", re.compile(r"no such function: (.+)")),
    ("function", re.compile(r"unknown function: (.+)\(\)")),
    ("function", re.compile(r"wrong number of arguments to function (.+)\(\)")),
    ("function", re.compile(r"^(.+)\(\) is not allowed.*: there is no such function")),
    ("collation", re.compile(r"no such collation sequence: (.+)")),
)
"""Patterns for the errors that report an unknown function or collation."""


def reported_missing(message: str, registered: Callbacks) -> tuple[str, str] | None:
    """Return the kind and name of a registered callback that a node's error reports as unknown."""
    for kind, pattern in _MISSING:
        match = pattern.search(message)
        if match and any(key[:2] == (kind, ascii_upper(match[1])) for key in registered):
            return kind, match[1]
    return None


def needed_by(sql: str, registered: Callbacks) -> str:
    """Describe a Python function or collation that a query uses, or return an empty string."""
    if not registered:
        return ""
    keys = [token.key for token in tokenize(sql)]
    pairs = set(pairwise(keys))
    for kind, name, _ in registered:
        if ((name, "(") if kind == "function" else ("COLLATE", name)) in pairs:
            return f"{kind} {name.lower()!r}"
    return ""
