"""Authentication of archive files with the archive key.

The name of every archive file ends with four fields and an extension:

    DESCRIPTION-PROFILE-SIZE-DIGEST-MAC.log   or .base, followed by .age if the file is encrypted

DESCRIPTION states the cluster and the log positions (see `archive_format`). SIZE is the number of
stored bytes, and DIGEST is their SHA-256. MAC is the HMAC-SHA-256 of the rest of the name,
truncated to 128 bits. It therefore covers both the contents of a file and its place in the log.

Because these fields are in the name, a listing can be authenticated without downloading or
decrypting anything. The leader relies on this when it resumes archiving and deletes expired files.
The contents remain an ordinary SQLite database or age file.

PROFILE identifies everything that a restore needs: the SQL fingerprint, the recipients and the
archive key. The leader takes a new base backup when the profile changes.

Each database signs with its own key, which is derived from the archive key and the database's name.
The files of one database therefore can't pose as those of another.
"""

import hashlib
import hmac
import posixpath
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftsql.auth.secret import decrypt_with, encrypt_with
from raftsql_common.routing import MAIN

MIN_KEY_CHARACTERS: Final = 32
"""Minimum length of an archive key. A shorter key could be guessed."""

MAX_KEY_FILE_BYTES: Final = 1 << 20

CREATE_KEY: Final = "openssl rand -hex 32"

SIGNATURE_PATTERN: Final = r"-([0-9a-f]{8})-(\d+)-([0-9a-f]{64})-[0-9a-f]{32}"
"""A regular expression for the four fields, with groups for PROFILE, SIZE and DIGEST."""

_SIGNED_NAME: Final = re.compile(r"(.*)-([0-9a-f]{32})(\.[a-z.]+)")

_SECRET: Final = re.compile(r"AGE-SECRET-KEY-|^[0-9a-f]{64}")
"""A pattern for a key that was passed instead of a path, which an error must not repeat."""


class ArchiveKeyError(Exception):
    """The archive key file is missing, unreadable or invalid."""


class ArchiveKey:
    """The key that signs new archive files. Files that an `older` key signed are accepted too."""

    def __init__(self, key: bytes, *older: bytes, database: str = MAIN) -> None:
        self._database = database
        self._keys = [_derive(each, f"database {database}") for each in (key, *older)]

    def differs_from(self, file: str | Path) -> bool:
        """Return whether a key file now contains other keys. Raises ArchiveKeyError."""
        return self.read(file, self._database)._keys != self._keys

    @classmethod
    def read(cls, file: str | Path, database: str = MAIN) -> ArchiveKey:
        """Read a key file, which has the current key on its first line and older keys below it.

        Raises ArchiveKeyError.
        """
        try:
            with Path(file).open("rb") as source:
                content = source.read(MAX_KEY_FILE_BYTES)
        except OSError as error:
            name = "(a key instead of a path)" if _SECRET.search(str(file)) else file
            raise ArchiveKeyError(
                f"cannot read the archive key file {name}: {error.strerror}; use a copy of the"
                f" cluster's key file, or create the key for a new archive with `{CREATE_KEY}`"
            ) from None
        if b"AGE-SECRET-KEY-" in content:
            raise ArchiveKeyError(
                f"{file} is an age identity, not an archive key; use the file that the nodes have"
                " as archive_key_file, and keep identities off the nodes"
            )
        keys = content.split()
        if any(key.startswith(b"age1") for key in keys):
            raise ArchiveKeyError(
                f"{file} contains a public age key, but the archive key must be secret; use a copy"
                f" of the cluster's key file, or create the key for a new archive with"
                f" `{CREATE_KEY}`"
            )
        if not keys or min(map(len, keys)) < MIN_KEY_CHARACTERS:
            raise ArchiveKeyError(
                f"invalid archive key file: {file}; expected one key of at least"
                f" {MIN_KEY_CHARACTERS} characters on each line, as `{CREATE_KEY}` prints it"
            )
        return cls(*keys, database=database)

    def profile(self, fingerprint: str, recipients: Sequence[str]) -> str:
        """Return the PROFILE field for new files."""
        return _mac(self._keys[0], "\n".join(["profile", fingerprint, *sorted(recipients)]))[:8]

    def signed_name(self, description: str, profile: str, file: Path, extension: str) -> str:
        """Return the name under which to store `file`."""
        start = f"{description}-{profile}-{file.stat().st_size}-{digest_of(file)}"
        return f"{start}-{_mac(self._keys[0], start + extension)}{extension}"

    def has_signed(self, name: str) -> bool:
        """Return whether a file name is authentic. The caller must still check DIGEST."""
        match = _SIGNED_NAME.fullmatch(posixpath.basename(name))
        return match is not None and any(
            hmac.compare_digest(_mac(key, match[1] + match[3]), match[2]) for key in self._keys
        )

    def id_of(self, password_key: bytes) -> str:
        """Return an ID for a password key, which reveals nothing without the archive key."""
        return _mac(self._keys[0], f"password key\n{password_key.hex()}")[:16]

    def encrypt(self, password_key: bytes) -> bytes:
        return encrypt_with(_derive(self._keys[0], "cipher"), password_key, "")

    def decrypt(self, encrypted: bytes) -> bytes:
        """Decrypt a password key. Raises `raftsql.auth.secret.WrongSecret`."""
        return decrypt_with([_derive(key, "cipher") for key in self._keys], encrypted, "")


def digest_of(path: Path) -> str:
    """Return the DIGEST field for a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _derive(key: bytes, purpose: str) -> bytes:
    return hmac.digest(key, f"raftsql {purpose}".encode(), "sha256")


def _mac(key: bytes, message: str) -> str:
    return hmac.digest(key, message.encode(), "sha256")[:16].hex()
