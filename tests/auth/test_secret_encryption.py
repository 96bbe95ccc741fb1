"""Encryption of password verifiers with the cluster secret."""

import pytest

from raftsql.auth.secret import ClusterSecret, WrongSecret

OLD, NEW = "o" * 32, "n" * 32


def test_decrypts_with_older_secret_only_while_it_is_listed() -> None:
    encrypted = ClusterSecret(OLD).encrypt(b"verifier", "ann")
    assert ClusterSecret(NEW, OLD).decrypt(encrypted, "ann") == b"verifier"
    with pytest.raises(WrongSecret):
        ClusterSecret(NEW).decrypt(encrypted, "ann")


def test_rejects_modified_or_truncated_ciphertext() -> None:
    secret = ClusterSecret(NEW)
    encrypted = secret.encrypt(b"verifier", "ann")
    for at, byte in enumerate(encrypted):
        flipped = encrypted[:at] + bytes([byte ^ 1]) + encrypted[at + 1 :]
        for corrupted in (flipped, encrypted[:at]):
            with pytest.raises(WrongSecret):
                secret.decrypt(corrupted, "ann")


def test_never_reuses_a_nonce() -> None:
    secret = ClusterSecret(NEW)
    assert secret.encrypt(b"verifier", "ann") != secret.encrypt(b"verifier", "ann")
