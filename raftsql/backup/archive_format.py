"""The names and contents of an archive's files.

An archive is a directory, or a path in an object store, with four kinds of files:

    raftsql-CLUSTER-INDEX-TERM-TIME-TIMELINE-*.base        a base backup: the database at one entry
    raftsql-CLUSTER-FIRST-LAST-TERM-TIME-TIMELINE-*.log    a log segment: a range of entries
    raftsql-CLUSTER-INDEX-TERM-TIME-TIMELINE-*.timeline    a marker: the ancestors of a timeline
    raftsql-CLUSTER-ID-*.key                               a key that decrypts password verifiers

The `*` stands for the fields that authenticate a file, which `signing.py` describes. The name
of an encrypted file has the additional extension `.age`. `listing.py` describes the subdirectories.

TIMELINE is the ID of the leader that uploaded the file. `histories.py` uses it to select the files
of one history, in which an index identifies an entry. TERM and TIME are the term and the log's
clock at the file's last entry. A marker has the time of its upload instead. The suffix `-restored`
marks a segment whose last entry restored the database from a file. That file is not archived, so
later points need a new base backup.

The verifiers are encrypted with a key that is derived from the cluster secret. The archive stores
that key encrypted with the archive key, so that a restore doesn't need the secret.
"""

import itertools
import posixpath
import re
import zlib
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final, NamedTuple

import msgspec

from raftsql.backup.files import StoredFile
from raftsql.backup.signing import SIGNATURE_PATTERN
from raftsql.engine.lineage import Lineage
from raftsql.engine.statements.headers import HEADER_BYTES, header_of
from raftsql.raft.messages import Entry, EntryKind, Position
from raftsql.sql.commands import CommandKind, decode_number
from raftsql.storage.segment import KINDS

_TIME: Final = r"(\d{8}T\d{6}\.\d{3})Z"

ENCRYPTED_EXTENSION: Final = ".age"

MARKER_EXTENSION: Final = ".timeline"

_NAME: Final = re.compile(
    rf"raftsql-([0-9a-f]{{16}})(?:-(\d{{20}}))?-(\d{{20}})-(\d+)-{_TIME}(-restored|-conflict)?"
    rf"-([0-9a-f]{{12}}){SIGNATURE_PATTERN}(\.base|\.log|\.timeline)(?:\.age)?"
)

KEY_NAME: Final = re.compile(
    rf"raftsql-([0-9a-f]{{16}})-[0-9a-f]{{16}}{SIGNATURE_PATTERN}\.key(?:\.age)?"
)

_MAGIC: Final = b"raftsql log 1\n"

COMPRESSION: Final = 1
"""The zlib compression level. Higher levels save about 10% but take three times the CPU time."""


class ArchiveError(Exception):
    """The requested point in time is not in the archive, or an archive file is corrupted."""


class BaseBackup(NamedTuple):
    """A base backup in the archive: a copy of the database, including the system tables."""

    cluster: str
    last: int
    term: int
    clock_ms: int
    timeline: str
    profile: str
    digest: str
    name: str
    size_bytes: int
    is_truncated: bool = False
    """Whether the file is smaller than its name says."""


class ArchiveSegment(NamedTuple):
    """A log segment in the archive, as described by its file name."""

    cluster: str
    first: int
    last: int
    term: int
    clock_ms: int
    is_restored: bool
    timeline: str
    profile: str
    digest: str
    name: str
    size_bytes: int


class Marker(NamedTuple):
    """A file with the `Lineage` of a leader whose log had reached entry `last`."""

    cluster: str
    last: int
    term: int
    clock_ms: int
    is_conflict: bool
    """Whether the leader has seen another history, and was still leading afterward."""
    timeline: str
    profile: str
    digest: str
    name: str
    size_bytes: int


type ArchiveFile = BaseBackup | ArchiveSegment | Marker


def is_own(file: ArchiveFile, history: Lineage) -> bool:
    return history.includes(file.timeline, file.last)


def is_forgotten(file: ArchiveFile, history: Lineage) -> bool:
    """Return whether a file is too old for `history` to tell whether it is its own."""
    return file.term <= history.forgotten_term and not is_own(file, history)


class SegmentContent(msgspec.Struct, array_like=True, frozen=True):
    """The decoded contents of a log segment."""

    cluster: str
    before: Position
    before_ms: int
    """The log's clock at the entry `before`."""
    terms: list[int]
    kinds: bytes
    payloads: list[bytes]
    users: dict[int, str]
    """User names, keyed by the user numbers in the commands."""

    def entries(self) -> list[Entry]:
        indexes = range(self.before.index + 1, self.last.index + 1)
        kinds = [KINDS[kind] for kind in self.kinds]
        return list(map(Entry, self.terms, indexes, kinds, self.payloads))

    def clocks(self) -> list[int]:
        """Return the log's clock at `before`, and then after each entry."""
        return list(itertools.accumulate(self.entries(), _clock_after, initial=self.before_ms))

    @property
    def last(self) -> Position:
        return Position(self.before.index + len(self.payloads), self.terms[-1])


def _stamp(clock_ms: int) -> str:
    at = datetime.fromtimestamp(clock_ms // 1000, UTC)
    return f"{at:%Y%m%dT%H%M%S}.{clock_ms % 1000:03d}Z"


def _parse_stamp(stamp: str) -> int:
    return round(datetime.fromisoformat(f"{stamp}Z").timestamp() * 1000)


def describe_position(cluster: str, end: Position, clock_ms: int) -> str:
    """Return the part of a base backup's or a marker's file name before TIMELINE."""
    return f"raftsql-{cluster}-{end.index:020d}-{end.term}-{_stamp(clock_ms)}"


def describe_segment(content: SegmentContent) -> str:
    """Return the part of a segment's file name before TIMELINE."""
    first, last = content.before.index + 1, content.last
    is_restored = _kind_of(content.kinds[-1], content.payloads[-1]) == CommandKind.RESTORE
    return (
        f"raftsql-{content.cluster}-{first:020d}-{last.index:020d}-{last.term}"
        f"-{_stamp(content.clocks()[-1])}{'-restored' if is_restored else ''}"
    )


def describe_password_key(cluster: str, key_id: str) -> str:
    """Return the first part of a password key's file name."""
    return f"raftsql-{cluster}-{key_id}"


def _kind_of(kind: int, payload: bytes) -> int | None:
    return payload[1] if kind == EntryKind.COMMAND else None


def _clock_after(clock_ms: int, entry: Entry) -> int:
    """Advance the log's clock as the state machine does."""
    match _kind_of(entry.kind, entry.payload):
        case None | CommandKind.CHUNK:
            return clock_ms
        case CommandKind.SET_CLOCK:
            return decode_number(entry.payload[HEADER_BYTES:])
        case _:
            return max(clock_ms, header_of(entry.payload).clock_ms)


def is_restore(entry: Entry) -> bool:
    return _kind_of(entry.kind, entry.payload) == CommandKind.RESTORE


def entries_of_next_segment(entries: list[Entry]) -> list[Entry]:
    """Cut off `entries` after a restore or a change of the clock, which a file's name must show."""
    for count, entry in enumerate(entries, 1):
        if _kind_of(entry.kind, entry.payload) in (CommandKind.RESTORE, CommandKind.SET_CLOCK):
            return entries[:count]
    return entries


def encode_archive_segment(content: SegmentContent) -> bytes:
    return _MAGIC + zlib.compress(msgspec.msgpack.encode(content), COMPRESSION)


def decode_archive_segment(data: bytes, segment: ArchiveSegment) -> SegmentContent:
    """Decode a segment, and validate it against its file name."""
    if not data.startswith(_MAGIC):
        raise ArchiveError(f"{segment.name} is not a log segment")
    try:
        content = _decode(zlib.decompress(data[len(_MAGIC) :]))
    except (zlib.error, msgspec.DecodeError) as error:
        raise ArchiveError(f"{segment.name} is corrupted: {error}") from error
    named = segment.cluster, segment.first - 1, Position(segment.last, segment.term)
    if (content.cluster, content.before.index, content.last) != named:
        raise ArchiveError(
            f"{segment.name} was renamed: it contains entries {content.before.index + 1} to"
            f" {content.last.index} of cluster {content.cluster}"
        )
    return content


_decode: Final = msgspec.msgpack.Decoder(SegmentContent).decode


def archive_files(files: Iterable[StoredFile]) -> Iterator[ArchiveFile]:
    """Yield the base backups, segments and markers of all clusters, and ignore other files.

    The names are not authenticated. Check them with `ArchiveKey.has_signed`.
    """
    for file in files:
        try:
            if parsed := _parse_name(file):
                yield parsed
        except ValueError:  # The timestamp is not a valid date.
            continue


def _parse_name(file: StoredFile) -> ArchiveFile | None:
    if not (match := _NAME.fullmatch(posixpath.basename(file.name))):
        return None
    cluster, first, last, term, stamp, suffix, *fields = match.groups()
    timeline, profile, size, digest, extension = fields
    index, term, clock_ms = int(last), int(term), _parse_stamp(stamp)
    rest = timeline, profile, digest, file.name, file.size_bytes
    if extension == ".base":
        return BaseBackup(cluster, index, term, clock_ms, *rest, file.size_bytes < int(size))
    if extension == MARKER_EXTENSION:
        return Marker(cluster, index, term, clock_ms, bool(suffix), *rest)
    if first:
        return ArchiveSegment(cluster, int(first), index, term, clock_ms, bool(suffix), *rest)
    return None
