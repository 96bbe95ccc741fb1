"""The archiver's decisions: where to resume, what is missing, and what may expire.

These functions use no clock and no I/O. A node cannot read an encrypted archive, so they decide
everything from the names of files, and from the lineage of the leader's log.

The invariant of expiry is that a file is deleted only if no restore within the retention period can
need it, in any history. Normally, expiry keeps the newest base backup that is older than the
period, and deletes everything before it. The invariant implies five exceptions:

1. A clock may have jumped, so a base backup has only the age that `_ages` can prove.
2. This history may be a copy, whose original needs the files that they share. Nothing expires
   during a conflict, or before an original has had the time to report one.
3. A history that `raftsql recover` has abandoned has points within the period until the period
   starts after the recovery. Its files, and the markers before the recovery, stay until then.
4. A restore finds the files of a history through a marker, so the leader's own marker stays.
5. Only older markers identify the files of forgotten timelines. While a base backup is among those,
   no marker expires because of its age.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from raftsql.backup.archive import Archive
from raftsql.backup.archive_format import (
    ArchiveFile,
    ArchiveSegment,
    BaseBackup,
    Marker,
    is_forgotten,
    is_own,
)
from raftsql.engine.lineage import Lineage
from raftsql.raft.messages import Position

BASE_MS: Final = 86_400_000
"""Maximum time between base backups, if there were any writes."""

BASE_BYTES: Final = 64 << 20
"""Number of bytes of segments since the last base backup that triggers an early base backup.

Replaying this much compressed log takes a minute or two. The segments must also exceed a quarter of
the last base backup's size.
"""

CONFLICT_WAIT_MS: Final = 600_000
"""The time for which a new leader deletes nothing. If it is a copy, the original can say so."""


@dataclass
class ArchiveState:
    """What a leader has found in the archive, and what it has uploaded since."""

    lineage: Lineage
    end: Position
    """The entry after which the next segment starts."""
    clock_ms: int
    """The log's clock at `end`."""
    start: int
    """The index from which the segments lead to `end`. A base backup must include this entry."""
    base: BaseBackup | None = None
    """The newest base backup."""
    since_bytes: int = 0
    """The total size of the segments after `base`."""
    newest: int = 0
    """The highest index in any file. If it is after `end`, the entries in between are a gap."""
    next_upload: int = 0
    """The number of the next segment's upload, which determines its directory."""
    reported: set[str] = field(default_factory=set)
    """The other timelines for which this leader has uploaded a conflict marker."""

    @property
    def is_restorable(self) -> bool:
        return self.base is not None and self.base.last >= self.start

    @property
    def needed_after(self) -> int:
        """The index after which a restore of the latest point needs segments."""
        return max(self.start, self.base.last if self.base else 0)


def resume(archive: Archive, fresh: ArchiveState, compacted: int, profile: str) -> ArchiveState:
    """Continue at the first entry that the archive lacks and the log still has.

    Args:
        archive: This history's base backups, and its segments since the newest one.
        fresh: The result if the log continues no file: a start at the applied entry.
        compacted: The index of the last entry that the log no longer has.
        profile: The profile of new files. A restore of new entries must not need another one.
    """
    bases, segments = archive.bases, archive.segments
    files: list[BaseBackup | ArchiveSegment] = [*bases, *segments]
    runs = archive.runs()
    # Segments that were not listed may follow an older base backup.
    listed = min([runs[0].start - 1, *(base.last for base in bases[-1:])]) if runs else 0
    ends = [
        file
        for file in files
        if file.last >= max(compacted, listed) and not any(file.last + 1 in run for run in runs)
    ]
    if not ends:
        return fresh
    end = min(ends, key=lambda file: file.last)
    start = next((run.start - 1 for run in runs if end.last in run), end.last)
    breaks = [s.last for s in segments if s.is_restored or s.profile != profile]
    base = next((base for base in reversed(bases) if base.profile == profile), None)
    return ArchiveState(
        fresh.lineage,
        Position(end.last, end.term),
        end.clock_ms,
        max([start, *breaks]),
        base,
        since_bytes=sum(s.size_bytes for s in segments if base and s.first > base.last),
        newest=max(file.last for file in files),
    )


def is_intact(archive: Archive, state: ArchiveState) -> bool:
    """Return whether the archive still has the files that a restore of the latest point needs."""
    if state.base and state.base.name not in [base.name for base in archive.bases]:
        return False
    first, last = state.needed_after + 1, state.end.index
    return first > last or any(first in run and last in run for run in archive.runs())


def has_lost_points(vanished: Iterable[BaseBackup], now_ms: int, keep_ms: int) -> bool:
    """Return whether one of the base backups that are no longer listed can't have expired."""
    return any(now_ms - keep_ms < base.clock_ms <= now_ms for base in vanished)


def is_base_due(state: ArchiveState, clock_ms: int) -> bool:
    """Return whether to take a base backup, given the log's clock."""
    base = state.base
    if base is None or not state.is_restorable:
        return clock_ms > 0  # Until the first command, the backup would have no time.
    if state.since_bytes > max(BASE_BYTES, base.size_bytes // 4):
        return True
    return state.since_bytes > 0 and abs(clock_ms - base.clock_ms) > BASE_MS


def find_other_timelines(files: Sequence[ArchiveFile], lineage: Lineage) -> set[str]:
    """Return the timelines of other histories, given the files of all histories.

    A history that `raftsql recover` has abandoned counts only if it has a conflict marker.
    """
    return {
        file.timeline
        for file in files
        if not is_own(file, lineage)
        and not is_forgotten(file, lineage)
        and (file.term >= lineage.recovered_term or _is_conflict_marker(file))
    }


def has_conflict_marker(files: Sequence[ArchiveFile]) -> bool:
    """Return whether any leader has ever reported another history."""
    return any(map(_is_conflict_marker, files))


def _is_conflict_marker(file: ArchiveFile) -> bool:
    return isinstance(file, Marker) and file.is_conflict


class ExpiredFiles(NamedTuple):
    """The files that no point within the retention period needs."""

    lineage: Lineage
    profile: str
    kept: BaseBackup | None
    """The base backup with which the retention period starts, if one is that old."""
    markers_before_ms: int

    def includes(self, file: ArchiveFile) -> bool:
        lineage, kept = self.lineage, self.kept
        is_past_recovery = kept is not None and kept.term >= lineage.recovered_term
        if not _is_presumed_own(file, lineage):
            return is_past_recovery and file.term < lineage.recovered_term
        if not isinstance(file, Marker):
            return kept is not None and file.last <= kept.last and file != kept
        if (file.timeline, file.profile) == (lineage.timeline, self.profile):
            return False
        if file.term < lineage.recovered_term and not is_past_recovery:
            return False  # The abandoned history may need it.
        return file.clock_ms < self.markers_before_ms or bool(kept and file.last < kept.last)


def find_expiry(
    files: Sequence[ArchiveFile],
    state: ArchiveState,
    now_ms: int,
    keep_ms: int,
    seen_ms: Mapping[BaseBackup, float],
) -> ExpiredFiles | None:
    """Decide what has expired in an intact archive without a conflict. Return None if in doubt.

    Args:
        files: The base backups and the markers.
        now_ms: The cluster's time.
        keep_ms: The retention period.
        seen_ms: The time for which this node has known each base backup, on its monotonic clock.
    """
    lineage, newest = state.lineage, state.base
    if not newest or _may_be_new_copy(files, lineage, now_ms, keep_ms):
        return None
    every_base = [file for file in files if isinstance(file, BaseBackup)]
    bases = [b for b in every_base if b.last <= newest.last and _is_presumed_own(b, lineage)]
    # After a key change on an idle cluster, several base backups have the same position.
    bases.sort(key=lambda base: (base.last, base.name == newest.name), reverse=True)
    by_clock = _ages([now_ms, *(base.clock_ms for base in bases)])
    ages = map(max, by_clock, [seen_ms.get(base, 0) for base in bases])
    kept = next((base for base, age in zip(bases, ages, strict=True) if age >= keep_ms), None)
    # Only older markers can tell whether a forgotten file belongs to this history.
    is_remembered = not any(is_forgotten(base, lineage) for base in every_base)
    return ExpiredFiles(lineage, newest.profile, kept, now_ms - keep_ms if is_remembered else 0)


def _is_presumed_own(file: ArchiveFile, lineage: Lineage) -> bool:
    """Return whether a file is this history's, or is forgotten and follows the last recovery."""
    is_unforked = is_forgotten(file, lineage) and file.term >= lineage.recovered_term
    return is_unforked or is_own(file, lineage)


def _ages(times: list[int]) -> list[int]:
    """Return the least time that has passed between the first of `times` and each older one.

    Even a majority's clocks can jump, so the longest step doesn't count. Neither does a time that
    is ahead of a more recent one.
    """
    steps = [later - earlier for later, earlier in pairwise(accumulate(times, min))]
    totals, longest = accumulate(steps), accumulate(steps, max)
    return [total - step for total, step in zip(totals, longest, strict=True)]


def _may_be_new_copy(
    files: Sequence[ArchiveFile], lineage: Lineage, now_ms: int, keep_ms: int
) -> bool:
    """Return whether this history is so new that an original would not have noticed it yet.

    If elections are frequent, no term lasts that long, and a recent predecessor's term counts too.
    """
    wait_ms = min(CONFLICT_WAIT_MS, keep_ms)
    return not any(
        now_ms - file.clock_ms >= wait_ms
        and (file.timeline == lineage.timeline or now_ms - file.clock_ms < 2 * wait_ms)
        for file in files
        if isinstance(file, Marker) and is_own(file, lineage)
    )
