"""A simulated network that keeps messages in flight until a test delivers or drops them."""

from collections.abc import Iterable
from dataclasses import dataclass

from raftsql.raft.messages import Envelope, NodeId


@dataclass(frozen=True, slots=True)
class Pattern:
    """A message filter by sender, recipient and type. An empty set matches everything."""

    sources: frozenset[NodeId] = frozenset()
    targets: frozenset[NodeId] = frozenset()
    kinds: frozenset[str] = frozenset()

    def matches(self, envelope: Envelope) -> bool:
        return (
            (not self.sources or envelope.source in self.sources)
            and (not self.targets or envelope.target in self.targets)
            and (not self.kinds or type(envelope.message).__name__ in self.kinds)
        )


class Network:
    """The messages in flight, in the order in which they were sent."""

    def __init__(self) -> None:
        self.in_flight: list[Envelope] = []
        self.held: list[Envelope] = []
        self.holding: list[Pattern] = []
        self.partitions: set[tuple[NodeId, NodeId]] = set()

    def send(self, envelopes: Iterable[Envelope]) -> None:
        """Put messages in flight, unless they are partitioned or held."""
        for envelope in envelopes:
            if (envelope.source, envelope.target) in self.partitions:
                continue
            if any(pattern.matches(envelope) for pattern in self.holding):
                self.held.append(envelope)
            else:
                self.in_flight.append(envelope)

    def take(self, pattern: Pattern, count: int | None = None) -> list[Envelope]:
        """Remove and return up to `count` matching messages, oldest first."""
        taken: list[Envelope] = []
        left: list[Envelope] = []
        for envelope in self.in_flight:
            room = count is None or len(taken) < count
            (taken if room and pattern.matches(envelope) else left).append(envelope)
        self.in_flight = left
        return taken

    def hold(self, pattern: Pattern) -> None:
        """Hold back all messages that match `pattern`, including messages that are sent later."""
        self.holding.append(pattern)
        self.held += self.take(pattern)

    def release(self, *, reverse: bool) -> None:
        """Put all held messages back in flight, and stop holding messages."""
        self.in_flight += reversed(self.held) if reverse else self.held
        self.held, self.holding = [], []

    def partition(self, source: NodeId, target: NodeId) -> None:
        """Drop all current and future messages from `source` to `target`."""
        self.partitions.add((source, target))
        self.take(Pattern(frozenset({source}), frozenset({target})))

    def heal(self) -> None:
        """Remove all partitions."""
        self.partitions.clear()
