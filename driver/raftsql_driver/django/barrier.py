"""Runs the queries of a request on any node or a local replica, after one read barrier."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from django.http import HttpRequest, HttpResponse

from raftsql_driver import Connection, ProgrammingError


class BarrierBlock:
    """The state of one `read_barrier()` block."""

    def __init__(self) -> None:
        self.is_open = True
        """Whether the block is still running. An asyncio task inherits the block from the code that
        created the task, and can outlive the block."""
        self.used: set[Connection] = set()
        """The connections that the block has used. Each database alias and thread has its own."""
        self._passed: set[Connection] = set()
        """The connections that have already performed their barrier."""

    def prepare_read(self, connection: Connection) -> None:
        """Advance a connection's bookmark past all earlier writes, including the block's own."""
        if connection not in self._passed:
            connection.read_barrier()
            self._passed.add(connection)
        for other in self.used - {connection}:
            with suppress(ProgrammingError):  # The other connection uses another cluster.
                connection.bookmark = other.bookmark


_block: Final[ContextVar[BarrierBlock | None]] = ContextVar("barrier_block", default=None)


def current_block() -> BarrierBlock | None:
    """Return the running `read_barrier()` block, or None outside a block."""
    block = _block.get()
    return block if block is not None and block.is_open else None


@contextmanager
def read_barrier() -> Iterator[None]:
    """Run the block's queries as session reads that see every write acknowledged before it.

    With `load_balance_hosts` in a database's `OPTIONS`, the queries are spread over the nodes. With
    `replica`, they run in this process. Otherwise they go to the first available node in the URL.

    The block applies to every raftsql database, unless its `consistency` is `"stale"`. The first
    query on each database normally waits for one round trip. Queries also see the block's own
    writes. A query in an open transaction still runs on the leader.

    Returns:
        A context manager, which also works as a function decorator.
    """
    block = BarrierBlock()
    token = _block.set(block)
    try:
        yield
    finally:
        block.is_open = False
        _block.reset(token)


class ReadBarrierMiddleware:
    """Middleware that runs each request in a [`read_barrier()`][raftsql.django.read_barrier] block.

    List `"raftsql.django.ReadBarrierMiddleware"` in `MIDDLEWARE`, before any middleware that
    queries the database.

    Args:
        get_response: The next middleware or the view. Django passes this argument.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        with read_barrier():
            return self.get_response(request)
