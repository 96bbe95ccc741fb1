"""The cluster secret, and the keys that are derived from it.

Nodes use the secret to authenticate each other, to sign user tokens and to encrypt the password
verifiers in the database. The secret is stored only in a file on each node. Someone who obtains a
database, snapshot or backup therefore can't impersonate a node or a user.
"""

import hmac
import os
import secrets
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

BYTES: Final = 32

MIN_SECRET_CHARACTERS: Final = 32
"""Minimum length of a secret. A shorter secret could be guessed."""

NONCE_BYTES: Final = 12

NODE_PREFIX: Final = "rt1.node."


class SecretFileError(Exception):
    """The secret file is missing, unreadable or invalid."""


class WrongSecret(Exception):
    """The data was encrypted with a different secret or for a different user, or was modified."""


class ClusterSecret:
    """The keys that are derived from the cluster secret. During rotation, `older` secrets are
    accepted too."""

    def __init__(self, secret: str, *older: str, database_id: str = "") -> None:
        self._secret = secret.encode()
        self._older = tuple(ClusterSecret(old, database_id=database_id) for old in older)
        self.proof = NODE_PREFIX + self._key(f"node{database_id}").hex()
        """The credential that a node presents to other nodes. It is valid for only one database."""
        self._token_key = self._key("token")
        self.password_keys = [secret._key("cipher") for secret in (self, *self._older)]
        """The keys that encrypt password verifiers and nothing else, the current one first."""

    def for_database(self, database_id: str) -> ClusterSecret:
        """Return the keys for a database other than `main`. Only the proof differs."""
        texts = (secret._secret.decode() for secret in (self, *self._older))
        return ClusterSecret(*texts, database_id=database_id)

    @property
    def is_rotating(self) -> bool:
        """Whether the secret file lists more than one secret."""
        return bool(self._older)

    def _key(self, purpose: str) -> bytes:
        return hmac.digest(self._secret, f"raftsql {purpose}".encode(), "sha256")

    def authority_seeds(self) -> list[bytes]:
        """Return the seeds from which `derived_certificates` creates certificate authorities.

        The first seed comes from the current secret, and the remaining seeds come from the older
        secrets.
        """
        return [secret._key("authority") for secret in (self, *self._older)]

    def is_proof(self, credential: str) -> bool:
        is_current = hmac.compare_digest(credential.encode(errors="replace"), self.proof.encode())
        return is_current or any(secret.is_proof(credential) for secret in self._older)

    def signature(self, body: bytes) -> bytes:
        return hmac.digest(self._token_key, body, "sha256")

    def has_signed(self, body: bytes, signature: bytes) -> bool:
        is_current = hmac.compare_digest(self.signature(body), signature)
        return is_current or any(secret.has_signed(body, signature) for secret in self._older)

    def dummy_salt(self, name: str) -> bytes:
        """Return the salt to present for a user that doesn't exist.

        Like a real user's salt, the dummy salt is identical on every node and doesn't change after
        a restart.
        """
        return hmac.digest(self._key("false salt"), name.encode(), "sha256")

    def encrypt(self, content: bytes, user: str) -> bytes:
        """Encrypt a user's password verifier with the current secret.

        The user's name is the associated data, so the ciphertext can't be decrypted for any other
        user.
        """
        return encrypt_with(self.password_keys[0], content, user)

    def decrypt(self, encrypted: bytes, user: str) -> bytes:
        """Decrypt a password verifier with the current secret or an older secret.

        Raises WrongSecret if the verifier was encrypted with another secret or for another
        user, or has been modified.
        """
        return decrypt_with(self.password_keys, encrypted, user)

    def is_current(self, encrypted: bytes, user: str) -> bool:
        """Return whether a password verifier was encrypted with the current secret."""
        try:
            decrypt_with(self.password_keys[:1], encrypted, user)
        except WrongSecret:
            return False
        return True


def encrypt_with(key: bytes, content: bytes, label: str) -> bytes:
    """Encrypt with AES-256-GCM and a random nonce. `label` is the associated data."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, content, label.encode())


def decrypt_with(keys: Iterable[bytes], encrypted: bytes, label: str) -> bytes:
    """Decrypt a result of `encrypt_with`, with any of `keys`. Raises WrongSecret."""
    nonce, ciphertext = encrypted[:NONCE_BYTES], encrypted[NONCE_BYTES:]
    if len(nonce) == NONCE_BYTES:
        for key in keys:
            with suppress(InvalidTag):
                return AESGCM(key).decrypt(nonce, ciphertext, label.encode())
    raise WrongSecret


def new_secret() -> ClusterSecret:
    """Return a new random secret."""
    return ClusterSecret(secrets.token_hex(BYTES))


def read_secret(file: str, *, is_new: bool) -> ClusterSecret:
    """Read a secret file. The first line holds the current secret, and any later lines hold older
    secrets.

    If `is_new` is true and the file doesn't exist, create it. Raises SecretFileError.
    """
    path = Path(file)
    try:
        if is_new and not path.exists():
            _create(path)
        lines = [line.strip() for line in path.read_text(encoding="utf-8").splitlines()]
    except FileNotFoundError:
        raise SecretFileError(
            f"secret file not found: {path}. This node belongs to a cluster, so copy the file from"
            " another node, or pass its location with --secret-file"
        ) from None
    except (OSError, UnicodeDecodeError) as error:
        raise SecretFileError(
            f"cannot read the secret file {path}: {error}. Pass another file with --secret-file"
        ) from error
    values = [line for line in lines if line]
    if not values or min(map(len, values)) < MIN_SECRET_CHARACTERS:
        raise SecretFileError(
            f"a secret in {path} is too short (minimum {MIN_SECRET_CHARACTERS} characters): "
            "generate one with"
            f" `openssl rand -hex {BYTES}`"
        )
    return ClusterSecret(*values)


def _create(path: Path) -> None:
    """Create the secret file atomically. If another node creates it concurrently, keep that
    file."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    temporary = path.with_name(f"{path.name}-{os.getpid()}-{secrets.token_hex(4)}")
    temporary.touch(mode=0o600)
    try:
        temporary.write_text(secrets.token_hex(BYTES) + "\n", encoding="utf-8")
        os.link(temporary, path)  # Fails if another node created the file first.
    except FileExistsError:
        pass
    finally:
        temporary.unlink()
