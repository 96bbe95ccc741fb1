"""The digest of an SQL dump, which is checked before any statement of the dump runs.

The first line announces the digest, and the last line has the SHA-256 of all lines before it. Both
are comments, so `sqlite3` can load the dump too.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final
lazy from hashlib import sha256
lazy from tempfile import SpooledTemporaryFile

from raftsql_driver.errors import DataError

FIRST_LINE: Final = "-- This raftsql dump ends with its SHA-256. To edit it, delete this line.\n"

_MEMORY_BYTES: Final = 64 << 20
"""The size beyond which a dump waits for its check in a temporary file."""


def with_digest(script: Iterable[str]) -> Iterator[str]:
    """Yield the parts of a script between its first and last lines."""
    digest, first = sha256(), FIRST_LINE
    for part in script:  # The first line waits, so that a dump that fails at once has no output.
        digest.update((first + part).encode())
        yield first + part
        first = ""
    yield f"-- {digest.hexdigest()}\n"


def checked_lines(lines: Iterable[str]) -> Iterator[str]:
    """Yield the lines of a script. If it starts with a dump that has changed, raise DataError."""
    lines = iter(lines)
    # A tool that has converted the line ends has also changed the values that contain one.
    while (first := next(lines, "")).strip("\ufeff\r\n") == FIRST_LINE.strip():
        yield from _checked_dump(lines)
    yield first
    yield from lines


def _checked_dump(lines: Iterator[str]) -> Iterator[str]:
    digest = sha256(FIRST_LINE.encode())
    with SpooledTemporaryFile(_MEMORY_BYTES) as held, suppress(UnicodeError):
        for line in lines:  # A pipe can be read only once.
            if line.startswith("-- ") and line.rstrip() == f"-- {digest.hexdigest()}":
                held.seek(0)
                yield "\n"  # The statements keep their line numbers.
                yield from map(bytes.decode, held)
                yield "\n"
                return
            digest.update(data := line.encode())
            held.write(data)
    raise DataError(
        "the dump is damaged, was edited, or had its line endings converted, so nothing was loaded."
        " Use another copy, open it with newline='', or delete its first line if you edited it"
    )
