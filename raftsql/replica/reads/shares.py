"""Divides a node's limits on reads among its readers, without a message for each query.

A reader keeps what it was granted until another reader lacks something. The node then recalls that
resource from all readers, and they give back what they don't need. Users share each resource by the
rule of their quotas (`share_left`), and waiting readers take turns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from enum import IntEnum
from typing import Final, Generic, Protocol, TypeVar

from raftsql.replica.reads.protocol import Demand, Grant, Recall
from raftsql.sql.access import share_left

MAX_HELD_VIEWS: Final = 1_024

SPARE_VIEWS: Final = 8
"""The read views that a reader gets beyond its need while there are plenty."""

MIN_PERMITS: Final = 2
"""The permits that one user may always have. A query that runs again alone needs the second."""

TOO_MANY_HELD: Final = (
    "too many read transactions and partly read results are open on this node (maximum"
    f" {MAX_HELD_VIEWS}, of which one user may have half); finish or close some"
)


class Resource(IntEnum):
    PERMIT = 0
    """The right to run queries, and so to use up to `max_read_memory_bytes`."""
    VIEWS = 1
    """The read views that stay open between requests."""


class Holder(Protocol):
    @property
    def user(self) -> int: ...

    def send(self, message: Grant | Recall, /) -> None: ...


H = TypeVar("H", bound=Holder)


class SharedLimit(Generic[H]):
    """The node's account of one resource."""

    def __init__(self, resource: Resource, limit: int, *, minimum: int = 0, spare: int = 0) -> None:
        """A user may have `minimum` even beyond their share. See `SPARE_VIEWS` for `spare`."""
        self.limit = limit
        self._resource = resource
        self._minimum = minimum
        self._spare = spare
        self.granted: Counter[H] = Counter()
        self._by_user: Counter[int] = Counter()
        self._lacking: dict[H, int] = {}
        """The total need of each reader that has too little, in the order of their turns."""
        self._recalled: set[H] = set()

    def share_of(self, user: int) -> int:
        """Return the share of a user who is alone."""
        return (self.limit + 1) // 2 if user else self.limit

    def demand(self, holder: H, demand: Demand) -> None:
        if demand.returned:
            self._add(holder, -demand.returned)
            self._recalled.discard(holder)
        self._lacking[holder] = demand.needed
        self.distribute()

    def remove(self, holder: H) -> None:
        """Take back all that a reader has, because it has exited."""
        self._add(holder, -self.granted[holder])
        del self.granted[holder]
        self._lacking.pop(holder, None)
        self._recalled.discard(holder)
        self.distribute()

    def distribute(self) -> None:
        for holder, needed in list(self._lacking.items()):
            count = 0
            while self.granted[holder] < needed and self._left_for(holder.user) > 0:
                self._add(holder, 1)
                count += 1
            if count and self.granted[holder] < needed:
                self._lacking[holder] = self._lacking.pop(holder)  # Its turn is over.
            elif self.granted[holder] >= needed:
                del self._lacking[holder]
                extra = needed + self._spare - self.granted[holder]
                if extra > 0 and self._spare and self._left_for(holder.user) > 8 * self._spare:
                    self._add(holder, extra)
                    count += extra
            if count:
                holder.send(Grant(self._resource, count))
        if self._lacking:
            for holder in +self.granted:
                if holder not in self._recalled:
                    self._recalled.add(holder)
                    holder.send(Recall(self._resource))

    def _left_for(self, user: int) -> int:
        own = self._by_user[user]
        has_share = user and own >= self._minimum  # A cluster without users has no shares.
        return share_left(own if has_share else 0, self._by_user.total(), self.limit)

    def _add(self, holder: H, count: int) -> None:
        self.granted[holder] += count
        self._by_user[holder.user] += count


class Share:
    """A reader's account of one resource."""

    def __init__(self, resource: Resource, send: Callable[[Demand], None]) -> None:
        self._resource = resource
        self._send = send
        self.count = 0
        self.is_recalled = False
        self._asked = 0
        """The need that the node has last heard of."""

    def ask(self, needed: int) -> None:
        """Tell the node if the reader needs all that it has, or more."""
        if needed != self._asked and (needed >= self.count or self._asked > self.count):
            self._asked = needed
            self._send(Demand(self._resource, 0, needed))

    def give_back(self, kept: int, needed: int) -> None:
        """If the node has recalled the resource, keep only `kept`, and ask for `needed`."""
        if self.is_recalled and kept < self.count:
            self._send(Demand(self._resource, self.count - kept, needed))
            self.count, self._asked, self.is_recalled = kept, needed, False
