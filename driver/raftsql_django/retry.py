"""Retries Django transactions after a conflict or a failover.

A transaction that fails with `SerializationFailure` was rolled back, so it can safely run again
from the start. The driver can't do this alone, because the application's code has to run again too.
This module retries either a function or a whole HTTP request.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar

from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseServerError

from raftsql_driver.connection import retry
from raftsql_driver.conninfo import IsolationLevel
from raftsql_driver.errors import SerializationFailure
from raftsql_driver.transaction import MAX_RETRIES, TransactionRetries

T = TypeVar("T")


def run_transaction(
    work: Callable[[], T], *, using: str = DEFAULT_DB_ALIAS, max_retries: int = MAX_RETRIES
) -> T:
    """Call a function in a serializable transaction, and retry after a conflict or a failover.

    `work` may be called more than once, so it must not have side effects outside the database. Use
    `transaction.on_commit()` for those.

    Args:
        work: The function to run. It takes no arguments.
        using: The database alias.
        max_retries: Maximum number of retries after the first attempt.

    Returns:
        The value that `work` returned in the attempt that was committed.

    Raises:
        django.db.OperationalError: All attempts failed, or the outcome of the commit is unknown.
            Its `__cause__` is the driver's exception, such as `raftsql.SerializationFailure` or
            `raftsql.OutcomeUnknown`.
        RuntimeError: The function was called inside an `atomic()` block.
    """
    connection: Any = connections[using]

    def attempt(is_retry: bool) -> T:
        level: IsolationLevel = "SERIALIZABLE IMMEDIATE" if is_retry else "SERIALIZABLE"
        with connection.isolated(level), transaction.atomic(using=using, durable=True):
            return work()

    return retry(
        attempt,
        max_retries,
        lambda error: isinstance(error, DatabaseError) and _is_rolled_back(error),
    )


def _is_rolled_back(error: BaseException) -> bool:
    return isinstance(error.__cause__, SerializationFailure)


class _RolledBack(HttpResponseServerError):
    """A placeholder response for a request whose transaction was rolled back.

    It has status 500, so that the session middleware doesn't save the session.
    """

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


_BODY: Final = ("_stream", "_read_started", "_body", "_post", "_files")
"""The request attributes that hold the body. A retry reuses them, because the body can be read only
once."""

_CHANGES: Final = "_raftsql_changes"
"""The request attribute that holds each database's `_changes` value from before the request."""


class RetryMiddleware:
    """Middleware that retries a request after a conflict or a failover.

    List `"raftsql.django.RetryMiddleware"` first in `MIDDLEWARE`, and enable `ATOMIC_REQUESTS` so
    that each request is one transaction. A request is retried up to 10 times. It is not retried if
    it changed rows in a database for which it isn't atomic, because those changes would be applied
    twice.

    Args:
        get_response: The next middleware or the view. Django passes this argument.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        original = dict(request.__dict__)
        response = self._respond(request)
        retries = TransactionRetries(MAX_RETRIES, lambda error: True)
        while isinstance(response, _RolledBack):
            if (delay := retries.next_delay(response.error)) is None:
                raise response.error
            time.sleep(delay)
            response = self._respond(_fresh_copy(request, original))
        return response

    def _respond(self, request: HttpRequest) -> HttpResponse:
        request.__dict__[_CHANGES] = {alias: _changes(alias) for alias in connections.settings}
        return self.get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Replace a retryable error with a response that makes `__call__` retry the request."""
        match = request.resolver_match
        exempt = getattr(match.func, "_non_atomic_requests", ()) if match else ()
        before = request.__dict__[_CHANGES]
        non_atomic = {
            alias
            for alias, settings in connections.settings.items()
            if not settings["ATOMIC_REQUESTS"] or alias in exempt
        }
        # A retry would repeat the writes to databases for which the request isn't atomic.
        is_repeatable = len(non_atomic) < len(before) and all(
            before[a] == _changes(a) for a in non_atomic
        )
        return _RolledBack(error) if is_repeatable and _is_rolled_back(error) else None


def _changes(alias: str) -> float:
    """Return the number of rows that this thread's connection to a database has changed.

    If the backend doesn't count changes, the result is NaN, which never equals an earlier result.
    """
    connection = connections[alias].connection
    return 0 if connection is None else getattr(connection, "total_changes", math.nan)


def _fresh_copy(used: HttpRequest, original: dict[str, Any]) -> HttpRequest:
    """Return a copy of the request in its original state, with the body that was already read."""
    request = object.__new__(type(used))
    request.__dict__.update(original)
    request.__dict__.update({name: used.__dict__[name] for name in _BODY if name in used.__dict__})
    if "_files" in used.__dict__:
        for _, files in used.__dict__["_files"].lists():
            for file in files:
                file.seek(0)
    return request
