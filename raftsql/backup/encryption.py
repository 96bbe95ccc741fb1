"""Encryption of backups and archive files in the age format (https://age-encryption.org/v1).

A *recipient* is a public key, and an *identity* is the matching private key. `age-keygen` creates
both. A file is encrypted to one or more recipients, and the identity of any of them decrypts it.
Files are processed in chunks of 64 KiB, so memory use does not depend on their size.

age detects a truncated or modified file, but it does not prove who wrote the file, because anyone
can encrypt to a public key. `signing.py` provides that proof for the archive.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import IO, Final

import pyrage
from pyrage.x25519 import Identity as Identity
from pyrage.x25519 import Recipient

_HEADERS: Final = (b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----")
"""The first bytes of a binary age file, and of a file that was written with `age --armor`."""

_IDENTITY_PREFIX: Final = "AGE-SECRET-KEY-"

MAX_IDENTITY_FILE_BYTES: Final = 1 << 20


class DecryptionError(Exception):
    """A file cannot be decrypted, or an identity file is invalid."""


class IdentityRequired(DecryptionError):
    """A file is encrypted, and the caller has no identities."""

    def __init__(self, name: str) -> None:
        super().__init__(f"{name} is encrypted; pass the file with its private key as --identity")


def parse_recipient(text: str) -> str:
    """Validate a public key, and return its canonical form. Raises ValueError."""
    if _IDENTITY_PREFIX in text.upper():  # The message must not repeat a private key.
        raise ValueError(
            "invalid recipient: this is a private key; use its public key, which"
            " `age-keygen -y FILE` prints"
        )
    try:
        return str(Recipient.from_str(text))
    except pyrage.RecipientError:
        raise ValueError(
            f"invalid recipient: {text!r}; expected a public key that starts with age1, which"
            " `age-keygen -y FILE` prints"
        ) from None


def read_identities(paths: Iterable[Path]) -> list[Identity]:
    """Read the private keys in files that `age-keygen` wrote. Raises DecryptionError."""
    return [identity for path in paths for identity in _read_identity_file(path)]


def _read_identity_file(path: Path) -> list[Identity]:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_IDENTITY_FILE_BYTES)
    except OSError as error:
        name = "(a private key)" if _IDENTITY_PREFIX in str(path) else path
        raise DecryptionError(
            f"cannot read the identity file {name}: {error.strerror}; pass the path of the file"
            " that `age-keygen` wrote"
        ) from None
    if content.startswith(_HEADERS):
        raise DecryptionError(
            f"the identity file {path} is itself encrypted; decrypt it with `age --decrypt` first"
        )
    lines = [line.strip() for line in content.decode(errors="replace").splitlines()]
    try:
        identities = [Identity.from_str(line) for line in lines if line and line[0] != "#"]
    except pyrage.IdentityError:
        identities = []
    if not identities:
        raise DecryptionError(
            f"invalid identity file: {path}; expected private keys that start with"
            f" {_IDENTITY_PREFIX}, as `age-keygen` writes them"
        )
    return identities


def is_encrypted(path: Path) -> bool:
    """Return whether a file is in the age format."""
    with path.open("rb") as file:
        return file.read(max(map(len, _HEADERS))).startswith(_HEADERS)


def encrypt(source: IO[bytes], target: IO[bytes], recipients: Sequence[str]) -> None:
    """Encrypt `source` into `target`. Raises OSError."""
    writer = _CheckedWriter(target)
    try:
        pyrage.encrypt_io(source, writer, [Recipient.from_str(text) for text in recipients])
    except pyrage.EncryptError as error:
        raise OSError(f"cannot encrypt: {error}") from error
    finally:
        writer.raise_failure()


def decrypt(
    source: IO[bytes], target: IO[bytes], identities: Sequence[Identity], name: str
) -> None:
    """Decrypt `source` into `target`. `name` identifies the source in error messages.

    Raises DecryptionError or OSError. After an error, `target` may contain part of the plaintext.
    """
    if not identities:
        raise IdentityRequired(name)
    writer = _CheckedWriter(target)
    try:
        pyrage.decrypt_io(source, writer, list(identities))
    except (pyrage.DecryptError, OSError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise  # The operating system reported this error, so the file may be intact.
        if "no matching keys" in str(error).lower():
            tried = ", ".join(str(identity.to_public()) for identity in identities)
            raise DecryptionError(
                f"cannot decrypt {name}: it was not encrypted to {tried}; pass the private key of"
                " one of its recipients with --identity"
            ) from None
        raise DecryptionError(
            f"cannot decrypt {name}: the file is truncated or was modified ({error}); use another"
            " copy of the file"
        ) from None
    finally:
        writer.raise_failure()


class _CheckedWriter:
    """A writer that remembers its first failure.

    pyrage ignores an exception from its last write, so a full disk would otherwise truncate the
    output without an error. It also converts other exceptions, including KeyboardInterrupt.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._failure: BaseException | None = None

    def write(self, data: bytes) -> int:
        try:
            return self._file.write(data)
        except BaseException as error:
            self._failure = self._failure or error
            raise

    def flush(self) -> None:
        """Do nothing, because the owner of the file flushes it."""

    def raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure
