"""Separates the histories that copied, rolled back or recovered clusters leave in one archive.

A leader uploads a marker with its `Lineage` before any other file. A lineage decides from a file's
name alone whether the file belongs to that history, even across gaps. Markers contain no data, and
are never encrypted.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from tempfile import gettempdir

import msgspec

from raftsql.backup.archive import Archive
from raftsql.backup.archive_format import ArchiveFile, Marker, is_forgotten, is_own
from raftsql.backup.encryption import Identity
from raftsql.backup.files import Destination, temporary_file
from raftsql.backup.rules import has_conflict_marker
from raftsql.backup.signing import digest_of
from raftsql.engine.lineage import Lineage


class Histories:
    """The histories in one cluster's authentic `files`. The methods block, and raise OSError."""

    def __init__(
        self,
        destination: Destination,
        files: Sequence[ArchiveFile],
        identities: Sequence[Identity] = (),
    ) -> None:
        self.timelines = {file.timeline for file in files}
        self._identities = identities
        self._destination = destination
        self._files = sorted(files, key=lambda file: (file.term, file.last))
        self._markers = [file for file in self._files if isinstance(file, Marker)]

    def read(self, timeline: str) -> Lineage:
        """Return the history that ends with `timeline`.

        Without an intact marker, the history has no earlier part, and its `term` is 0.
        """
        history = self._read_marker(timeline) or Lineage(timeline)
        while history.forgotten_term:
            older = next(filter(None, map(self._read_marker, history.ends)), history)
            if older.forgotten_term == history.forgotten_term:
                break
            history.ends, history.forgotten_term = older.ends | history.ends, older.forgotten_term
        return history

    def _read_marker(self, timeline: str) -> Lineage | None:
        for marker in reversed(self._markers):  # After a gap, the leader uploads a newer one.
            if marker.timeline == timeline:
                with (
                    temporary_file(Path(gettempdir())) as path,
                    suppress(FileNotFoundError, msgspec.DecodeError),
                ):
                    self._destination.get(marker.name, path)
                    if digest_of(path) == marker.digest:
                        return msgspec.msgpack.decode(path.read_bytes(), type=Lineage)
        return None

    @cached_property
    def latest(self) -> list[Lineage]:
        """The histories that no other history continues, newest term first."""
        histories, rest = [], self._files
        while rest:
            histories.append(history := self.read(rest[-1].timeline))
            rest = [file for file in rest if not is_own(file, history)]
        return histories

    def began_with_recover(self, history: Lineage) -> bool:
        """Return whether `history` has a recovery that no other history shares."""
        since = [name for name, end in history.ends.items() if end.term > history.recovered_term]
        others = [{each.timeline, *each.ends} for each in self.latest if each != history]
        is_shared = any(other.intersection([*since, history.timeline]) for other in others)
        return history.recovered_term > 0 and not is_shared

    def is_unambiguous(self, history: Lineage) -> bool:
        """Return whether all other files are too old to be an alternative to `history`."""
        others = [file for file in self._files if not is_own(file, history)]
        return not has_conflict_marker(others) and all(
            is_forgotten(file, history) for file in others
        )

    def archive_of(self, history: Lineage) -> Archive:
        files = [file for file in self._files if is_own(file, history)]
        return Archive(self._destination, files, self._identities, history.clock_resets)
