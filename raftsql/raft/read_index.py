"""Reads that see every write acknowledged before they began (ReadIndex, thesis 6.4), and the lease.

Everything a leader sends carries the number of its newest probe, and every answer carries it back.
An answer to probe n proves that its sender followed this leader at a moment after n was *sent*. So

- a read registered before probe n was sent may be served once a quorum has answered n or later
  (Raft 8; the number is what tells an old answer from a new one);
- the leader holds a lease from the send time of the newest probe that a quorum has answered, for
  as long as voters defend a leader they heard, less the clock drift allowed for;
- a leader whose newest such probe is an election timeout old has lost its quorum.

On the leader, reads gather until the next round: one probe for all reads that wait. On a follower,
reads gather until the next request to the leader, which treats each request as one read of its own.
In both, a number ties an answer to its question, so that a late or repeated answer can never
confirm a read that came after it.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct

from raftsql.raft.messages import NodeId


class Probes:
    """The probes that a leader sent in its term, and the newest that a quorum has answered."""

    __slots__ = ("newest", "confirmed", "confirmed_at", "_sent")

    def __init__(self) -> None:
        self.newest = 0
        self.confirmed = 0
        self.confirmed_at: int | None = None
        """The send time of the newest confirmed probe."""
        self._sent: deque[tuple[int, int]] = deque()

    def send(self, now: int) -> int:
        """Return the number of a new probe. It leaves now, or later, which shortens the lease."""
        self.newest += 1
        self._sent.append((self.newest, now))
        return self.newest

    def confirm(self, probe: int) -> bool:
        """Note that a quorum has answered `probe` or later ones; return whether that is news."""
        if probe <= self.confirmed:
            return False
        assert probe <= self.newest, f"probe {probe} was answered, but was not sent"
        self.confirmed = probe
        while self._sent and self._sent[0][0] <= probe:
            self.confirmed_at = self._sent.popleft()[1]
        return True

    def lease_valid(self, now: int, length_ms: int) -> bool:
        """Return whether no other leader can exist now, if clocks drift no more than allowed."""
        return self.confirmed_at is not None and now < self.confirmed_at + length_ms


class Reader(Struct, frozen=True, gc=False):
    """A read of this leader's own clients, or a follower's request on behalf of its clients."""

    node: NodeId
    request: int


class Round(Struct, frozen=True):
    """Reads that are served at `read_index` once a quorum has answered `probe`."""

    probe: int
    read_index: int
    readers: list[Reader]


class ReadRounds:
    """The leader's reads: those that wait for a round, and the rounds under way."""

    __slots__ = ("waiting", "rounds")

    def __init__(self) -> None:
        self.waiting: list[Reader] = []
        self.rounds: deque[Round] = deque()

    def begin(self, *, probe: int, read_index: int) -> None:
        """Put all waiting reads into the round that `probe` opens."""
        assert self.waiting, "a round needs a read"
        self.rounds.append(Round(probe, read_index, self.waiting))
        self.waiting = []

    def confirmed(self, probe: int) -> list[Round]:
        done: list[Round] = []
        while self.rounds and self.rounds[0].probe <= probe:
            done.append(self.rounds.popleft())
        return done

    def open(self, node: NodeId) -> list[int]:
        """Return the requests of a node that were not answered yet."""
        readers = [reader for round_ in self.rounds for reader in round_.readers]
        return [r.request for r in (*readers, *self.waiting) if r.node == node]


class ReadIndexRequests:
    """A follower's reads: those that wait, and those of the one request to the leader under way.

    While an answer is awaited new reads gather for the next request. The count of rounds starts at
    a random number and lives as long as the node, so that no earlier answer fits a later request.
    """

    __slots__ = ("round", "asked", "asked_at", "waiting", "lease_enough")

    def __init__(self, first_round: int) -> None:
        self.round = first_round
        self.asked: list[int] = []
        self.asked_at = 0
        self.waiting: list[int] = []
        self.lease_enough = True
        """Whether the leader's lease suffices for all waiting reads."""

    def wait(self, request: int, *, lease: bool) -> None:
        self.waiting.append(request)
        self.lease_enough = self.lease_enough and lease

    def begin(self, now: int) -> tuple[int, bool]:
        """Start the next request, for all waiting reads and for those whose answer never came."""
        lease = self.lease_enough and not self.asked
        self.round += 1
        self.asked += self.waiting
        self.waiting, self.asked_at, self.lease_enough = [], now, True
        return self.round, lease

    def answered(self, round_: int) -> list[int]:
        """Return the reads that an answer to this request decides: none if it is an old one."""
        if round_ != self.round:
            return []
        done, self.asked = self.asked, []
        return done

    def take_all(self) -> list[int]:
        """Remove and return all reads: the leader that was asked can't answer them any more."""
        done = self.asked + self.waiting
        self.asked, self.waiting, self.lease_enough = [], [], True
        return done
