"""The quota that limits what one user can use on a node, through all APIs together.

**Requests and memory.** Everything that a node keeps for a user is charged in bytes: a connection,
a request, a transaction, a watch, and the data that has been received or not yet sent. Each item
costs at least `REQUEST_BYTES`, so the same number also limits how many items there are. A user may
use as much of `NODE_BYTES` as remains free (`share_left`). Work that doesn't fit is rejected with
an error that clients retry.

**Time.** Some work isn't limited by the event loop's scheduling: encoding results in many tasks,
and parsing HTTP/2 on grpcio's threads. A user may `spend` one second per second on such work, and
further work is delayed. Slow parsing runs in a thread, and each user has at most one job there.

**Other resources.** The same `share_left` rule applies to read workers, to write sessions and
their stored results, and to the console's logins. Each is counted where it is kept, because workers
are processes, sessions are replicated, and a login outlives its connections.

A forwarded request is charged to its user on both the follower and the leader.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from time import perf_counter
from typing import Final

import grpc

from raftsql.auth.authenticator import Caller, CallRejected
from raftsql.sql.access import share_left
from raftsql.util.threads import JobThread

NODE_BYTES: Final = 512 << 20
"""The memory that a node provides for the work of all its users."""

OVERDRAFT_BYTES: Final = 256 << 20
"""Additional memory for work that has already begun, such as the next statement of a transaction.

Without an overdraft, the writes that wait for the write lock could keep its holder from finishing.
"""

REQUEST_BYTES: Final = 8 << 10
"""The fixed charge for a request, a transaction or a watch."""

CONNECTION_BYTES: Final = 24 << 10
"""The fixed charge for a client's connection."""

HTTP_BYTES: Final = 128 << 10
"""The fixed charge for the buffers of an HTTP connection, a gRPC connection or a gRPC call.

These may use the overdraft, because they can carry a COMMIT or an administrator's command.
"""

MAX_RECEIVING: Final = 8
"""Maximum number of a user's requests that grpcio receives at a time. The size of such a request is
unknown, and so can't be charged, until it has arrived."""

PARSER_THREADS: Final = 2
"""The number of threads that parse long requests. More threads would compete with the event loop
for the GIL."""

LOOP_SHARE: Final = 0.5
"""Maximum fraction of the event loop's time for a user's work that calls `Quota.pause`."""

BURST_SECONDS: Final = 0.1
"""The time that a previously idle user may spend without a delay."""

VALUE_BYTES: Final = 64
"""The charge for each decoded parameter, row or name, in addition to its encoded size."""

QUOTA_EXCEEDED: Final = (
    "quota exceeded: this user has too many connections, requests or unread responses on this node;"
    " try again later"
)


class QuotaExceeded(CallRejected):
    default_status = grpc.StatusCode.RESOURCE_EXHAUSTED

    def __init__(self) -> None:
        super().__init__(QUOTA_EXCEEDED)


@dataclass(slots=True)
class _Node:
    """The resources that all users share."""

    used: int = 0
    threads: JobThread = field(default_factory=partial(JobThread, "admission", PARSER_THREADS))


class Quota:
    """One user's use of a node. Call the methods only from the event loop."""

    __slots__ = ("_busy_until", "_node", "_thread", "receiving", "used", "user")

    def __init__(self, user: int, node: _Node) -> None:
        self.user = user
        self._node = node
        self._thread = asyncio.Lock()
        self._busy_until = 0.0
        self.receiving = asyncio.Semaphore(MAX_RECEIVING)
        """Held while a request of unknown size is being received."""
        self.used = 0
        """The number of bytes that are charged to this user."""

    def fits(self, size: int, *, has_begun: bool = False) -> bool:
        """Return whether `size` more bytes fit. Work that `has_begun` may use the overdraft."""
        limit = NODE_BYTES + OVERDRAFT_BYTES if has_begun else NODE_BYTES
        own = self.used if self.user else 0  # The anonymous user may have everything.
        return size <= share_left(own, self._node.used, limit)

    def charge(self, size: int) -> None:
        """Charge `size` bytes, whether or not they fit. A negative size releases bytes."""
        self.used += size
        self._node.used += size

    def acquire(self, size: int, *, has_begun: bool = False) -> None:
        """Charge `size` bytes until `release` is called. Raises QuotaExceeded."""
        if not self.fits(size, has_begun=has_begun):
            raise QuotaExceeded
        self.charge(size)

    def release(self, size: int) -> None:
        self.used -= size
        self._node.used -= size

    async def in_thread[T](self, job: Callable[[], T]) -> T:
        """Run a slow job in a thread, after this user's earlier jobs, and return its result.

        A job can't be interrupted, so it keeps the user's thread even if the caller is canceled.
        """
        loop = asyncio.get_running_loop()

        def release_thread(_: object) -> None:
            with suppress(RuntimeError):  # The event loop is closed.
                loop.call_soon_threadsafe(self._thread.release)

        await self._thread.acquire()
        running = self._node.threads.submit(job)
        running.add_done_callback(release_thread)
        return await asyncio.wrap_future(running)

    def spend(self, seconds: float) -> float:
        """Charge CPU time, and return the number of seconds by which further work must wait."""
        now = perf_counter()
        self._busy_until = max(self._busy_until, now) + seconds
        return max(0.0, self._busy_until - now - BURST_SECONDS)

    async def pause(self, began: float) -> None:
        """Yield to the event loop for long enough to stay within `LOOP_SHARE`.

        `began` is the `perf_counter` value at which the caller began to work without yielding.
        """
        await asyncio.sleep(self.spend((perf_counter() - began) / LOOP_SHARE))


class Subquota(Quota):
    """One user's part of a quota that several users share by the same rule as a node's memory."""

    __slots__ = ("__weakref__", "_shared")

    def __init__(self, user: int, shared: Quota) -> None:
        super().__init__(user, shared._node)
        self._shared = shared

    def fits(self, size: int, *, has_begun: bool = False) -> bool:
        return self._shared.fits(size + (self.used if self.user else 0), has_begun=has_begun)

    def charge(self, size: int) -> None:
        self.used += size
        self._shared.charge(size)

    def release(self, size: int) -> None:
        self.charge(-size)


class Quotas(dict[int, Quota]):
    """The quotas on one node, by user ID. The ID 0 is the anonymous user."""

    def __init__(self) -> None:
        super().__init__()
        self._node = _Node()

    def __missing__(self, user: int) -> Quota:
        quota = self[user] = Quota(user, self._node)
        return quota

    @property
    def used(self) -> int:
        """The number of bytes that are charged to all users."""
        return self._node.used

    def of(self, caller: Caller | None) -> Quota:
        """Return a caller's quota. Other nodes share the quota of the anonymous user."""
        return self[0 if caller is None else caller.number]

    def close(self) -> None:
        self._node.threads.shutdown(wait=False, cancel_futures=True)
