"""Encryption and decryption in the age format."""

import errno
import os
from io import BytesIO
from pathlib import Path

import pytest
from pyrage.x25519 import Identity

from raftsql.backup.encryption import DecryptionError, decrypt, encrypt, read_identities

IDENTITY = Identity.generate()
RECIPIENTS = [str(IDENTITY.to_public())]
CHUNK_BYTES = 64 << 10
TAG_BYTES = 16


def encrypted(plaintext: bytes) -> bytes:
    target = BytesIO()
    encrypt(BytesIO(plaintext), target, RECIPIENTS)
    return target.getvalue()


class FullDisk(BytesIO):
    def write(self, _: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("size", [1, 3 * CHUNK_BYTES])
def test_reports_full_disk(size: int) -> None:
    """pyrage alone ignores the error if the failed write is the last one."""
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        encrypt(BytesIO(bytes(size)), FullDisk(), RECIPIENTS)
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        decrypt(BytesIO(encrypted(bytes(size))), FullDisk(), [IDENTITY], "backup")


def test_rejects_truncated_or_modified_file() -> None:
    intact = encrypted(bytes(2 * CHUNK_BYTES))
    chunk_boundary = len(intact) - CHUNK_BYTES - TAG_BYTES
    for offset in 0, 30, 100, chunk_boundary, len(intact) - 1:
        modified = intact[:offset] + bytes([intact[offset] ^ 0x80]) + intact[offset + 1 :]
        for content in intact[:offset], modified:
            with pytest.raises(DecryptionError):
                decrypt(BytesIO(content), BytesIO(), [IDENTITY], "backup")


def test_reads_identity_file_with_comments_and_several_keys(tmp_path: Path) -> None:
    file, other = tmp_path / "identity", Identity.generate()
    file.write_text(f"# public key: {RECIPIENTS[0]}\n{IDENTITY}\n\n{other}\r\n")
    assert list(map(str, read_identities([file]))) == [str(IDENTITY), str(other)]


def test_rejects_invalid_identity_file_without_revealing_key(tmp_path: Path) -> None:
    file, damaged = tmp_path / "identity", str(IDENTITY)[:-1]
    for content in b"", b"\xff", RECIPIENTS[0].encode(), damaged.encode(), encrypted(b"key"):
        file.write_bytes(content)
        with pytest.raises(DecryptionError) as error:
            read_identities([file])
        assert damaged not in str(error.value)
    with pytest.raises(DecryptionError) as error:
        read_identities([Path(str(IDENTITY))])
    assert damaged not in str(error.value)
