"""Analyzes the SQL of one table, index, view or trigger.

Tokenizing a large schema takes seconds, and most schema changes affect one definition. A process
therefore analyzes each definition once, and shares the result while any `Schema` contains it.
"""

from collections.abc import Iterator
from functools import cached_property
from itertools import pairwise
from typing import Final
from weakref import WeakValueDictionary

import apsw

from raftsql.engine.sqlite.shadow_tables import Layout, created_layouts, module_arguments
from raftsql.sql.access import fold_name
from raftsql.sql.allowlist import COUNTER_FUNCTIONS, SUBTYPE_FUNCTIONS
from raftsql.sql.nesting import depth_of
from raftsql.sql.references import may_join_by_name, tables_in
from raftsql_common.tokens import (
    OPERATOR,
    Token,
    ascii_upper,
    matching_parentheses,
    tokenize,
    word,
)

Row = tuple[str, str, str, str]
"""The type, name, table name and SQL of an object in sqlite_schema."""

_NO_ARGUMENTS: Final = [["(", following] for following in (")", "*", "ALL", "DISTINCT", "ORDER")]
"""The token sequences that can follow the name of a function that is called without arguments."""

_COMMA: Final = (OPERATOR, ",")


class Definition:
    """The properties of one object. The names of other objects are lowercase."""

    def __init__(self, row: Row) -> None:
        kind, self.name, table, self.sql = row
        sql, tokens = self.sql, tokenize(self.sql)
        keys = {token.key for token in tokens}
        self.table = fold_name(table)
        self.module = _module_of(tokens) if word(tokens, 1) == "VIRTUAL" else ""
        """The uppercase name of a virtual table's module."""
        self.kind = "virtual" if self.module else kind
        self.token_count = len(tokens)
        self.depth = depth_of(tokens)
        has_queries = kind in ("view", "trigger")
        self.reads = set(map(fold_name, tables_in(tokens) if has_queries else ()))
        """The tables that a view or trigger may read."""
        self.inserts = set(map(fold_name, _after(tokens, "INTO") if kind == "trigger" else ()))
        """The tables that a trigger inserts into."""
        self.collations = set(_collations(tokens) if "COLLATE" in keys else ())
        """The uppercase names of the collations that the definition uses."""
        self.joins = self.reads if may_join_by_name(sql) else set()
        """The tables that a view or trigger may read through NATURAL or USING joins."""
        self.contents = set(_contents(sql, tokens) if self.module == "FTS5" else ())
        """The tables that the `content` option of an FTS5 table may name."""
        self.indexed = set(_first_argument(sql, tokens) if self.module == "FTS5VOCAB" else ())
        """The tables that an fts5vocab table may name as its FTS5 table."""
        self.parents = set(_parents(tokens) if self.kind == "table" else ())
        """The tables that a table's foreign keys refer to."""
        generated = _generated(tokens) if self.kind == "table" and "AS" in keys else []
        self.has_generated_columns = bool(generated)
        self.defers = "DEFERRED" in keys
        self.uses_fail = "FAIL" in keys
        self.uses_like = "LIKE" in keys
        stored = [tokens] if kind == "index" else generated
        self.stores_like = self.uses_like and any(map(_calls_like, stored))
        self.stores_raise = "RAISE" in keys and any(map(_calls_raise, stored))
        self.uses_counters = not keys.isdisjoint(COUNTER_FUNCTIONS) and _calls_counter(tokens)
        self.may_read_subtypes = not keys.isdisjoint(SUBTYPE_FUNCTIONS)

    @cached_property
    def shadow_layouts(self) -> dict[str, Layout]:
        """The shadow tables that SQLite creates for a virtual table. See `created_layouts`."""
        layouts = created_layouts(self.name, self.module, self.sql)
        if self.contents and (stored := f"{fold_name(self.name)}_content") in layouts:
            raise apsw.SQLError(f"a dump would omit {stored}; remove contentless_unindexed")
        return layouts


_analyzed: Final[WeakValueDictionary[Row, Definition]] = WeakValueDictionary()


def definition_of(row: Row) -> Definition:
    """Return the analysis of a row of sqlite_schema."""
    definition = _analyzed.get(row)
    if definition is None:
        definition = _analyzed[row] = Definition(row)
    return definition


def generated_expressions(sql: str) -> list[str]:
    """Return the parenthesized expressions of the generated columns in a definition."""
    return [sql[tokens[0].start : tokens[-1].end] for tokens in _generated(tokenize(sql))]


def _generated(tokens: list[Token]) -> list[list[Token]]:
    expressions, end = [], 0
    for opening, closing in sorted(matching_parentheses(tokens).items()):
        # Copying nested expressions would take quadratic memory.
        if opening > end and word(tokens, opening - 1) == "AS" and tokens[closing].key == ")":
            expressions.append(tokens[opening : closing + 1])
            end = closing
    return expressions


def _after(tokens: list[Token], keyword: str) -> Iterator[str]:
    """Yield the key of each token that follows a keyword."""
    return (t.key for index, t in enumerate(tokens[1:]) if word(tokens, index) == keyword)


def _collations(tokens: list[Token]) -> Iterator[str]:
    return map(ascii_upper, _after(tokens, "COLLATE"))


def _module_of(tokens: list[Token]) -> str:
    return ascii_upper(next(_after(tokens, "USING"), ""))


def _parents(tokens: list[Token]) -> Iterator[str]:
    return map(fold_name, _after(tokens, "REFERENCES"))


def _contents(sql: str, tokens: list[Token]) -> Iterator[str]:
    for index, (operator, value) in enumerate(pairwise(tokens)):
        option = word(tokens, index - 1) if operator[:2] == (OPERATOR, "=") else ""
        if option and "CONTENT".startswith(option):  # FTS5 accepts any abbreviation.
            yield fold_name(value.key)
            # FTS5 parses the text again, and doesn't skip a byte order mark as SQLite does.
            yield fold_name(sql[operator.end : value.end].lstrip(" "))


def _first_argument(sql: str, tokens: list[Token]) -> Iterator[str]:
    """Yield the first argument of a module, both without quotes and verbatim."""
    for argument in module_arguments(tokens)[:1]:
        yield fold_name(argument[0].key)
        yield fold_name(sql[argument[0].start : argument[-1].end])


def _calls_counter(tokens: list[Token]) -> bool:
    keys = [token.key for token in tokens]
    return any(
        key in COUNTER_FUNCTIONS and keys[index + 1 : index + 3] in _NO_ARGUMENTS
        for index, key in enumerate(keys)
    )


def _calls_raise(tokens: list[Token]) -> bool:
    """Return whether an index definition or an expression has RAISE(). A table can be named so."""
    return any(
        word(tokens, index) == "RAISE" and word(tokens, index - 1) != "ON"
        for index, following in enumerate(tokens[1:])
        if following[:2] == (OPERATOR, "(")
    )


def _calls_like(tokens: list[Token]) -> bool:
    """Return whether an index definition or an expression has the LIKE operator or function."""
    start = next((index for index, token in enumerate(tokens) if token.key == "("), 0)
    return any(
        token.key == "LIKE"
        and (word(tokens, index) == "LIKE" or following.key == "(")
        and following[:2] not in (_COMMA, (OPERATOR, ")"))  # Otherwise it is a column.
        for index, (token, following) in enumerate(pairwise(tokens[start:]), start)
    )
