"""Mistakes that the archive's simulator must find."""

from contextlib import AbstractContextManager
from typing import Final, NamedTuple
from unittest.mock import patch

from raftsql.backup.archive import Archive, PointInTime
from raftsql.backup.archive_format import ArchiveError
from raftsql.engine.lineage import Lineage
from raftsql.replica.write_queue.proposer import Proposer

_point_at_time: Final = Archive.point_at_time


def _overlook_gap_after_election(archive: Archive, at_ms: int) -> PointInTime:
    """Take a segment's last entry for the log's continuation if it has no timestamp."""
    try:
        return _point_at_time(archive, at_ms)
    except ArchiveError:
        earlier = [segment for segment in archive.segments if segment.clock_ms <= at_ms]
        if not earlier or archive.read(earlier[-1]).kinds[-1]:
            raise
        return PointInTime(earlier[-1].last - 1, earlier[-1].clock_ms, at_ms + 1)


def _ignore_ends(lineage: Lineage, timeline: str, index: int) -> bool:
    return timeline in (lineage.timeline, *lineage.ends)


class Bug(NamedTuple):
    injection: AbstractContextManager[object]
    failure: str
    """The start of the failure that it must cause."""


BUGS: Final = {
    "gap after an election": Bug(
        patch.object(Archive, "point_at_time", _overlook_gap_after_election), "wrong restore"
    ),
    "no upload for a new member": Bug(
        patch("raftsql.backup.archiver._changes_members", lambda entries: False),
        "unexplained refusal",
    ),
    "early timestamp": Bug(
        patch.object(Proposer, "next_log_clock", Proposer.next_clock), "early timestamp"
    ),
    "files of all histories": Bug(
        patch("raftsql.backup.histories.is_own", lambda file, history: True), "wrong restore"
    ),
    "abandoned end of a timeline": Bug(
        patch.object(Lineage, "includes", _ignore_ends), "wrong restore"
    ),
}
