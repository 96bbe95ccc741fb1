"""The write lock, which decides who may execute on the leader's writer connection.

The lock has at most one holder, and one queue. There are three kinds of turns:

* A batch of autocommit writes holds the lock until it is proposed. All queued autocommit writes
  share one place in the queue, which they take when the previous batch is committed. While there
  are no such writes, others overtake that place.
* A transaction holds the lock from its first write until its COMMIT is proposed. The next batch
  then goes first, so batches and transactions alternate.
* A concurrent transaction holds the lock for one request. Such a turn is much shorter than a batch,
  so the next batch doesn't overtake the requests that are ahead of it.

`request` and `release` only change the state of the lock. The replica's loop calls `grant`, so one
writer's call never runs another writer's code.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

MAX_WAITING_TRANSACTIONS = 4_096
"""Maximum number of transactions that wait for the write lock. Further ones are rejected."""

MAX_INLINE_MS: Final = 5
"""Maximum time for which consecutive turns may block the event loop."""


class Turn(Enum):
    """The work for which a writer holds the lock."""

    BATCH = auto()
    TRANSACTION = auto()
    REQUEST = auto()


class Contender(Protocol):
    """A writer that holds the lock or waits for it."""

    @property
    def turn(self) -> Turn: ...

    @property
    def has_work(self) -> bool:
        """Whether the writer has anything to execute. If not, later writers overtake it."""

    @property
    def can_execute(self) -> bool:
        """Whether the writer can execute on top of the commands that are not applied yet.

        If not, the lock stays free until it can. No other writer overtakes it.
        """

    def lock_granted(self, inline_until_ms: int, /) -> None:
        """Start executing. After the given time, jobs must not run in the event loop."""


class WriteLock:
    """Grants the writer connection to one writer at a time."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.holder: Contender | None = None
        self._queue: deque[Contender] = deque()
        self._next_batch: Contender | None = None
        """The place of the autocommit writes in the queue, or None if they have no place."""
        self.transaction_turns = 0
        """The number of times that a transaction has received the lock."""
        self.is_closed = False
        """Whether a leadership transfer is pending, so that new transactions must not queue."""

    @property
    def waiting_transactions(self) -> int:
        """The number of transactions in the queue."""
        return len(self._queue) - (self._next_batch is not None)

    @property
    def has_batch(self) -> bool:
        """Whether the autocommit writes hold the lock or have a place in the queue."""
        holder = self.holder
        return self._next_batch is not None or (holder is not None and holder.turn is Turn.BATCH)

    @property
    def is_full(self) -> bool:
        """Whether the queue has no room for another transaction."""
        return self.waiting_transactions >= MAX_WAITING_TRANSACTIONS

    @property
    def can_grant(self) -> bool:
        """Whether `grant` has anything to do."""
        return self._next_holder() is not None

    def request(self, contender: Contender) -> None:
        """Add a writer to the end of the queue."""
        self._queue.append(contender)
        if contender.turn is Turn.BATCH:
            self._next_batch = contender

    def withdraw(self, contender: Contender) -> None:
        """Remove a waiting transaction from the queue."""
        self._queue.remove(contender)

    def release(self, holder: Contender) -> None:
        """Free the lock. The next call to `grant` passes it on."""
        assert holder is self.holder, "only the holder can release the write lock"
        self.holder = None
        if holder.turn is Turn.TRANSACTION and self._next_batch is not None:
            self._queue.remove(self._next_batch)
            self._queue.appendleft(self._next_batch)

    def grant(self) -> None:
        """Grant the lock to the queued writers in order, until one keeps it or has to wait."""
        inline_until_ms = None
        while (contender := self._next_holder()) is not None:
            self._queue.remove(contender)
            self.holder = contender
            if contender is self._next_batch:
                self._next_batch = None
            else:
                self.transaction_turns += 1
            inline_until_ms = inline_until_ms or self._now_ms() + MAX_INLINE_MS
            contender.lock_granted(inline_until_ms)

    def _next_holder(self) -> Contender | None:
        if self.holder is None:
            for contender in self._queue:
                if contender.has_work:
                    return contender if contender.can_execute else None
        return None
