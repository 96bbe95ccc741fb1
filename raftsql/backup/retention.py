"""Deletes the archive's expired files, and notices if something else deletes a base backup."""

from collections.abc import Iterable
from typing import Final

from raftsql.backup import rules
from raftsql.backup.archive_format import ArchiveFile, BaseBackup, Marker
from raftsql.backup.files import Destination
from raftsql.backup.listing import Listing

MAX_SEGMENTS_PER_RUN: Final = 1_000
"""After this many segments, the rest waits for the next run, so that checks aren't held up."""

LOSS_REPORT_SECONDS: Final = 3_600.0
"""The time for which the status reports the loss of earlier points, which nothing can fix."""


class Retention:
    """Applies `rules.find_expiry`. An argument `now` is a monotonic time in seconds."""

    def __init__(self, destination: Destination, keep_seconds: float) -> None:
        self._destination = destination
        self._keep_ms = round(keep_seconds * 1000)
        self._seen_at: dict[BaseBackup, float] = {}
        """When this node first listed each base backup."""
        self._report_loss_until = 0.0
        self._cleared_up_to: BaseBackup | None = None
        """The base backup before which this node has deleted all segments."""

    def has_lost_points(self, now: float) -> bool:
        return now < self._report_loss_until

    def forget(self) -> None:
        """Forget the base backups, because their loss has been reported in another way."""
        self._seen_at = {}

    def run(self, listing: Listing, state: rules.ArchiveState, now: float, clock_ms: int) -> None:
        """Delete the expired files of an intact archive. Blocks, and raises OSError.

        `clock_ms` is the cluster's time, so that this machine's clock alone can't delete anything.
        """
        bases = [file for file in listing.top if isinstance(file, BaseBackup)]
        if rules.has_lost_points(self._seen_at.keys() - bases, clock_ms, self._keep_ms):
            self._report_loss_until = now + LOSS_REPORT_SECONDS
        self._seen_at = {base: self._seen_at.get(base, now) for base in bases}
        seen_ms = {base: (now - at) * 1000 for base, at in self._seen_at.items()}
        if expiry := rules.find_expiry(listing.top, state, clock_ms, self._keep_ms, seen_ms):
            # In this order, an interruption leaves neither a false gap nor a file without a marker.
            self._delete(expiry, bases + listing.truncated)
            if expiry.kept == self._cleared_up_to or self._delete_segments(expiry, listing):
                self._cleared_up_to = expiry.kept
                self._delete(expiry, [file for file in listing.top if isinstance(file, Marker)])

    def _delete_segments(self, expiry: rules.ExpiredFiles, listing: Listing) -> bool:
        """Delete expired segments, oldest first, and return whether none is left."""
        count = 0
        for directory in listing.directories:
            if count >= MAX_SEGMENTS_PER_RUN:
                return False
            segments = listing.segments_in(directory)
            count += len(segments)
            self._delete(expiry, segments)
            if not all(map(expiry.includes, segments)):
                break
            if directory != listing.directories[-1]:  # An upload may be about to use the last one.
                self._destination.delete_if_empty(directory)
        return True

    def _delete(self, expiry: rules.ExpiredFiles, files: Iterable[ArchiveFile]) -> None:
        for file in filter(expiry.includes, files):
            self._destination.delete(file.name)
