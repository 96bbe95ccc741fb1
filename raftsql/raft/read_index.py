"""Linearizable reads, using ReadIndex (thesis 6.4) or the leader lease (thesis 6.4.1).

A linearizable read must see every write that was acknowledged before the read began. The leader's
commit index covers all such writes, but only if no newer leader exists. The leader therefore
records its commit index as the *read index*, and then confirms its leadership with a quorum. Any
node can serve the read after it has applied the read index.

Appends and heartbeats carry the leader's latest sequence number, and each response echoes it. A
response with number n proves that the follower still accepted this leader after n was sent. This
has two uses:

- ReadIndex: a read that arrived before n was sent is confirmed when a quorum has acknowledged n.
- Lease: voters ignore vote requests for a fixed time after each message from the leader. Once a
  quorum has acknowledged n, no other leader can be elected for that time, measured from when n was
  sent. The leader subtracts a margin for clock drift, and serves reads without a round trip.

Reads are batched. The leader confirms all waiting reads in one round. A follower sends one request
for all of its waiting reads. Rounds and requests are numbered, so a late or duplicated response can
never confirm a later read.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct

from raftsql.raft.messages import NodeId


class ReadSequences:
    """The sequence numbers that a leader has sent in its term, with their send times."""

    __slots__ = ("newest", "confirmed", "confirmed_at", "_sent")

    def __init__(self) -> None:
        self.newest = 0
        self.confirmed = 0
        self.confirmed_at: int | None = None
        """The send time of the latest sequence number that a quorum has acknowledged."""
        self._sent: deque[tuple[int, int]] = deque()

    def send(self, now: int) -> int:
        """Allocate and return the next sequence number, and record `now` as its send time.

        It is safe to send the message later than `now`. Recording an earlier time only makes the
        lease expire sooner.
        """
        self.newest += 1
        self._sent.append((self.newest, now))
        return self.newest

    def confirm(self, read_sequence: int) -> bool:
        """Record that a quorum has acknowledged `read_sequence`.

        Return False if an equal or higher sequence number was already confirmed.
        """
        if read_sequence <= self.confirmed:
            return False
        assert read_sequence <= self.newest, (
            f"sequence number {read_sequence} was acknowledged but never sent"
        )
        self.confirmed = read_sequence
        while self._sent and self._sent[0][0] <= read_sequence:
            self.confirmed_at = self._sent.popleft()[1]
        return True

    def lease_valid(self, now: int, length_ms: int) -> bool:
        """Return whether the lease rules out another leader, assuming bounded clock drift."""
        return self.confirmed_at is not None and now < self.confirmed_at + length_ms


class Reader(Struct, frozen=True, gc=False):
    """A local read on the leader, or a follower's request for a batch of reads."""

    node: NodeId
    request: int


class Round(Struct, frozen=True):
    """A batch of reads that waits for a quorum to acknowledge `read_sequence`."""

    read_sequence: int
    read_index: int
    readers: list[Reader]


class ReadRounds:
    """The leader's pending reads, which either wait for a round or belong to a round in flight."""

    __slots__ = ("waiting", "rounds")

    def __init__(self) -> None:
        self.waiting: list[Reader] = []
        self.rounds: deque[Round] = deque()

    def begin(self, *, read_sequence: int, read_index: int) -> None:
        """Move all waiting reads into a new round."""
        assert self.waiting, "cannot start a round without reads"
        self.rounds.append(Round(read_sequence, read_index, self.waiting))
        self.waiting = []

    def confirmed(self, read_sequence: int) -> list[Round]:
        done: list[Round] = []
        while self.rounds and self.rounds[0].read_sequence <= read_sequence:
            done.append(self.rounds.popleft())
        return done

    def open(self, node: NodeId) -> list[int]:
        """Return the IDs of the pending requests from `node`."""
        readers = [reader for round_ in self.rounds for reader in round_.readers]
        return [r.request for r in (*readers, *self.waiting) if r.node == node]


class ReadIndexRequests:
    """A follower's reads that wait for a read index from the leader.

    Each read either belongs to the ReadIndex request in flight or waits for the next request.

    Request numbers start at a random value and are never reset while the node runs. A response to
    an earlier request, even from before a restart, therefore cannot match the current request.
    """

    __slots__ = ("round", "in_flight", "sent_at", "waiting", "lease_enough")

    def __init__(self, first_round: int) -> None:
        self.round = first_round
        self.in_flight: list[int] = []
        self.sent_at = 0
        self.waiting: list[int] = []
        self.lease_enough = True
        """Whether all waiting reads allow the leader to respond from its lease."""

    def wait(self, request: int, *, lease: bool) -> None:
        self.waiting.append(request)
        self.lease_enough = self.lease_enough and lease

    def begin(self, now: int) -> tuple[int, bool]:
        """Start one request for all waiting reads. Return the request's number and `lease` flag.

        If a request is in flight, repeat that request instead. The request keeps its number and its
        reads, so that a response counts even if it takes longer than the retry interval.
        """
        self.sent_at = now
        if self.in_flight:
            return self.round, False
        lease = self.lease_enough
        self.round += 1
        self.in_flight, self.waiting, self.lease_enough = self.waiting, [], True
        return self.round, lease

    def complete(self, round_: int) -> list[int]:
        """Remove and return the reads of request `round_`, or no reads if that request is stale."""
        if round_ != self.round:
            return []
        done, self.in_flight = self.in_flight, []
        return done

    def take_all(self) -> list[int]:
        """Remove and return all pending reads, for example after a leader change."""
        done = self.in_flight + self.waiting
        self.in_flight, self.waiting, self.lease_enough = [], [], True
        return done
