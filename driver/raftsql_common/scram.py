"""Password authentication in the style of SCRAM (RFC 5802), with scrypt as the key derivation.

The client proves that it knows the password without sending it. The cluster stores a `Verifier`,
which is enough to check a proof but not to create one. The node then returns a signature, which
proves to the client that the node knows the verifier.
"""

import hashlib
import hmac
import secrets
from collections.abc import Callable
from typing import Final

import msgspec

COST: Final = 15
"""The base-2 logarithm of scrypt's parameter N. Raising this value doesn't invalidate existing
passwords, because each verifier stores its own cost."""

BLOCK: Final = 8
"""The block size of scrypt (its parameter r)."""

MIN_COST: Final = 14
"""Minimum scrypt cost that a client accepts. With a lower cost, a fake node could use the client's
proof to guess the password by brute force."""

MIN_BLOCK: Final = 8
"""Like `MIN_COST`, but for the block size."""

MAX_MEMORY_BYTES: Final = 256 << 20

MAX_PASSWORD_BYTES: Final = 1024


class Verifier(msgspec.Struct, array_like=True, frozen=True):
    """The stored form of a password."""

    cost: int
    block: int
    salt: bytes
    stored_key: bytes
    server_key: bytes

    def matches(self, password: str) -> bool:
        """Return whether `password` is correct. The check takes about 0.1 seconds."""
        client_key, _ = derive_keys(password, self.salt, self.cost, self.block)
        return hmac.compare_digest(_hash(client_key), self.stored_key)

    def signature(self, message: bytes, proof: bytes) -> bytes | None:
        """Return the node's signature if the proof is valid, or None otherwise."""
        client_key = _xor(proof, _mac(self.stored_key, message))
        if not hmac.compare_digest(_hash(client_key), self.stored_key):
            return None
        return _mac(self.server_key, message)


def create_verifier(password: str) -> Verifier:
    salt = secrets.token_bytes(16)
    client_key, server_key = derive_keys(password, salt, COST, BLOCK)
    return Verifier(COST, BLOCK, salt, _hash(client_key), server_key)


def auth_message(user: str, client_nonce: bytes, server_nonce: bytes) -> bytes:
    """Return the message that the client signs in its proof, and the node signs in its response."""
    return msgspec.msgpack.encode([user, client_nonce, server_nonce])


def derive_keys(password: str, salt: bytes, cost: int, block: int) -> tuple[bytes, bytes]:
    """Return a password's client key and server key. This takes about 0.1 seconds."""
    salted = hashlib.scrypt(
        password.encode()[:MAX_PASSWORD_BYTES],
        salt=salt, n=1 << cost, r=block, p=1, maxmem=MAX_MEMORY_BYTES, dklen=32,
    )  # fmt: skip
    return _mac(salted, b"Client Key"), _mac(salted, b"Server Key")


def prove(
    password: str,
    salt: bytes,
    cost: int,
    block: int,
    message: bytes,
    derive: Callable[[str, bytes, int, int], tuple[bytes, bytes]] = derive_keys,
) -> tuple[bytes, bytes]:
    """Return the proof for a password, and the signature that the node must return.

    `derive` may be a cache of `derive_keys`. Raises ValueError if `cost` is below `MIN_COST`, or if
    `block` is below `MIN_BLOCK`.
    """
    if cost < MIN_COST or block < MIN_BLOCK:
        raise ValueError(
            f"the node requested a scrypt cost that would reveal the password: N=2^{cost},"
            f" r={block} (the minimum is N=2^{MIN_COST}, r={MIN_BLOCK})"
        )
    client_key, server_key = derive(password, salt, cost, block)
    proof = _xor(client_key, _mac(_hash(client_key), message))
    return proof, _mac(server_key, message)


def _mac(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")


def _hash(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(left, right, strict=False))
