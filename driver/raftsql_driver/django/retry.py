"""Retries Django transactions after a conflict or a failover.

A transaction that fails with `SerializationFailure` was rolled back, so it can safely run again
from the start. The driver can't retry automatically, because the application's code has
to run again too. This module retries either a function or a whole HTTP request.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, TypeVar

from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseServerError

from raftsql_driver.connection.blocking import retry
from raftsql_driver.conninfo import IsolationLevel
from raftsql_driver.django.base import DatabaseWrapper
from raftsql_driver.errors import SerializationFailure, TransactionLost
from raftsql_driver.transactions.remote import SERIALIZABLE
from raftsql_driver.transactions.retries import MAX_RETRIES, TransactionRetries

T = TypeVar("T")

_LOCKING: Final[IsolationLevel] = "SERIALIZABLE IMMEDIATE"
"""The isolation level for retries. At this level, a transaction acquires the write lock before its
first read, so the retry can't conflict with other clients."""


def run_transaction(
    work: Callable[[], T], *, using: str = DEFAULT_DB_ALIAS, max_retries: int = MAX_RETRIES
) -> T:
    """Call a function in a serializable transaction, and retry after a conflict or a failover.

    `work` may be called more than once, so it must not have side effects outside the database.
    Register such side effects with `transaction.on_commit()`.

    The first attempt uses the database's `isolation_level` option if that level is serializable,
    such as `"CONCURRENT"`. Retries take the write lock first, so that they can't conflict again.

    Args:
        work: The function to run. It takes no arguments.
        using: The database alias.
        max_retries: Maximum number of retries after the first attempt, 10 by default.

    Returns:
        The value that `work` returned in the attempt that was committed.

    Raises:
        django.db.OperationalError: All attempts failed, or the outcome of the commit is unknown.
            Its `__cause__` is the driver's exception, such as `raftsql.SerializationFailure` or
            `raftsql.OutcomeUnknown`.
        RuntimeError: The function was called inside an `atomic()` block.
    """
    connection: Any = connections[using]
    configured, commits = connection.transaction_level, connection.write_commits
    first_level = configured if configured in SERIALIZABLE else "SERIALIZABLE"

    def attempt(is_retry: bool) -> T:
        level = _LOCKING if is_retry else first_level
        with connection.isolated(level), transaction.atomic(using=using, durable=True):
            return work()

    def is_retryable(error: Exception) -> bool:
        if connection.write_commits != commits:  # The error came from an on_commit() hook.
            return False
        return isinstance(error, DatabaseError) and _is_rolled_back(error)

    return retry(attempt, max_retries, is_retryable)


def _is_rolled_back(error: BaseException) -> bool:
    return isinstance(error.__cause__, SerializationFailure)


class _RolledBack(HttpResponseServerError):
    """A placeholder response for a request whose transaction was rolled back.

    The status is 500, which keeps Django's session middleware from saving the session.
    """

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


_BODY: Final = ("_stream", "_read_started", "_body", "_post", "_files")
"""The names of the request attributes that hold the HTTP body. A retry reuses these attributes,
because the body can be read only once."""

_CHANGES: Final = "_raftsql_changes"
"""The name of the request attribute that stores each connection's count of changed rows at the
start of the request.
"""

_COMMITS: Final = "_raftsql_commits"
"""The name of the request attribute that stores the commit count from before the view ran."""


class RetryMiddleware:
    """Middleware that retries a request after a conflict or a failover.

    List `"raftsql.django.RetryMiddleware"` first in `MIDDLEWARE`, and enable `ATOMIC_REQUESTS` so
    that each request is one transaction. A request is retried up to 10 times. After a conflict,
    the retry takes the write lock first, so that it can't conflict again.

    To avoid applying changes twice, the middleware doesn't retry a request that has changed rows in
    a database outside the request's transaction. The middleware also doesn't retry if the view's
    transaction was committed before the error.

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
            with ExitStack() as stack:
                if not isinstance(response.error.__cause__, TransactionLost):
                    for connection in _connections_that_can_conflict():
                        stack.enter_context(connection.isolated(_LOCKING))
                response = self._respond(_fresh_copy(request, original))
        return response

    def _respond(self, request: HttpRequest) -> HttpResponse:
        request.__dict__[_CHANGES] = {alias: _changes(alias) for alias in connections.settings}
        return self.get_response(request)

    def process_view(self, request: HttpRequest, *view: Any) -> None:
        """Record the number of commits, so that `process_exception` can tell if the view
        committed."""
        request.__dict__[_COMMITS] = _write_commits()

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Replace a retryable error with a response that makes `__call__` retry the request."""
        if _write_commits() != request.__dict__[_COMMITS]:
            return None  # For example, the error came from an on_commit() hook.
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


def _raftsql_connections() -> list[DatabaseWrapper]:
    return [each for each in connections.all() if isinstance(each, DatabaseWrapper)]


def _connections_that_can_conflict() -> list[DatabaseWrapper]:
    """Return the connections that wrap each request in a serializable transaction."""
    return [
        each
        for each in _raftsql_connections()
        if each.settings_dict["ATOMIC_REQUESTS"] and each.transaction_level in SERIALIZABLE
    ]


def _write_commits() -> int:
    return sum(each.write_commits for each in _raftsql_connections())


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
