"""Measure proposals per second through three in-memory Raft nodes, without disk or network.

    python -m benchmarks.core [--seconds 2]

The benchmark measures CPU time, so other processes have little effect on the results. The results
are the cost of consensus alone, excluding disk, network and SQLite. Each batch is proposed,
replicated, committed and applied on all three nodes before the next batch starts.
"""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Sequence

from raftsql.raft.config import Config
from raftsql.raft.log import Log
from raftsql.raft.membership import Member, Membership, first_membership_entry
from raftsql.raft.messages import Entry, Envelope, HardState, Position
from raftsql.raft.node import Node

PAYLOAD = b"x" * 100
BATCHES = (1, 10, 100, 1000)
COMPACT_EVERY = 20_000


class MemoryNode:
    """A node with an in-memory log and a state machine that only counts entries."""

    def __init__(self, number: int, membership: Membership, rng: random.Random) -> None:
        self.applied = 0
        self.disk = [first_membership_entry(membership)]
        self.node = Node(
            Config(node=number, cluster=1),
            state=HardState(1, 0),
            log=Log(runs=[Position(1, 1)], last_index=1, applied=0, read=self.read),
            membership=Membership(),
            now=0,
            random_below=rng.randrange,
        )

    def read(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        """Return the stored log entries from index `first` to index `last`."""
        return self.disk[first - 1 : last]

    def pump(self) -> list[Envelope]:
        """Save and apply the pending entries, and return the messages to send."""
        sent: list[Envelope] = []
        while self.node.has_ready:
            ready = self.node.ready()
            sent += ready.messages
            if ready.save is not None:
                sent += self.node.saved(ready.save.number)
            if ready.committed:
                self.applied = ready.committed[-1].index
                self.node.applied(self.applied)
        return sent


class MemoryCluster:
    """Three nodes connected in memory."""

    def __init__(self) -> None:
        rng = random.Random(7)
        membership = Membership({n: Member(f"n{n}", f"d{n}") for n in (1, 2, 3)})
        self.nodes = {n: MemoryNode(n, membership, rng) for n in (1, 2, 3)}
        self.now = 0
        while not any(m.node.leader == n for n, m in self.nodes.items()):
            self.now += 10
            for memory in self.nodes.values():
                memory.node.tick(self.now)
            self.settle()
        self.leader = next(m for n, m in self.nodes.items() if m.node.leader == n)

    def settle(self) -> None:
        """Deliver messages until none remain."""
        messages = [envelope for memory in self.nodes.values() for envelope in memory.pump()]
        while messages:
            for envelope in messages:
                self.nodes[envelope.target].node.step(envelope, self.now)
            messages = [envelope for memory in self.nodes.values() for envelope in memory.pump()]

    def propose(self, count: int) -> None:
        """Propose a batch and replicate it to every node."""
        self.leader.node.propose([PAYLOAD] * count)
        self.settle()


def measure(batch: int, seconds: float) -> tuple[float, float]:
    """Measure the Raft core's throughput with batches of `batch` entries.

    Return the proposals per second and the microseconds per batch.
    """
    cluster = MemoryCluster()
    cluster.propose(batch)
    done, compacted = 0, 0
    started = time.process_time()
    while (elapsed := time.process_time() - started) < seconds:
        cluster.propose(batch)
        done += batch
        if done - compacted > COMPACT_EVERY:
            compacted = done
            for memory in cluster.nodes.values():
                memory.node.compact(min(memory.applied, memory.node.log.stored))
    return done / elapsed, elapsed / done * batch * 1e6


def main() -> None:
    """Run the benchmark, and print one line of results for each batch size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0, help="Seconds per batch size")
    options = parser.parse_args()
    print(f"{'batch':>6} {'proposals/s':>13} {'µs a batch':>11} {'µs a proposal':>14}")
    for batch in BATCHES:
        rate, batch_us = measure(batch, options.seconds)
        print(f"{batch:>6} {rate:>13,.0f} {batch_us:>11.1f} {batch_us / batch:>14.2f}")


if __name__ == "__main__":
    main()
