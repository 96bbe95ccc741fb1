"""The history of a cluster, from its archive: what was written, when and by whom.

The log has each statement with its entry, so the moment before a mistake is the entry before it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from raftsql.engine.headers import HEADER_BYTES, header_of
from raftsql.raft.messages import EntryKind
from raftsql.server.archive import Archive, NoMoment, Piece, Unusable, shown
from raftsql.sql.commands import USER_SHIFT, CommandKind, texts_of
from raftsql_proto.tokens import QUOTED, WORD, ascii_capitals, tokenize

FOREVER: Final = 1 << 47
"""A time after all others, in ms."""


_PARAMETER: Final = re.compile(r"[?:@$]")
"""Programs send such texts, thousands of times. Others are typed, and each may be the mistake."""


class Written(NamedTuple):
    """A statement, or like ones in a row."""

    entry: int
    """The first of them."""
    last: int
    clock_ms: int
    user: str
    times: int
    text: str


def extent(archive: Archive) -> str:
    """Say which moments an archive has. Raises NoMoment if it has none."""
    if not archive.bases:
        raise NoMoment("the archive has no copy of the database yet: try again in a minute")
    first = archive.bases[0]
    begins = f"moments from entry {first.last} ({shown(first.clock_ms)})"
    try:
        return f"{begins} to {archive.of_time(FOREVER)}"
    except NoMoment as error:
        return f"{begins} on, but {error}"


def newest(
    archive: Archive, table: str, *, last: int, until_ms: int = FOREVER
) -> Iterator[tuple[int, list[Written]]]:
    """Read the newest writes that name a table, or all, from as few pieces as have `last` of them.
    After each piece, yield its time and what was found so far, newest first."""
    found: list[Written] = []
    table, following = ascii_capitals(table), 0
    for piece in reversed(archive.pieces):
        if len(found) > last:
            break
        if piece.clock_ms > until_ms or (following and piece.first >= following):
            continue
        if following and piece.last < following - 1:
            why = f"(the entries {piece.last + 1} to {following - 1} are missing)"
            found.append(Written(piece.last + 1, following - 1, piece.clock_ms, "", 0, why))
        for each in _written(archive, piece, table):
            if each.clock_ms > until_ms or (following and each.entry >= following):
                continue
            alike = found and (found[-1].user, found[-1].text) == (each.user, each.text)
            if alike and _PARAMETER.search(each.text):
                later = found.pop()
                each = each._replace(last=later.last, times=each.times + later.times)
            found.append(each)
            if len(found) > last:  # The one before has all of its times.
                break
        following = piece.first
        yield piece.clock_ms, found[:last]


def _written(archive: Archive, piece: Piece, table: str) -> Iterator[Written]:
    """Yield the statements of a piece that name a table, or all, newest first."""
    try:
        content = archive.read(piece)
    except Unusable as error:
        yield Written(piece.first, piece.last, piece.clock_ms, "", 0, f"({error})")
        return
    for entry in reversed(content.entries()):
        if entry.kind is not EntryKind.COMMAND:
            continue
        header = header_of(entry.payload)
        number = header.settings >> USER_SHIFT
        user = content.users.get(number, f"user {number}") if number else "-"
        is_restore = header.kind == CommandKind.RESTORE
        texts = texts_of(header.kind, memoryview(entry.payload)[HEADER_BYTES:])
        for text, count in [(_REPLACED, 1)] if is_restore else reversed(texts):
            if not table or text is _REPLACED or _is_named(table, text):
                yield Written(entry.index, entry.index, header.clock_ms, user, count, text)


_REPLACED: Final = "(the whole database was replaced by a file)"


def _is_named(table: str, text: str) -> bool:
    # Most texts need no tokens. A quote within a quoted name is written twice.
    if table not in ascii_capitals(text) and '"' not in table and "`" not in table:
        return False
    return table in _names(text)


@lru_cache(1_000)
def _names(text: str) -> frozenset[str]:
    return frozenset(token.key for token in tokenize(text) if token.kind in (WORD, QUOTED))
