"""A simulated network that drops, delays, duplicates and reorders messages.

A link is a directed (source, target) pair. A cut link drops its messages. A clogged link queues its
messages until the link is unclogged. A slow link transmits one message at a time, and queues the
others. All randomness comes from the simulation's rng.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from raftsql.cluster.fragments import MAX_BATCH_BYTES
from raftsql.raft.messages import Append, Envelope, NodeId
from tests.simulator.timeline import MS, Timeline

Link = tuple[NodeId, NodeId]

HEADER_BYTES = 40
"""The size of a message without its entries."""


@dataclass(slots=True)
class SlowLink:
    """A link with a limited bandwidth. Like TCP, it queues what it can't transmit yet."""

    bytes_per_second: int
    latency_us: int
    fragment_bytes: int = MAX_BATCH_BYTES
    free_at: int = 0

    def transmit(self, size: int, now: int) -> int:
        """Queue `size` bytes, and return the microseconds until they have arrived."""
        self.free_at = max(self.free_at, now) + size * 1000 * MS // self.bytes_per_second
        return self.free_at + self.latency_us - now


@dataclass(slots=True)
class NetworkConditions:
    """The fault probabilities and delays of the links that are not cut."""

    drop: float = 0.0
    duplicate: float = 0.0
    delay_us: int = 300
    """Mean of the exponentially distributed delay, in microseconds."""
    straggler: float = 0.0
    """Probability that a message is a straggler, which gets an extra delay of up to
    `straggler_us`.
    """
    straggler_us: int = 400 * MS
    ordered: bool = True
    """Whether each link delivers messages in order, like a TCP stream.

    Stragglers may still arrive out of order.
    """

    @classmethod
    def healthy(cls) -> NetworkConditions:
        """Return conditions without loss, duplication or reordering."""
        return cls()


class Network:
    """All links between nodes."""

    __slots__ = (
        "conditions", "cut", "clogged", "slow", "sent", "lost",
        "_timeline", "_rng", "_deliver", "_held", "_busy_until",
    )  # fmt: skip

    def __init__(
        self, timeline: Timeline, rng: Random, deliver: Callable[[Envelope], None]
    ) -> None:
        self.conditions = NetworkConditions()
        self.cut: set[Link] = set()
        self.clogged: set[Link] = set()
        self.slow: dict[Link, SlowLink] = {}
        self.sent = 0
        self.lost = 0
        self._timeline = timeline
        self._rng = rng
        self._deliver = deliver
        self._held: dict[Link, list[Envelope]] = {}
        self._busy_until: dict[Link, int] = {}

    def send(self, envelope: Envelope) -> bool:
        """Send a message. Return False if it was dropped."""
        link = (envelope.source, envelope.target)
        conditions, draw = self.conditions, self._rng.random
        self.sent += 1
        if link in self.cut or (conditions.drop and draw() < conditions.drop):
            self.lost += 1
            return False
        if link in self.clogged:
            self._held.setdefault(link, []).append(envelope)
            return True
        if link in self.slow:
            self._transmit(link, envelope)
            return True
        self._schedule_delivery(link, envelope)
        if conditions.duplicate and draw() < conditions.duplicate:
            self._schedule_delivery(link, envelope, straggler=True)
        return True

    def _transmit(self, link: Link, envelope: Envelope) -> None:
        """Send a message on a slow link. As in production, each fragment delivers the header."""
        slow, message = self.slow[link], envelope.message

        def queue(size: int, delivered: Envelope) -> None:
            delay = slow.transmit(HEADER_BYTES + size, self._timeline.now)
            self._timeline.after(delay, self._schedule_delivery, link, delivered)

        size = 0
        if isinstance(message, Append):
            size = sum(len(entry.payload) for entry in message.entries)
            while size > slow.fragment_bytes:
                queue(slow.fragment_bytes, replace(envelope, message=replace(message, entries=())))
                size -= slow.fragment_bytes
        queue(size, envelope)

    def reaches(self, source: NodeId, target: NodeId) -> bool:
        """Return whether the link from `source` to `target` is intact, that is, not cut."""
        return (source, target) not in self.cut

    def _schedule_delivery(
        self, link: Link, envelope: Envelope, *, straggler: bool = False
    ) -> None:
        conditions = self.conditions
        delay = 50 + int(self._rng.expovariate(1.0) * conditions.delay_us)
        if straggler or (conditions.straggler and self._rng.random() < conditions.straggler):
            delay += self._rng.randrange(conditions.straggler_us)
        elif conditions.ordered:
            due = max(self._timeline.now + delay, self._busy_until.get(link, 0))
            self._busy_until[link] = due
            delay = due - self._timeline.now
        self._timeline.after(delay, self._deliver, envelope)

    def block(self, links: Iterable[Link]) -> None:
        """Cut the links."""
        self.cut.update(links)

    def unblock(self, links: Iterable[Link]) -> None:
        """Restore the cut links."""
        self.cut.difference_update(links)

    def clog(self, links: Iterable[Link]) -> None:
        """Hold the messages on the links until `unclog` is called."""
        self.clogged.update(links)

    def unclog(self) -> None:
        """Unclog all links, and deliver the held messages."""
        self.clogged.clear()
        held, self._held = self._held, {}
        for link, envelopes in held.items():
            for envelope in envelopes:
                self._schedule_delivery(link, envelope)

    def heal(self) -> None:
        """Restore all cut, clogged and slow links."""
        self.slow.clear()
        self.cut.clear()
        self.unclog()


def one_way(sources: Iterable[NodeId], targets: Iterable[NodeId]) -> list[Link]:
    """Return the links from each source to each target."""
    targets = list(targets)
    return [(source, target) for source in sources for target in targets if source != target]


def two_way(some: Iterable[NodeId], others: Iterable[NodeId]) -> list[Link]:
    """Return the links between two groups, in both directions."""
    some, others = list(some), list(others)
    return one_way(some, others) + one_way(others, some)
