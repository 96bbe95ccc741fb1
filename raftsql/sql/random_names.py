"""Finds SQL that could depend on the column names that SQLite chooses at random.

In a subquery, a common table expression or a parenthesized join, SQLite renames the duplicates of a
column `a` to `a:1` up to `a:4`. It then uses random numbers, which a log entry cannot seed. Such a
name is harmless unless SQLite compares it with another name, which happens in three cases:

- The statement refers to a column by such a name.
- A NATURAL join matches the columns of its sources.
- Two sources have the same name, so that a column of `*` can be ambiguous.

The checks use tokens, because they must also work for statements that sqlglot cannot parse. They
don't know the schema, so they assume that every `*` has duplicates.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftsql.sql.allowlist import Explanation
from raftsql.sql.references import ENDS_FROM_CLAUSE
from raftsql_common.tokens import (
    OPERATOR,
    QUOTED,
    SEMICOLON,
    STRING,
    WORD,
    Token,
    ascii_upper,
    is_name,
    matching_parentheses,
    tokenize,
    words,
)

_NUMBERED: Final = re.compile(r":(?:[05-9]|[1-9][0-9]{1,9})\Z")
"""Matches the end of every name that SQLite can choose at random."""

_LONG_NUMBER: Final = re.compile(r":[0-9]{5,10}\Z")

_FIXED_NUMBERS: Final = 4
"""The number of suffixes that SQLite tries before it uses random ones."""

_STARTS_QUERY: Final = words("SELECT VALUES WITH")

_PRECEDES_COLUMN: Final = words("SELECT DISTINCT ALL , .")

_COMPOUNDS: Final = words("UNION INTERSECT EXCEPT")

_NEVER_AN_ALIAS: Final = ENDS_FROM_CLAUSE | words(
    "ON USING INDEXED NOT JOIN NATURAL LEFT RIGHT FULL INNER CROSS OUTER"
)

_REASON: Final = (
    "SQLite gives random names to duplicate columns of a subquery, so the result could differ"
    " between nodes"
)


class Dependency(NamedTuple):
    """A token whose meaning could depend on a random name."""

    token: int
    subject: str
    alternative: str

    @property
    def explanation(self) -> Explanation:
        return Explanation(_REASON, self.alternative)


def find_dependency(tokens: list[Token]) -> Dependency | None:
    """Return a part of one statement that could depend on a random name, or None."""
    if not any(token.key in ("FROM", "COLLATE") for token in tokens):
        return None
    return next(_Statement(tokens).dependencies(), None)


def find_dependency_of_view(sql: str) -> Dependency | None:
    """Like `find_dependency`, but also consider the statements that may use a view.

    If a name in double quotes matches no column inside the view, SQLite looks for it in the outer
    query before it treats the name as a string.
    """
    tokens = tokenize(sql)
    for index in _Statement(tokens).numbered_references():
        if sql[tokens[index].start] == '"' and tokens[index - 1][:2] != (OPERATOR, "."):
            subject = "text in double quotes that ends with a colon and a number"
            return Dependency(index, subject, "write a name in [brackets], or a string in 'quotes'")
    return find_dependency(tokens)


def random_columns(sql: str, columns: list[str]) -> Iterator[str]:
    """Yield the names that may be random among the columns of a table or view that `sql` creates.

    A short number is usually the user's own. If it is random, the names with the fixed numbers are
    also present, unless the query selects only a part of a parenthesized join.
    """
    yield from filter(_LONG_NUMBER.search, columns)
    numbered = list(filter(_NUMBERED.search, columns))
    if not numbered:
        return
    statement, names = _Statement(tokenize(sql)), set(map(ascii_upper, columns))
    if _STARTS_QUERY.isdisjoint(statement.keys):
        return
    for column in numbered:
        base = ascii_upper(column.rpartition(":")[0])
        if statement.has_nested_join or all(
            f"{base}:{number + 1}" in names for number in range(_FIXED_NUMBERS)
        ):
            yield column


class _Statement:
    """The FROM clauses of a statement. Each integer is an index into the statement's tokens."""

    def __init__(self, tokens: list[Token]) -> None:
        self._tokens = tokens
        self._ends = matching_parentheses(tokens)
        self.keys = [t.key if t.kind in (WORD, OPERATOR, SEMICOLON) else "" for t in tokens]
        """The keywords and operators, followed by padding for looking ahead."""
        self.keys += [";"] * 5
        self._sources: dict[int, list[int]] = {}
        """The start of each source of each FROM clause, including those in parenthesized joins."""
        self._natural: dict[int, int] = {}
        """A NATURAL keyword of each FROM clause that has one."""
        self._common_tables: set[str] = set()
        self._has_wide_subquery = False
        """Whether a subquery may have enough columns to get a random name."""
        self._find_sources()
        self._find_subqueries()
        self.has_nested_join = any(
            self._is_derived(start) and self.keys[start + 1] not in _STARTS_QUERY
            for starts in self._sources.values()
            for start in starts
            if self.keys[start] == "("
        )

    def _find_sources(self) -> None:
        keys, start = self.keys, -1
        clauses = [0]  # For each level of parentheses, the FROM clause that it is in, or 0.
        for index, key in enumerate(keys[: len(self._tokens) - 1]):
            if key == "(":
                is_join = index == start and keys[index + 1] not in _STARTS_QUERY
                clauses.append(clauses[-1] if is_join else 0)
            elif key == ")" and len(clauses) > 1:
                clauses.pop()
            elif key == "FROM":
                if keys[index - 1] == "DISTINCT":  # IS DISTINCT FROM
                    continue
                clauses[-1] = index
            elif key in ENDS_FROM_CLAUSE:
                clauses[-1] = 0
            elif key == "NATURAL":
                self._natural[clauses[-1]] = index
            if clauses[-1] and key in ("FROM", "JOIN", ",", "("):
                start = index + 1
                self._sources.setdefault(clauses[-1], []).append(start)

    def _find_subqueries(self) -> None:
        keys, openings = self.keys, {end: start for start, end in self._ends.items()}
        starts = (start for starts in self._sources.values() for start in starts)
        lists = [start for start in starts if keys[start] == "("]
        for index, key in enumerate(keys):
            if key == "AS" and keys[index + 1] in ("(", "NOT", "MATERIALIZED"):
                after_name = openings.get(index - 1, index)  # A list of columns may follow it.
                self._common_tables.add(ascii_upper(self._tokens[after_name - 1].key))
                lists += after_name, index + 1 + {"(": 0, "NOT": 2}.get(keys[index + 1], 1)
        self._has_wide_subquery = any(self._is_wide(at) for at in lists if at in self._ends)

    def _is_wide(self, opening: int) -> bool:
        """Return whether a query or a list of columns may have more than four columns."""
        keys, commas, index = self.keys, 0, opening + 1
        in_columns, saw_row = True, False
        while index < self._ends[opening]:
            key = keys[index]
            if key in ENDS_FROM_CLAUSE or index in self._sources:
                commas, in_columns = 0, key in _STARTS_QUERY
            commas += in_columns and key == ","
            if commas >= _FIXED_NUMBERS or (key == "*" and keys[index - 1] in _PRECEDES_COLUMN):
                return True
            is_first_row = keys[index - 1] == "VALUES" and not saw_row  # It provides the names.
            saw_row |= is_first_row
            index = (index if is_first_row else self._ends.get(index, index)) + 1
        return False

    def _is_derived(self, start: int) -> bool:
        """Return whether SQLite chooses the names of a source's columns for each statement."""
        keys = self.keys
        if keys[start] != "(":
            return ascii_upper(self._tokens[start].key) in self._common_tables
        # SQLite ignores parentheses around the first sources, unless they have an alias.
        is_first = keys[start - 1] in ("FROM", "(")
        return keys[start + 1] in _STARTS_QUERY or not is_first or bool(self._names(start))

    def _names(self, start: int) -> set[str]:
        """Return the names that a source may have."""
        keys, tokens = self.keys, self._tokens
        table = start + 2 if keys[start + 1] == "." else start
        end = self._ends.get(table if keys[table] == "(" else table + 1, table)
        alias = end + 2 if keys[end + 1] == "AS" else end + 1
        if not is_name(tokens, alias) or keys[end + 1] in _NEVER_AN_ALIAS:
            names = [table]
        elif keys[alias] == "WINDOW" or (
            keys[start - 1] == "(" and keys[alias + 1] in (")", "NOT", "INDEXED")
        ):  # SQLite can ignore the alias of the only source between two parentheses.
            names = [table, alias]
        else:
            names = [alias]
        return {ascii_upper(tokens[name].key) for name in names if is_name(tokens, name)}

    def numbered_references(self) -> Iterator[int]:
        """Yield the tokens that may refer to a column with a random name."""
        end_of_using = 0
        for index, (kind, key, _, _) in enumerate(self._tokens):
            previous = self.keys[index - 1]
            if previous == "USING":
                end_of_using = self._ends.get(index, 0)
            needs_name = previous == "." or index < end_of_using
            is_reference = (kind is QUOTED and previous != "AS") or (kind is STRING and needs_name)
            if is_reference and _NUMBERED.search(key):
                yield index

    def dependencies(self) -> Iterator[Dependency]:
        keys = set(self.keys)
        has_random_names = self._has_wide_subquery or self.has_nested_join
        # SQLite itself creates a subquery for UPDATE FROM, and to sort a compound with COLLATE.
        if (
            has_random_names
            or {"UPDATE", "FROM"} <= keys
            or ("COLLATE" in keys and keys & _COMPOUNDS)
        ):
            for index in self.numbered_references():
                subject = "a name that ends with a colon and a number"
                yield Dependency(index, subject, "rename the column, or write a string in 'quotes'")
        for clause, starts in self._sources.items():
            if has_random_names and any(map(self._is_derived, starts)):
                yield from self._comparisons(clause)

    def _comparisons(self, clause: int) -> Iterator[Dependency]:
        if clause in self._natural:
            yield Dependency(self._natural[clause], "this NATURAL join", "join with USING or ON")
        seen: set[str] = set()
        for start in self._sources[clause]:
            names = self._names(start)
            # SQLite gives a source without an alias a name such as "(subquery-1)".
            if names & seen or any(name.startswith("(") for name in names):
                yield Dependency(start, "an ambiguous table name", "give each table its own alias")
            seen |= names
