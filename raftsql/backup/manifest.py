"""The manifest of a backup of all databases.

`raftsql backup --all` writes one backup file for each database, and then `manifest.json`. A
directory without a manifest is unusable. The manifest lists each database with the digest of its
file, and with its users. It contains password verifiers, so it is encrypted like the other files.
"""

from typing import Final, Literal

import msgspec
from blake3 import blake3

from raftsql.backup.archive_format import ENCRYPTED_EXTENSION
from raftsql.backup.files import BackupFileError
from raftsql_common import routing
from raftsql_common.backup_label import check_format

NAMES: Final = ("manifest.json", f"manifest.json{ENCRYPTED_EXTENSION}")
"""The names of a plain and of an encrypted manifest."""


class SavedUser(msgspec.Struct, frozen=True):
    name: str
    verifier: bytes
    """The password verifier. It is not encrypted, so that any cluster can use it."""
    role: Literal["none", "read", "write", "admin"]
    tables: dict[str, Literal["read", "write"]]


class SavedDatabase(msgspec.Struct, frozen=True):
    name: str
    file: str
    index: int
    """The last log entry that the file contains."""
    size_bytes: int
    digest: str
    """The BLAKE3 digest. Like the size, it covers the file before compression and encryption."""
    users: list[SavedUser]


class Manifest(msgspec.Struct, frozen=True):
    format: int
    cluster: str
    databases: list[SavedDatabase]
    missing: dict[str, str]
    """The databases that could not be copied, each with the reason."""
    digest: str = ""
    """The digest of the other fields. A damaged verifier would otherwise lock a user out."""

    @property
    def names(self) -> list[str]:
        """The names of all databases, including the missing ones."""
        return [*(database.name for database in self.databases), *self.missing]


def encode_manifest(manifest: Manifest) -> bytes:
    manifest = msgspec.structs.replace(manifest, digest=_digest_of(manifest))
    return msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"


def decode_manifest(data: bytes, location: str) -> Manifest:
    """Decode and validate the manifest from `location`. Raises BackupFileError or NewerBackup."""
    check_format(data)
    try:
        manifest = msgspec.json.decode(data, type=Manifest)
    except (msgspec.DecodeError, UnicodeError) as error:
        problem = str(error)
    else:
        if not (problem := _problem_of(manifest)):
            return manifest
    raise BackupFileError(f"{location} is damaged: {problem}; use another copy of the backup")


def _problem_of(manifest: Manifest) -> str:
    if manifest.digest != _digest_of(manifest):
        return "its digest does not match its contents"
    if any(map(routing.name_error, manifest.names)):
        return "it contains an invalid database name"
    if any("/" in each.file or not each.file.isprintable() for each in manifest.databases):
        return "it contains an invalid file name"
    if manifest.names.count(routing.MAIN) != 1:
        return "it must list the database main once"
    return ""


def _digest_of(manifest: Manifest) -> str:
    contents = msgspec.structs.replace(manifest, digest="")
    return blake3(msgspec.json.encode(contents, order="deterministic")).hexdigest()
