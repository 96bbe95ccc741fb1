"""Decides whether and when a whole transaction is run again."""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from raftsql_driver.errors import TransactionLost, suspected_of_crash
from raftsql_driver.failover.retries import LostLeaders

MAX_RETRIES: Final = 10
"""Default number of retries of a transaction."""

_MAX_BACKOFF_S: Final = 1.0

type IsRetryable = Callable[[Exception], bool]

_lost_by_helper: Final[ContextVar[Sequence[LostLeaders]]] = ContextVar("lost_leaders", default=())
"""A list that holds a helper's count during an attempt. It is emptied afterward, because a task
that the attempt starts keeps a copy of the context."""


def shared_lost_leaders() -> LostLeaders:
    """Return the count of lost leaders for a transaction that the driver is about to replay.

    A retry helper repeats the same statements, so it shares its count. Otherwise a statement that
    crashes leaders would get further attempts.
    """
    return next(iter(_lost_by_helper.get()), LostLeaders())


class TransactionRetries:
    """Decides whether a whole transaction is run again after an error."""

    def __init__(self, max_retries: int, is_retryable: IsRetryable) -> None:
        self._max_retries = max_retries
        self._is_retryable = is_retryable
        self._lost_leaders = LostLeaders()
        self.failures = 0
        self.has_conflicted = False
        """Whether the next attempt should take the write lock first, so that it can't conflict.

        A lost transaction is no reason for that. Many are lost at once, and the slow readers among
        them would then block all writers in turn.
        """

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Mark a block as one attempt at the transaction."""
        token = _lost_by_helper.set(shared := [self._lost_leaders])
        try:
            yield
        finally:
            shared.clear()
            _lost_by_helper.reset(token)

    def next_delay(self, error: Exception) -> float | None:
        """Return the seconds to wait before the next attempt, or None if the error is not retried.

        If the transaction may have crashed the leader, raise an error that no caller retries. A
        framework's exception gets a note instead, because applications expect its class.
        """
        self.failures += 1
        # SQLAlchemy and Django wrap the driver's errors.
        lost = [each for each in (error, error.__cause__) if isinstance(each, TransactionLost)]
        self.has_conflicted |= not lost
        for each in lost:
            if each._lost_response is not None:
                self._lost_leaders.add(each._lost_response)
        if self._lost_leaders.max_term:
            if isinstance(error, TransactionLost):
                raise suspected_of_crash() from error
            error.add_note("not retried, because a statement may have crashed the leader")
            return None
        if self.failures > self._max_retries or not self._is_retryable(error):
            return None
        return backoff(self.failures)


def backoff(failures: int) -> float:
    """Return the seconds to wait before a retry, using exponential backoff with jitter."""
    return random.uniform(0.5, 1.0) * min(_MAX_BACKOFF_S, 0.01 * 2.0**failures)
