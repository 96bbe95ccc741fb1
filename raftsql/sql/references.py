"""Finds the table references that SQLite's authorizer does not report.

The authorizer has two blind spots that matter for permissions and determinism:

- The authorizer is not called for the columns that a NATURAL or USING join compares, so a joined
  table can go unreported.
- The authorizer reports that the hidden column of a full-text table is read, but not how the value
  is used.

These checks supplement the authorizer, so they must work for every statement, including those that
sqlglot cannot parse. The checks therefore use tokens instead of a syntax tree. Tokens are
sufficient because SQLite's grammar allows a table name in only a few places.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import pairwise
from typing import Final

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
    word,
    words,
)

_ENDS_FROM_CLAUSE: Final = words(
    "; WHERE GROUP HAVING ORDER LIMIT UNION INTERSECT EXCEPT SELECT SET RETURNING VALUES"
)
"""The keywords that end a FROM clause. These keywords are reserved, so they are never names."""

_BEGINS_EXPRESSION: Final = words("SELECT DISTINCT WHERE AND OR NOT IS WHEN THEN ELSE")
"""Reserved keywords that are followed by an expression, and never by an alias."""

_AS_QUERY: Final = [["AS", key] for key in ("(", "NOT", "MATERIALIZED", "SELECT", "VALUES", "WITH")]
"""The tokens that can follow the column list of a common table expression or a view."""

_END: Final = Token(SEMICOLON, ";", 0, 0)


def _table_names(tokens: list[Token]) -> Iterator[int]:
    """Yield the token index of each possible table or schema name.

    Such names occur in a FROM clause or after IN.
    """
    in_from_clause = [False]  # For each level of parentheses.
    expects_table, previous = False, ""
    for index, token in enumerate(tokens):
        key = token.key if token.kind in (WORD, OPERATOR, SEMICOLON) else ""
        is_table, expects_table = expects_table, False
        if key == "(":
            expects_table = is_table and previous != "IN"
            in_from_clause.append(expects_table)
        elif key == ")" and len(in_from_clause) > 1:
            in_from_clause.pop()
        elif key == "JOIN" or (key == "FROM" and previous != "DISTINCT"):  # IS DISTINCT FROM
            in_from_clause[-1] = expects_table = True
        elif key in _ENDS_FROM_CLAUSE:
            in_from_clause[-1] = False
        elif key == "IN" or (key == "," and in_from_clause[-1]):
            expects_table = True
        elif is_table and is_name(tokens, index):
            yield index
            if is_name(tokens, index + 2) and _is_dot(tokens[index + 1]):
                yield index + 2
        previous = key


def _is_dot(token: Token) -> bool:
    return token.key == "." and token.kind is OPERATOR


def tables_read(text: str) -> set[str]:
    """Return the uppercase names of the tables that a statement reads.

    The result can also contain other names, such as those of schemas and common table expressions.
    """
    tokens = tokenize(text)
    return {ascii_upper(tokens[index].key) for index in _table_names(tokens)}


def joined_tables(text: str) -> set[str]:
    """Return the tables that a statement reads, if it may contain a NATURAL or USING join.

    For any other statement, return an empty set. The authorizer does not report the columns that
    these joins compare. A FULL JOIN returns those columns, so without this check a user could read
    a table without permission.
    """
    lowercase = text.lower()
    return tables_read(text) if "using" in lowercase or "natural" in lowercase else set()


FULL_TEXT_FUNCTIONS: Final = words("bm25 highlight snippet fts5_get_locale matchinfo offsets")
"""The full-text functions whose first argument is the cursor ID of the current search."""


def exposes_cursor(text: str, full_text_tables: Collection[str]) -> bool:
    """Return whether a statement may use the cursor ID of a full-text table as a value.

    A full-text table has a hidden column with the table's name. The column's value is a cursor ID.
    Each process numbers its searches independently, so cursor IDs differ between nodes. The column
    may appear only before MATCH, as the first argument of a full-text function, and in an INSERT's
    column list. A full-text function may not take any other first argument. `full_text_tables`
    contains the uppercase names of the tables whose hidden column is read.
    """
    tokens = tokenize(text)
    ends = matching_parentheses(tokens)
    allowed = {*_table_names(tokens), *_string_literals(tokens)}
    for index, token in enumerate(tokens):
        if token.kind is WORD and token.key == "INTO":
            allowed.update(_insert_target(tokens, ends, index + 1))
        elif token.key in FULL_TEXT_FUNCTIONS and token.kind is not STRING and index + 1 in ends:
            argument = _sole_name(tokens, index + 2)
            if argument is None or tokens[argument].key not in full_text_tables:
                return True
            allowed.add(argument)
    return any(
        ascii_upper(token.key) in full_text_tables
        and index not in allowed
        and is_name(tokens, index)
        and not _names_table(tokens, index)
        for index, token in enumerate(tokens)
    )


def _column_lists(tokens: list[Token]) -> Iterator[int]:
    """Yield the token indexes inside each list of columns: `USING (…)` and `(…) AS query`."""
    start = None
    for index, token in enumerate(tokens):
        if token.kind is OPERATOR and token.key == "(":
            start = index
        elif token.kind is OPERATOR and token.key == ")" and start is not None:
            following = [each.key for each in tokens[index + 1 : index + 3]]
            if word(tokens, start - 1) == "USING" or following in _AS_QUERY:
                yield from range(start, index)
            start = None


def _string_literals(tokens: list[Token]) -> Iterator[int]:
    """Yield the token index of each string that is certainly a literal.

    SQLite also accepts a string as a name: after a dot, as an alias, and in a list of columns.
    """
    listed = set(_column_lists(tokens))
    for index, (previous, token) in enumerate(pairwise(tokens), 1):
        if token.kind is not STRING or index in listed:
            continue
        if previous.kind is OPERATOR:
            is_literal = previous.key not in (".", ")")
        elif word(tokens, index - 1) == "MATCH":  # MATCH could also be a column with an alias.
            is_literal = tokens[index - 2].key == ascii_upper(token.key)
        else:
            is_literal = word(tokens, index - 1) in _BEGINS_EXPRESSION
        if is_literal:
            yield index


def _names_table(tokens: list[Token], index: int) -> bool:
    """Return whether a name refers to a table, as in `UPDATE t`, `t.column` or `t MATCH`."""
    before = [word(tokens, each) for each in range(max(0, index - 3), index)]
    following = tokens[index + 1] if index + 1 < len(tokens) else _END
    is_updated = before[-1:] == ["UPDATE"] or (before[:2] == ["UPDATE", "OR"] and len(before) == 3)
    return is_updated or _is_dot(following) or (following.kind, following.key) == (WORD, "MATCH")


def _insert_target(tokens: list[Token], ends: dict[int, int], index: int) -> range:
    """Return the token range of the table name after INTO and of its column list."""
    end = index + 1
    if end < len(tokens) and _is_dot(tokens[end]):
        end += 2
    if end < len(tokens) and tokens[end].key == "AS":
        end += 2
    return range(index, ends.get(end, end))


def _sole_name(tokens: list[Token], index: int) -> int | None:
    """Return the name's token index if the argument at `index` is only a (qualified) name."""
    while index + 2 < len(tokens) and _is_dot(tokens[index + 1]):
        index += 2
    is_whole_argument = index + 1 < len(tokens) and tokens[index + 1].key in (",", ")")
    return index if is_whole_argument and tokens[index].kind in (WORD, QUOTED) else None
