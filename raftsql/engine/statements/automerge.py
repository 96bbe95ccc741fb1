"""Rejects the `automerge` command of FTS3 and FTS4 tables.

With automerge, a table merges its segments whenever SQLite commits, and nodes commit after
different log entries. matchinfo() and last_insert_rowid() depend on the segments, so they would
differ between nodes. FTS5 is not affected, because it merges when it is flushed.

A command is a value that is inserted into the column with the table's name. A rollback doesn't undo
the command's effect on the connection, so the command must be recognized before it runs. Every
command must therefore be a string literal.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

import apsw

from raftsql.sql.access import fold_name
from raftsql_common.tokens import (
    OPERATOR,
    SEMICOLON,
    Token,
    quoted,
    tokenize,
    word,
)

AUTOMERGE: Final = (
    "automerge is not supported for FTS3 and FTS4 tables, because their results would differ"
    " between nodes, and every other command must be one string literal; use INSERT INTO"
    " docs(docs) VALUES ('optimize') or ('merge=200,8'), or use FTS5"
)

_ALLOWED_COMMAND: Final = re.compile(
    r"VALUES\s*\(\s*'(?!automerge(?!=0'))[^']*'\s*\)", re.ASCII | re.IGNORECASE
)


def may_set_automerge(sql: str, tables: Collection[str]) -> bool:
    """Return whether a statement or a trigger may turn on automerge for one of `tables`."""
    if not tables:
        return False
    names, tokens = set(map(fold_name, tables)), tokenize(sql)
    for index in range(len(tokens) - 2):
        if word(tokens, index) != "INTO":
            continue
        name = index + (3 if tokens[index + 2][:2] == (OPERATOR, ".") else 1)
        table = fold_name(tokens[name].key)
        if table not in names:
            continue
        columns, end = _column_list(tokens, name + (3 if word(tokens, name + 1) == "AS" else 1))
        if table in columns and not _is_allowed_command(sql, tokens, end):
            return True
    return False


def _column_list(tokens: list[Token], start: int) -> tuple[set[str], int]:
    """Return the names in the column list at `start`, if any, and the index of the next token."""
    if tokens[start][:2] != (OPERATOR, "("):
        return set(), start
    end = next(i for i in range(start, len(tokens)) if tokens[i][:2] == (OPERATOR, ")"))
    return {fold_name(token.key) for token in tokens[start + 1 : end : 2]}, end + 1


def _is_allowed_command(sql: str, tokens: list[Token], start: int) -> bool:
    """Return whether the rest of the INSERT at `start` is VALUES with one allowed literal."""
    command = _ALLOWED_COMMAND.match(sql, tokens[start].start)
    if command is None:
        return False
    following = [token for token in tokens[start : start + 5] if token.end > command.end()]
    return not following or following[0].kind is SEMICOLON


def has_automerge(connection: apsw.Connection, table: str) -> bool:
    """Return whether automerge is on for an FTS3 or FTS4 table."""
    settings = f"{table}_stat"
    return connection.table_exists("main", settings) and bool(
        connection.execute(f"SELECT 1 FROM {quoted(settings)} WHERE id = 2 AND value").fetchall()
    )
