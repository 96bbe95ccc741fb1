"""Tells this log apart from the logs that copies of its disks have continued.

An index and a term identify an entry only until `raftsql recover` or a copied disk forks the log.
Every fork needs an election, so each leader puts a random ID into its first entry. That ID names
the leader's *timeline*, and the database records where each earlier timeline has ended. Two logs
that contain a timeline are equal up to the earlier of its two ends.
"""

from typing import Final

import apsw
import msgspec

from raftsql.engine.sqlite import system_tables
from raftsql.raft.messages import Position

MAX_TIMELINES: Final = 1_000
"""Number of earlier timelines that a database remembers."""


class Lineage(msgspec.Struct, array_like=True):
    """The timelines that a log consists of."""

    timeline: str = ""
    term: int = 0
    ends: dict[str, Position] = {}
    """The last entry of each earlier timeline, oldest first."""
    forgotten_term: int = 0
    """The term of the newest timeline that was dropped from `ends`."""
    recovered_term: int = 0
    """The term of the latest `raftsql recover`."""
    clock_resets: dict[int, int] = {}
    """The time to which `raftsql clock --set` has moved the clock back, by the entry's index."""

    def includes(self, timeline: str, index: int) -> bool:
        """Return whether this log is known to equal that of `timeline` up to `index`."""
        end = self.ends.get(timeline)
        return index <= end.index if end else timeline == self.timeline


def read_lineage(connection: apsw.Connection) -> Lineage:
    value = system_tables.get_fact(connection, system_tables.LINEAGE)
    return msgspec.msgpack.decode(value, type=Lineage) if value else Lineage()


def begin_timeline(connection: apsw.Connection, timeline: str, first: Position) -> None:
    """Record a timeline's first entry in the open transaction. A recovery has an empty ID."""
    lineage = read_lineage(connection)
    if lineage.timeline:
        lineage.ends[lineage.timeline] = Position(first.index - 1, lineage.term)
    if len(lineage.ends) > MAX_TIMELINES:
        lineage.forgotten_term = lineage.ends.pop(next(iter(lineage.ends))).term
    if not timeline:
        lineage.recovered_term = first.term
    lineage.timeline, lineage.term = timeline, first.term
    _write(connection, lineage)


def record_clock_reset(connection: apsw.Connection, index: int, clock_ms: int) -> None:
    """Record in the open transaction that the clock went back. The archive may lack that entry."""
    lineage = read_lineage(connection)
    lineage.clock_resets[index] = clock_ms
    _write(connection, lineage)


def _write(connection: apsw.Connection, lineage: Lineage) -> None:
    system_tables.set_fact(connection, system_tables.LINEAGE, msgspec.msgpack.encode(lineage))
