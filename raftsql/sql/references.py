"""Finds the table references that SQLite's authorizer does not report.

The authorizer is not called for the columns that a NATURAL or USING join compares, so a joined
table can go unreported. It is also not called for the body of a view or trigger that is created.

These functions supplement the authorizer, so they must work for every statement, including those
that sqlglot cannot parse. They therefore use tokens instead of a syntax tree. Tokens are sufficient
because SQLite's grammar allows a table name in only a few places.
"""

from collections.abc import Iterator
from typing import Final

from raftsql_common.tokens import (
    OPERATOR,
    SEMICOLON,
    WORD,
    Token,
    ascii_upper,
    is_name,
    tokenize,
    words,
)

ENDS_FROM_CLAUSE: Final = words(
    "; WHERE GROUP HAVING ORDER LIMIT UNION INTERSECT EXCEPT SELECT SET RETURNING VALUES"
)
"""The keywords that end a FROM clause. These keywords are reserved, so they are never names."""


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
        elif key in ENDS_FROM_CLAUSE:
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
    return tables_in(tokenize(text))


def tables_in(tokens: list[Token]) -> set[str]:
    """Return the result of `tables_read` for a statement that is already tokenized."""
    return {ascii_upper(tokens[index].key) for index in _table_names(tokens)}


def joined_tables(text: str) -> set[str]:
    """Return the tables that a statement reads, if it may contain a NATURAL or USING join.

    For any other statement, return an empty set. The authorizer does not report the columns that
    these joins compare. A FULL JOIN returns those columns, so without this check a user could read
    a table without permission.
    """
    return tables_read(text) if may_join_by_name(text) else set()


def may_join_by_name(text: str) -> bool:
    """Return whether a statement may contain a NATURAL or USING join."""
    lowercase = text.lower()
    return "using" in lowercase or "natural" in lowercase
