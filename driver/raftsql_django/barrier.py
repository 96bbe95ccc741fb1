"""Runs the queries of a request on the local replica, after one round trip to the cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from django.http import HttpRequest, HttpResponse

passed_barrier: Final[ContextVar[set[Any] | None]] = ContextVar("passed_barrier", default=None)
"""The connections that have passed their barrier in the current block, or None outside a block."""


@contextmanager
def read_barrier() -> Iterator[None]:
    """Run the block's queries as local reads that see every write acknowledged before the block.

    The block applies to every database whose `OPTIONS` include `replica`, unless its `consistency`
    is `"stale"`. The first query on each database waits for one round trip. Queries also see the
    block's own writes. A query that belongs to a transaction on the cluster still runs there.

    Returns:
        A context manager, which also works as a function decorator.
    """
    token = passed_barrier.set(set())
    try:
        yield
    finally:
        passed_barrier.reset(token)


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
