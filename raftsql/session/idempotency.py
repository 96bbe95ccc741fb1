"""Idempotency keys, shared by the Database service and SQL over HTTP.

Each key identifies a client session whose only write is the request carrying that key. Any node can
find the session by the hash of the key. The state machine applies the write once and stores its
result, so a retry receives the original result. Sessions are private to their user, and so are
keys.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from time import monotonic
from typing import Final

import grpc

from raftsql.auth.authenticator import Caller, CallRejected
from raftsql.session.loopback import LoopbackCluster
from raftsql_driver.failover.retries import ClusterState
from raftsql_driver.failover.session import KEEP_MS, Routes, Session

MAX_KEY_BYTES: Final = 255

MAX_KEYS: Final = 1_000
"""Maximum number of unexpired keys that a node accepts from one user. Each key uses one session,
and the user's other clients need sessions too."""


class IdempotencyKeys:
    """Counts each user's unexpired idempotency keys on this node, and enforces `MAX_KEYS`."""

    def __init__(self) -> None:
        self._taken: dict[tuple[int, bytes], float] = {}
        """The time at which each key was accepted, by user number and key hash, oldest first."""
        self._per_user: Counter[int] = Counter()

    def bind(self, cluster: LoopbackCluster, caller: Caller | None, key: bytes) -> None:
        """Make a new in-process client use the session that the idempotency key `key` identifies.

        Use the client for a single write, and then close the client. Raises CallRejected if the key
        is invalid, or if the user has too many keys.
        """
        if not 0 < len(key) <= MAX_KEY_BYTES:
            raise CallRejected(
                f"invalid idempotency key length: {len(key)} bytes (expected 1 to {MAX_KEY_BYTES})",
                grpc.StatusCode.INVALID_ARGUMENT,
            )
        nonce = hashlib.sha256(b"Idempotency-Key:" + key).digest()
        self.take(0 if caller is None else caller.number, nonce)
        cluster.state = _KeyedState(cluster.state.routes, cluster.state.clock, nonce)

    def take(self, user: int, nonce: bytes) -> None:
        """Count an idempotency key toward the user's limit. `nonce` is the key's hash.

        A repeated key is counted only once. Raises CallRejected if the user has too many keys.
        """
        now = monotonic()
        while self._taken and now - next(iter(self._taken.values())) > KEEP_MS / 1000:
            oldest = next(iter(self._taken))
            del self._taken[oldest]
            self._per_user[oldest[0]] -= 1
        if (user, nonce) in self._taken:
            return
        if self._per_user[user] >= MAX_KEYS:
            raise CallRejected(
                f"too many idempotency keys: a node accepts {MAX_KEYS} from each user in "
                f"{KEEP_MS // 60_000} minutes; retry later",
                grpc.StatusCode.RESOURCE_EXHAUSTED,
            )
        self._taken[user, nonce] = now
        self._per_user[user] += 1


class _KeyedState(ClusterState):
    """The state of a client whose only session is identified by an idempotency key."""

    __slots__ = ("_nonce",)

    def __init__(self, routes: Routes, clock: Callable[[], float], nonce: bytes) -> None:
        super().__init__(routes, clock)
        self._nonce = self.session.nonce = nonce

    def renew(self, session: Session) -> None:
        """Replace a session that the cluster closed before the write was applied.

        The new session uses the same idempotency key.
        """
        if self.session is session:
            self.session = Session()
            self.session.nonce = self._nonce
