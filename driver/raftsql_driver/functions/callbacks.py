"""Tracks what a connection's SQL can use that the nodes don't have, and finds it in statements.

These *client features* are the connection's Python functions and collations, and the time zone of
a redirected program. A query that needs one runs in the client (`functions.executor`). A
write that needs one is rejected.

A node reports a function that it doesn't know. It can't report an *override*, which is a callback
with a built-in name, or a time zone, because it has its own. The driver therefore looks for those
two in the schema as well, since a statement can reach them through a view, a trigger or a default.
"""

import math
import random
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Any, Final, Literal, NamedTuple

from raftsql_common.tokens import (
    OPERATOR,
    QUOTED,
    STRING,
    WORD,
    Token,
    TokenKind,
    ascii_upper,
    matching_parentheses,
    tokenize,
    words,
)
from raftsql_driver.constants import BUILT_IN_COLLATIONS, BUILT_IN_FUNCTIONS, TIME_ZONE_FUNCTIONS
from raftsql_driver.errors import Error, NotSupportedError

type CallbackKind = Literal["function", "collation"]

type CallbackForm = Literal["scalar", "aggregate", "window", "collation"]


class CallbackKey(NamedTuple):
    """The identity of a Python function or collation. A registration replaces an equal key."""

    kind: CallbackKind
    name: str
    """The name in uppercase."""
    arguments: int
    """The number of arguments of a function, or -1 for any number."""

    @property
    def is_built_in(self) -> bool:
        return self.name in (BUILT_IN_FUNCTIONS if self.kind == "function" else BUILT_IN_COLLATIONS)


class Callback(NamedTuple):
    form: CallbackForm
    function: Callable[..., Any]
    is_deterministic: bool = False


type Callbacks = Mapping[CallbackKey, Callback]

NO_CALLBACKS: Final[Callbacks] = frozendict()


class SchemaRow(NamedTuple):
    """A row of `sqlite_schema`."""

    type: str
    name: str
    table: str
    sql: str


class Need(NamedTuple):
    """A client feature that a statement uses."""

    kind: CallbackKind | Literal["time zone"]
    name: str = ""
    through: str = ""
    """The schema object that uses the feature, or "" if the statement uses it directly."""

    def __str__(self) -> str:
        feature = f"Python {self.kind} {self.name!r}" if self.name else "local time zone"
        return f"the {feature} (through {self.through})" if self.through else f"the {feature}"


_LIBRARY_MODULES: Final = ("django.db.backends.sqlite3.", "sqlalchemy.dialects.sqlite.")

_LIBRARY_FUNCTIONS: Final = {"RAND": random.random, "FLOOR": math.floor}
"""The functions from other modules that Django and SQLAlchemy register."""

_OPERATORS: Final = words(
    "like glob regexp match -> ->> current_date current_time current_timestamp"
)
"""The functions that SQLite calls without parentheses."""

_BEFORE_TABLE: Final = words("exists into references table view")
"""The keywords after which `name(...)` is a table with its columns."""

_BEFORE_NAME: Final = words("from join into update table abort fail ignore replace rollback .")
"""The tokens after which SQLite accepts a string as the name of a table."""

_TIME_ZONE_MODIFIERS: Final = words("localtime utc")

_TIME_ZONE_PATTERN: Final = rf"localtime|utc|(?:{'|'.join(sorted(TIME_ZONE_FUNCTIONS))})\W*\("

_MISSING: Final[tuple[tuple[CallbackKind, re.Pattern[str]], ...]] = (
    ("function", re.compile(r"no such function: (.+)")),
    ("function", re.compile(r"unknown function: (.+)\(\)")),
    ("function", re.compile(r"wrong number of arguments to function (.+)\(\)")),
    ("function", re.compile(r"^(.+)\(\) is not allowed.*: there is no such function")),
    ("collation", re.compile(r"no such collation sequence: (.+)")),
)
"""Patterns for the errors that report an unknown function or collation."""


class ClientFeatures:
    """A connection's callbacks and time zone. A registration replaces the mappings."""

    callbacks = NO_CALLBACKS
    """All registered callbacks."""
    added = NO_CALLBACKS
    """The callbacks whose names the nodes don't know."""
    overrides = NO_CALLBACKS
    """The callbacks that take precedence over built-in ones. The registrations of Django and
    SQLAlchemy are neither here nor in `added`, because the nodes implement them."""
    has_time_zone = False
    """Whether the `localtime` and `utc` modifiers refer to a time zone other than UTC."""
    may_need: Callable[[str], object] | None = None
    """A quick test whose result is false if SQL can't need a feature, or None without features."""
    needs_schema = False
    """Whether `use_schema` must be called before `need`."""
    schema_version: int | None = None
    """The version of the schema at the last check."""
    _in_queries: Mapping[str, Need] = frozendict()
    """The features that reading a table or view needs, by its uppercase name."""
    _in_writes: Mapping[str, Need] = frozendict()
    """The features that a write may need if it names a table or view."""

    def register(self, key: CallbackKey, callback: Callback | None) -> None:
        """Add or replace a callback, or remove it if `callback` is None."""
        callbacks = {other: each for other, each in self.callbacks.items() if other != key}
        if callback is not None:
            callbacks[key] = callback
        overrides = {
            key: callback
            for key, callback in callbacks.items()
            if key.is_built_in and not _is_from_library(key, callback)
        }
        self.needs_schema |= overrides.keys() != self.overrides.keys()
        self.callbacks, self.overrides = callbacks, overrides
        self.added = {key: each for key, each in callbacks.items() if not key.is_built_in}
        self._update_test()

    def use_time_zone(self) -> None:
        """Treat the `localtime` and `utc` modifiers as a client feature."""
        self.has_time_zone = self.needs_schema = True
        self._update_test()

    def note_schema_version(self, version: int) -> None:
        """Require another call of `use_schema` if the schema has changed."""
        if version != self.schema_version:
            self.schema_version, self.needs_schema = version, True
            self._update_test()

    def use_schema(self, definitions: Iterable[SchemaRow]) -> None:
        """Find the tables and views whose definitions use an override or the time zone."""
        in_queries: dict[str, Need] = {}
        in_writes: dict[str, Need] = {}
        remaining, count = list(definitions), -1
        while count != len(in_queries) + len(in_writes):  # Views and triggers can use each other.
            count = len(in_queries) + len(in_writes)
            may_need = self._compile(in_writes)
            for kind, name, table, sql in remaining:
                if may_need is None or not may_need(sql):
                    continue
                tokens, key = tokenize(sql), ascii_upper(table)
                # A table's other expressions, such as its defaults, are evaluated only by writes.
                is_computed = any(token[:2] == (WORD, "AS") for token in tokens)
                for feature in self._direct_needs(tokens, self.overrides, ()):
                    need = feature._replace(through=f"{kind} {name}")
                    in_writes.setdefault(key, need)
                    if kind in ("table", "view") and (is_computed or need.kind == "collation"):
                        in_queries.setdefault(key, need)
                if kind in ("view", "trigger") and (found := _named(tokens, in_writes)):
                    in_writes.setdefault(key, found)
                if kind == "view" and (found := _named(tokens, in_queries)):
                    in_queries.setdefault(key, found)
                if kind == "table" and key in in_writes:
                    for parent in _parents_with_actions(tokens):
                        in_writes.setdefault(parent, in_writes[key])
        self._in_queries, self._in_writes, self.needs_schema = in_queries, in_writes, False
        self._update_test()

    def need(self, sql: str, parameters: Any, *, is_query: bool) -> Need | None:
        """Return a feature that a statement may use.

        For a write, the result omits added callbacks, because a node detects those exactly.
        """
        tokens = tokenize(sql)
        callbacks = [*self.overrides, *(self.added if is_query else ())]
        if need := next(self._direct_needs(tokens, callbacks, parameters), None):
            return need
        if tokens and tokens[0].key == "DROP":
            return None
        return _named(tokens, self._in_queries if is_query else self._in_writes)

    def is_known_to_need_nothing(self, sql: str, parameters: Any) -> bool:
        """Return whether a node can run a query, provided that the schema hasn't changed."""
        if self.needs_schema or self.schema_version is None:
            return False
        may_need = self.may_need is not None and self.may_need(sql)
        return not (may_need and self.need(sql, parameters, is_query=True))

    def explain(self, error: Error) -> None:
        """Raise NotSupportedError if a node's error reports a registered callback as unknown."""
        for kind, pattern in _MISSING:
            match = pattern.search(str(error))
            if match and any(key[:2] == (kind, ascii_upper(match[1])) for key in self.added):
                explained = rejection(Need(kind, match[1]))
                explained.__dict__.update(error.__dict__)
                raise explained from None

    def _direct_needs(
        self, tokens: list[Token], callbacks: Iterable[CallbackKey], parameters: Any
    ) -> Iterator[Need]:
        names = {key[:2] for key in callbacks}
        calls = list(_calls(tokens))
        for index in calls:
            if ("function", tokens[index].key) in names:
                yield Need("function", tokens[index].key.lower())
        for before, token in pairwise(tokens):
            if before[:2] == (WORD, "COLLATE") and ("collation", ascii_upper(token.key)) in names:
                yield Need("collation", token.key.lower())
        if self.has_time_zone and _converts_time_zone(tokens, calls, parameters):
            yield Need("time zone")

    def _update_test(self) -> None:
        self.may_need = bool if self.needs_schema else self._compile(self._in_writes)

    def _compile(self, tables: Iterable[str]) -> Callable[[str], object] | None:
        """Return a function that searches SQL for the names of the features and of `tables`."""
        names = {*tables, *(key.name for key in (*self.added, *self.overrides))}
        patterns = [*map(re.escape, sorted(names)), *[_TIME_ZONE_PATTERN] * self.has_time_zone]
        return re.compile("|".join(patterns), re.IGNORECASE).search if patterns else None


def rejection(need: Need) -> NotSupportedError:
    """Return the error for a statement that needs a client feature, but must run on a node."""
    if need.kind == "time zone":
        return NotSupportedError(
            f"the statement needs {need} for 'localtime' or 'utc', but writes run on the cluster's"
            " nodes, which use UTC; start the program with TZ=UTC, or compute the time in Python"
        )
    return NotSupportedError(
        f"the statement needs {need}, but writes and pipelines run on the cluster's nodes, which"
        " cannot call into this process; compute the values with a separate query, and pass them"
        " as parameters"
    )


def has_time_zone_modifier(parameters: Any) -> bool:
    """Return whether a statement's parameters include `localtime` or `utc`."""
    values = parameters.values() if isinstance(parameters, Mapping) else parameters
    return isinstance(values, Iterable) and any(
        isinstance(value, str) and ascii_upper(value[:10]) in _TIME_ZONE_MODIFIERS
        for value in values
    )


def _is_from_library(key: CallbackKey, callback: Callback) -> bool:
    module = getattr(callback.function, "__module__", None) or ""
    is_listed = _LIBRARY_FUNCTIONS.get(key.name) is callback.function
    return is_listed or module.startswith(_LIBRARY_MODULES)


def _calls(tokens: list[Token]) -> Iterator[int]:
    """Yield the index of each token that may name a function that the statement calls."""
    keys = ["", *(token.key if token.kind in (WORD, OPERATOR) else "" for token in tokens), ""]
    is_index = keys[1] == "CREATE" and "INDEX" in keys[2:4]
    for index, token in enumerate(tokens):
        before, key, after = keys[index : index + 3]
        is_table = before in _BEFORE_TABLE or (is_index and before == "ON")
        if key in _OPERATORS or (token.kind in (WORD, QUOTED) and after == "(" and not is_table):
            yield index


def _converts_time_zone(tokens: list[Token], calls: list[int], parameters: Any) -> bool:
    """Return whether a date function has a time zone modifier among its arguments."""
    ends = matching_parentheses(tokens)
    arguments = (
        token
        for index in calls
        if tokens[index].key in TIME_ZONE_FUNCTIONS
        for token in tokens[index + 2 : ends[index + 1]]
    )
    return any(
        has_time_zone_modifier(parameters)
        if token.kind is TokenKind.VARIABLE
        else token.kind in (STRING, QUOTED) and ascii_upper(token.key) in _TIME_ZONE_MODIFIERS
        for token in arguments
    )


def _named(tokens: list[Token], needs: Mapping[str, Need]) -> Need | None:
    """Return the need of a table or view whose name is among the tokens."""
    names = (
        ascii_upper(token.key)
        for before, token in pairwise(tokens)
        if token.kind in (WORD, QUOTED) or (token.kind is STRING and before.key in _BEFORE_NAME)
    )
    return next((needs[name] for name in names if name in needs), None)


def _parents_with_actions(tokens: list[Token]) -> Iterator[str]:
    """Yield the tables whose changes make a foreign key action write to the defined table."""
    parent = ""
    for before, token in pairwise(tokens):
        if before[:2] == (WORD, "REFERENCES"):
            parent = ascii_upper(token.key)
        elif before.key in ("DELETE", "UPDATE") and token.key in ("CASCADE", "SET"):
            yield parent
