"""Protection of logins against replayed proofs and password guessing.

Unauthenticated clients can reach this code, so every data structure has a fixed maximum size. An
attacker who fills a data structure must not be able to disable a protection or lock other users
out.
"""

import bisect
import hmac
import secrets
import struct
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv6Address, IPv6Network
from typing import Final

CHALLENGE_SECONDS: Final = 30.0
"""Maximum time between a challenge and its proof."""

MAX_USED_NONCES: Final = 1_024
"""Maximum number of used nonces that are remembered for one user."""

MAX_FAILURES_WITHOUT_DELAY: Final = 4
"""Number of consecutive wrong passwords that are allowed without a delay, to tolerate typing
mistakes."""

MAX_BACKOFF_SECONDS: Final = 60.0
"""Maximum delay after a wrong password."""

MAX_FAILURE_RECORDS: Final = 10_000
"""Maximum number of failed-login records for existing users. There is one record for each
combination of user and client address."""

UNKNOWN_NAME_SLOTS: Final = 65_536
"""Number of hash slots in which failed logins with unknown user names are counted."""

IPV6_PREFIX_BITS: Final = 64
"""Length of the prefix that identifies an IPv6 client. A host can use any address in its subnet."""

_NONCE_BODY: Final = struct.Struct(">d16s")
"""The body of a nonce: an expiry time and random bytes. The body is followed by its HMAC."""


def network_of(peer: str) -> str:
    """Return what identifies a client for limits: its IPv4 address, or its IPv6 subnet.

    `peer` is an address in gRPC's notation, such as `ipv6:[2001:db8::1]:5123`.
    """
    host = peer.rpartition(":")[0]
    if not host.startswith("ipv6:"):
        return host
    address = IPv6Address(host.removeprefix("ipv6:").strip("[]"))
    if address.ipv4_mapped is not None:
        return f"ipv4:{address.ipv4_mapped}"
    return f"ipv6:{IPv6Network((int(address), IPV6_PREFIX_BITS), strict=False)}"


class Nonces:
    """Issues login nonces, and accepts each one at most once per user.

    A nonce carries its own expiry time and signature, so issuing a nonce requires no storage. A
    nonce is recorded only after a correct proof, so a client without a password can't use up any
    memory.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._key = secrets.token_bytes(32)
        """The key that signs nonces. The key is private to this process, so no other process
        accepts the nonces."""
        self._used: dict[str, list[tuple[float, bytes]]] = {}
        """Each user's newest used nonces, sorted by expiry time. Users are in order of last use."""

    def issue(self) -> bytes:
        body = _NONCE_BODY.pack(self._monotonic() + CHALLENGE_SECONDS, secrets.token_bytes(16))
        return body + hmac.digest(self._key, body, "sha256")

    def is_valid(self, nonce: bytes) -> bool:
        """Return whether `nonce` was issued by this process and has not expired."""
        body, signature = nonce[: _NONCE_BODY.size], nonce[_NONCE_BODY.size :]
        if not hmac.compare_digest(hmac.digest(self._key, body, "sha256"), signature):
            return False
        expires_at: float = _NONCE_BODY.unpack(body)[0]
        return self._monotonic() <= expires_at

    def consume(self, user: str, nonce: bytes) -> bool:
        """Record a valid nonce as used. Return False if the user may have used it before."""
        entry = _NONCE_BODY.unpack_from(nonce)
        used = self._used.get(user, [])
        # If the list is full, reject any nonce older than its first. The nonce may have been used
        # and then dropped from the list.
        if entry in used or (len(used) >= MAX_USED_NONCES and entry < used[0]):
            return False
        bisect.insort(used, entry)
        del used[:-MAX_USED_NONCES]
        self._used.pop(user, None)
        self._forget_idle_users()
        self._used[user] = used
        return True

    def _forget_idle_users(self) -> None:
        now = self._monotonic()
        while self._used:
            user, used = next(iter(self._used.items()))
            if used[-1][0] >= now:
                return
            del self._used[user]


@dataclass(slots=True)
class _Failures:
    count: int = 0
    pause_s: float = 0.0
    free_at: float = 0.0


type Attempt = tuple[str, str]
"""A user name, and the result of `network_of` for the client that attempts the login."""


class LoginThrottle:
    """Delays login attempts after wrong passwords, separately for each user name and client
    address.

    Unknown names are delayed too, or the delay would reveal which users exist. An attacker can
    invent any number of names, so unknown names are counted separately, in a fixed number of hash
    slots that are never evicted. Unknown names therefore can't displace or delay an existing user.
    """

    def __init__(self, monotonic: Callable[[], float], exists: Callable[[str], bool]) -> None:
        """Create a throttle. `exists` is a callback that returns whether a user name exists."""
        self._monotonic = monotonic
        self._exists = exists
        self._key = secrets.token_bytes(32)
        self._users: dict[Attempt, _Failures] = {}
        """The failures of existing users, ordered by the time of the last failure."""
        self._unknown: dict[int, _Failures] = {}

    def wait_seconds(self, attempt: Attempt) -> float:
        """Return the remaining delay, or 0 if the attempt may proceed."""
        slot = self._slot(attempt)
        failures = self._users.get(attempt) if self._exists(attempt[0]) else self._unknown.get(slot)
        return 0.0 if failures is None else max(0.0, failures.free_at - self._monotonic())

    def failed(self, attempt: Attempt) -> None:
        slot = self._slot(attempt)
        if self._exists(attempt[0]):
            failures = self._users[attempt] = self._users.pop(attempt, _Failures())
            if len(self._users) > MAX_FAILURE_RECORDS:
                del self._users[next(iter(self._users))]
        else:
            failures = self._unknown.setdefault(slot, _Failures())
        failures.count += 1
        if failures.count > MAX_FAILURES_WITHOUT_DELAY:
            failures.pause_s = min(max(1.0, 2 * failures.pause_s), MAX_BACKOFF_SECONDS)
            failures.free_at = self._monotonic() + failures.pause_s

    def succeeded(self, attempt: Attempt) -> None:
        self._users.pop(attempt, None)

    def _slot(self, attempt: Attempt) -> int:
        """Return the hash slot in which an attempt is counted if its user name is unknown.

        Callers compute the slot for existing users too, so that the response time doesn't reveal
        which users exist.
        """
        digest = hmac.digest(self._key, ascii(attempt).encode(), "sha256")
        return int.from_bytes(digest) % UNKNOWN_NAME_SLOTS
