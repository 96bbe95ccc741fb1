"""Retries Django transactions after a conflict or a failover.

A transaction that fails with `SerializationFailure` was rolled back, so it can safely run again
from the start. The driver can't retry automatically, because the application's code has
to run again too. This module retries a function, a whole HTTP request, or the saving of a
session.
"""

import logging
import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseServerError

from raftsql_driver.connection.blocking import retry
from raftsql_driver.conninfo import IsolationLevel
from raftsql_driver.django.base import DatabaseWrapper
from raftsql_driver.django.request_state import RequestState
from raftsql_driver.errors import SerializationFailure, TransactionLost
from raftsql_driver.transactions.retries import MAX_RETRIES, TransactionRetries
from raftsql_driver.transactions.transaction_client import SERIALIZABLE

logger: Final = logging.getLogger("raftsql.django")

_LOCKING: Final[IsolationLevel] = "SERIALIZABLE IMMEDIATE"
"""The isolation level for retries. At this level, a transaction acquires the write lock before its
first read, so the retry can't conflict with other clients."""


def run_transaction[T](
    work: Callable[[], T], *, using: str = DEFAULT_DB_ALIAS, max_retries: int = MAX_RETRIES
) -> T:
    """Call a function in a serializable transaction, and retry after a conflict or a failover.

    `work` may be called more than once, so it must not have side effects outside the database.
    Register such side effects with `transaction.on_commit()`.

    The first attempt uses the database's `isolation_level` option if that level is serializable,
    such as `"CONCURRENT"`. After a conflict, a retry takes the write lock first.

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
    configured, commits = connection.transaction_level, connection.committed_writes
    first_level = configured if configured in SERIALIZABLE else "SERIALIZABLE"

    def attempt(has_conflicted: bool) -> T:
        level = _LOCKING if has_conflicted else first_level
        with connection.isolated(level), transaction.atomic(using=using, durable=True):
            return work()

    def is_retryable(error: Exception) -> bool:
        if connection.committed_writes != commits:  # The error came from an on_commit() hook.
            return False
        return isinstance(error, DatabaseError) and isinstance(
            error.__cause__, SerializationFailure
        )

    return retry(attempt, max_retries, is_retryable)


def _rollback_behind(error: BaseException | None) -> DatabaseError | None:
    """Return the conflict or failover that led to an exception, or None.

    Some code replaces such an error. For example, Django's session store raises `UpdateError`.
    """
    while error is not None:
        if isinstance(error, DatabaseError) and isinstance(error.__cause__, SerializationFailure):
            return error
        error = error.__context__
    return None


class _RolledBack(HttpResponseServerError):
    """A placeholder response for a request whose transaction was rolled back.

    The status is 500, which keeps Django's session middleware from saving the session.
    """

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


_CHANGES: Final = "_raftsql_changes"
"""The name of the request attribute that stores each database's `_changes` at the start of the
request."""

_COMMITS: Final = "_raftsql_commits"
"""The name of the request attribute that stores `_committed_writes` from before the view ran."""


class RetryMiddleware:
    """Middleware that retries a request after a conflict or a failover.

    List `"raftsql.django.RetryMiddleware"` first in `MIDDLEWARE`, and enable `ATOMIC_REQUESTS` so
    that each request is one transaction. A request is retried up to 10 times. After a conflict,
    the retry takes the write lock first, so that it can't conflict again. Each retry is logged as
    a warning of the `raftsql.django` logger.

    Each attempt reads the same body, which the middleware records in memory or in a temporary file.
    If the body can't be presented again, the request fails instead.

    To avoid applying changes twice, the middleware doesn't retry a request whose view has committed
    a write, or that has changed rows in a database without `ATOMIC_REQUESTS`. Django saves the
    session after the view has committed. If that save fails, only the save is retried.

    Args:
        get_response: The next middleware or the view. Django passes this argument.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        state = RequestState(request)
        retries = TransactionRetries(MAX_RETRIES, lambda error: True)
        lost = {each: each.lost_transactions for each in _raftsql_connections()}
        response = self._respond(request, retries)
        while isinstance(response, _RolledBack):
            if reason := state.obstacle():
                logger.warning("Cannot retry %s %r: %s", request.method, request.path, reason)
                raise response.error
            if not _wait_for_retry(retries, response.error, "request", request):
                raise response.error
            state.restore()
            with ExitStack() as stack:
                if not isinstance(response.error.__cause__, TransactionLost):
                    # Lock only where it is needed, because two aliases may share one write lock.
                    for connection, before in lost.items():
                        if connection.lost_transactions != before:
                            stack.enter_context(connection.isolated(_LOCKING))
                response = self._respond(request, retries)
        return response

    def _respond(self, request: HttpRequest, retries: TransactionRetries) -> HttpResponse:
        request.__dict__[_CHANGES] = {alias: _changes(alias) for alias in connections.settings}
        with retries.attempt():
            return self.get_response(request)

    def process_view(self, request: HttpRequest, *view: Any) -> None:
        """Record the number of commits before the view, and make the session's save retry.

        Wrapping the method, instead of providing a session engine, covers every engine that uses
        the database.
        """
        request.__dict__[_COMMITS] = _committed_writes()
        session: Any = getattr(request, "session", None)
        if hasattr(session, "save"):
            session.save = partial(_save_session, request, session.save)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Replace a retryable error with a response that makes `__call__` retry the request."""
        rollback = _rollback_behind(error)
        if rollback is None or _committed_writes() != request.__dict__[_COMMITS]:
            return None  # For example, the error came from an on_commit() hook.
        match = request.resolver_match
        exempt = set(getattr(match.func, "_non_atomic_requests", ()) if match else ())
        atomic = [
            alias
            for alias, settings in connections.settings.items()
            if settings["ATOMIC_REQUESTS"] and alias not in exempt
        ]
        if exempt and not atomic:
            return None
        # Django commits in this order. Only raftsql counts its commits, so assume that the other
        # databases before it have committed.
        ours = [each.alias for each in _raftsql_connections()]
        last = max((index for index, alias in enumerate(atomic) if alias in ours), default=0)
        undone = {alias for index, alias in enumerate(atomic) if alias in ours or index >= last}
        # A retry would repeat the writes that were not undone.
        before = request.__dict__[_CHANGES]
        if any(before[alias] != _changes(alias) for alias in before.keys() - undone):
            return None
        return _RolledBack(rollback)


def _save_session[T](request: HttpRequest, save: Callable[..., T], *args: Any, **kwargs: Any) -> T:
    """Call a session's `save` method, and retry if its own transaction is rolled back."""
    retries = TransactionRetries(MAX_RETRIES, lambda error: True)
    while True:
        try:
            with retries.attempt():
                return save(*args, **kwargs)
        except Exception as error:
            rollback = _rollback_behind(error)
            # An enclosing transaction has been rolled back too, so the whole view must run again.
            if rollback is None or any(each.in_atomic_block for each in _raftsql_connections()):
                raise
            if not _wait_for_retry(retries, rollback, "session save of", request):
                raise


def _wait_for_retry(
    retries: TransactionRetries, error: Exception, what: str, request: HttpRequest
) -> bool:
    """Log a retry and wait until it is due. Return False if there is no further retry."""
    if (delay := retries.next_delay(error)) is None:
        return False
    logger.warning(
        "Retrying %s %s %r after a %s (retry %d of %d): %s",
        what,
        request.method,
        request.path,
        "failover" if isinstance(error.__cause__, TransactionLost) else "conflict",
        retries.failures,
        MAX_RETRIES,
        str(error).partition("\n")[0],
    )
    time.sleep(delay)
    return True


def _raftsql_connections() -> list[DatabaseWrapper]:
    return [each for each in connections.all() if isinstance(each, DatabaseWrapper)]


def _committed_writes() -> int:
    return sum(each.committed_writes for each in _raftsql_connections())


def _changes(alias: str) -> float:
    """Return a number that grows whenever this thread changes a database.

    If the backend doesn't count changes, the result is NaN, which never equals an earlier result.
    """
    database = connections[alias]
    if isinstance(database, DatabaseWrapper):
        return database.committed_writes
    connection = database.connection
    return 0 if connection is None else getattr(connection, "total_changes", math.nan)
