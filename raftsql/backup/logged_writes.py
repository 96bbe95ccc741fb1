"""Lists the writes in an archive, which helps an operator to find the entry before a mistake."""

import itertools
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from raftsql.backup.archive import END_OF_TIME_MS, Archive
from raftsql.backup.archive_format import ArchiveError, ArchiveSegment, is_restore
from raftsql.engine.statements.headers import HEADER_BYTES, header_of
from raftsql.raft.messages import EntryKind
from raftsql.sql.commands import texts_of, user_of
from raftsql_common.tokens import QUOTED, WORD, ascii_upper, tokenize

_RESTORE_TEXT: Final = "(the database was restored)"

_PARAMETER: Final = re.compile(r"[?:@$]")
"""A pattern that matches statements with parameters.

Applications repeat such statements thousands of times, so `raftsql history` merges consecutive
executions into one line. Statements without parameters were probably typed by hand, and are listed
separately.
"""


class LoggedWrite(NamedTuple):
    """A statement from the archived log, or a run of repeated executions of one statement.

    `entry` and `last` are the indexes of the first and last execution.
    """

    entry: int
    last: int
    clock_ms: int
    user: str
    executions: int
    text: str


def newest_writes(
    archive: Archive,
    table: str,
    *,
    last: int,
    until_ms: int = END_OF_TIME_MS,
    older: Iterable[ArchiveSegment] = (),
) -> Iterator[tuple[int, list[LoggedWrite]]]:
    """Find the newest writes that mention `table`, up to a limit of `last` writes.

    If `table` is empty, all writes match. Segments are read from newest to oldest until enough
    writes are found. After each segment, yield the segment's timestamp and the writes found so far,
    newest first. If `archive` has only the newest segments, the search continues with `older`.
    """
    result: list[LoggedWrite] = []
    table = ascii_upper(table)
    following = 0
    earlier = [n for n, segment in enumerate(archive.segments) if segment.clock_ms <= until_ms]
    segments = archive.segments[: max(earlier, default=-1) + 2]  # The next one may start in time.
    for segment in itertools.chain(reversed(segments), older):
        if len(result) > last:
            break
        if following and segment.first >= following:
            continue
        if following and segment.last < following - 1:
            note = f"(entries {segment.last + 1} to {following - 1} are missing)"
            result.append(
                LoggedWrite(segment.last + 1, following - 1, segment.clock_ms, "", 0, note)
            )
        for write in _segment_writes(archive, segment, table):
            if write.clock_ms > until_ms or (following and write.entry >= following):
                continue
            is_repeat = result and (result[-1].user, result[-1].text) == (write.user, write.text)
            if is_repeat and _PARAMETER.search(write.text):
                later = result.pop()
                write = write._replace(
                    last=later.last, executions=write.executions + later.executions
                )
            result.append(write)
            if len(result) > last:  # One extra write shows that the previous run is fully counted.
                break
        following = segment.first
        yield segment.clock_ms, result[:last]


def _segment_writes(archive: Archive, segment: ArchiveSegment, table: str) -> Iterator[LoggedWrite]:
    """Yield the statements in `segment` that mention `table`, newest first.

    If `table` is empty, yield all statements.
    """
    try:
        content = archive.read(segment)
    except ArchiveError as error:
        yield LoggedWrite(segment.first, segment.last, segment.clock_ms, "", 0, f"({error})")
        return
    for entry in reversed(content.entries()):
        if entry.kind is not EntryKind.COMMAND:
            continue
        header = header_of(entry.payload)
        number = user_of(header.settings)
        user = content.users.get(number, f"user {number}") if number else "-"
        texts = texts_of(header.kind, memoryview(entry.payload)[HEADER_BYTES:])
        for text, count in [(_RESTORE_TEXT, 1)] if is_restore(entry) else reversed(texts):
            if not table or text is _RESTORE_TEXT or _mentions(table, text):
                yield LoggedWrite(entry.index, entry.index, header.clock_ms, user, count, text)


def _mentions(table: str, text: str) -> bool:
    # Avoid tokenizing if the name does not occur in the SQL. This shortcut doesn't work for a name
    # that contains quotes, because SQL doubles them.
    if table not in ascii_upper(text) and '"' not in table and "`" not in table:
        return False
    return table in _names(text)


@lru_cache(1_000)
def _names(text: str) -> frozenset[str]:
    return frozenset(token.key for token in tokenize(text) if token.kind in (WORD, QUOTED))
