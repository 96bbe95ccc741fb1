"""The limits of SQL over gRPC, over HTTP and in the console.

The constants limit a single request. The user's `Quota` limits the number of requests, sessions and
results, each of which holds a `MemoryCharge`.
"""

from typing import Final

from raftsql.limits.quota import REQUEST_BYTES, Quota, QuotaExceeded
from raftsql.session.sql.errors import Category, SqlSessionError

MAX_REQUEST_BYTES: Final = 8 << 20
"""Maximum size of a request. Each API checks the size before it decodes the request."""

MAX_STATEMENTS: Final = 20_000
"""Maximum number of statements in one request."""

MAX_RESULT_BYTES: Final = 16 << 20
"""Maximum size of a read's encoded rows, unless the rows are streamed."""

CHUNK_CELLS: Final = 2_048
"""Maximum number of values that are encoded without yielding to the event loop."""

PAGE_BYTES: Final = 4 << 20
"""The charge for a partly read result, which keeps one decoded page of rows in memory."""

MAX_STORED_STATEMENTS: Final = 1_000
"""Maximum number of statements that one session may store. The quota limits their size."""

IDLE_SECONDS: Final = 60.0
"""The idle timeout of a kept session. The leader rolls a transaction back sooner if the transaction
holds the write lock and other writers are waiting."""

STATELESS_IDLE_SECONDS: Final = 10.0
"""The idle timeout of a kept session that has no transaction, stored SQL or settings."""


def check_statement_count(count: int) -> None:
    if count > MAX_STATEMENTS:
        raise SqlSessionError(
            f"too many statements (maximum {MAX_STATEMENTS}); send several requests"
        )


class MemoryCharge:
    """Memory that is charged to a user's quota until `release` is called."""

    __slots__ = ("_quota", "_size")

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._size = 0

    def add(self, size: int) -> None:
        """Charge `size` more bytes. Raises SqlSessionError if they don't fit.

        A small reservation may use the quota's overdraft, so that a user can always send COMMIT.
        """
        if not self._quota.fits(size, has_begun=self._size + size <= REQUEST_BYTES):
            raise SqlSessionError(str(QuotaExceeded()), Category.OVER_QUOTA)
        self.force(size)

    def force(self, size: int) -> None:
        """Charge `size` more bytes, whether or not they fit. A negative size releases bytes."""
        self._size += size
        self._quota.charge(size)

    def release(self) -> None:
        self.force(-self._size)
