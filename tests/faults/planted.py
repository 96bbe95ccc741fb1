"""Bugs put into the real program, each of which the suite must find: who watches must be watched.

They are planted from outside, by the entry point of a test's node, into every node of a cluster.
The product has no switch for any of them. Those of the simulators that a real cluster can show are
planted here too.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from tests.simulator.injected_bugs import MUTANTS as CORE
from tests.simulator.replicas.injected_bugs import planted as in_replica

LATE_S: Final = 0.1
LEASE_FAULTS: Final = ("slow leader clock", "paused leader")
DEFAULT_READS: Final = {"registers": "linearizable"}
_kept: Final = ExitStack()
"""What is planted stays as long as the process."""


@dataclass(frozen=True, slots=True)
class Planted:
    """A bug, and where it is looked for."""

    story: str
    put_in: Callable[[], None]
    workloads: tuple[str, ...]
    faults: tuple[str, ...]
    levels: dict[str, str] = field(default_factory=dict)


def _enter(context: Callable[[], AbstractContextManager[None]]) -> Callable[[], None]:
    return lambda: _kept.enter_context(context())


def _core(name: str) -> Callable[[], None]:
    return _enter(lambda: CORE[name].plant())


def _replica(name: str) -> Callable[[], None]:
    return _enter(lambda: in_replica(name))


def _sync_later() -> None:
    from raftsql.storage.files import File

    right = File.sync

    def late(file: Any) -> None:
        with suppress(OSError):  # It may be closed by now.
            right(file)

    def sync(self: Any) -> None:
        if "/journal" in os.readlink(f"/proc/self/fd/{self._descriptor}"):
            threading.Timer(LATE_S, late, [self]).start()
        else:
            right(self)

    File.sync = sync  # type: ignore[method-assign]


def _never_give_up() -> None:
    """No bug: a leader that nobody hears steps down too early for some bugs to be seen."""
    from raftsql.raft.leader import Leader

    right = Leader.tick

    def tick(self: Leader) -> None:
        self.reset_timeouts()
        right(self)

    Leader.tick = tick  # type: ignore[method-assign]


def _read_without_a_quorum() -> None:
    _never_give_up()
    _core("reads_without_a_quorum")()


def _acknowledge_before_the_disk() -> None:
    """A follower saves little at a time in its event loop, which sends nothing meanwhile: that
    would hide the bug more often than not."""
    from raftsql.replica import journal_writer

    journal_writer.SMALL_ENTRIES = 0
    _core("acknowledges_before_the_disk")()


def _lease_without_end() -> None:
    from raftsql.raft.leader import Leader

    _never_give_up()
    Leader.lease_valid = lambda self: True  # type: ignore[method-assign]


def _lease_ignores_pauses() -> None:
    """Use a clock that advances by at most 100 ms between two readings."""
    from raftsql.replica import loop

    right = loop._clock_ns
    last = shown = right()

    def clock_ns() -> int:
        nonlocal last, shown
        now = right()
        last, shown = now, shown + min(now - last, 100_000_000)
        return shown

    loop._clock_ns = clock_ns  # type: ignore[misc, assignment]


def _quorum_reads_use_the_lease() -> None:
    from raftsql.raft.node import Node

    right = Node.read

    def read(self: Node, request: int, now: int, *, lease: bool = False) -> int | None:
        return right(self, request, now, lease=True)

    Node.read = read  # type: ignore[method-assign]


def _clocks_of_their_own() -> None:
    from raftsql.engine.connection import UNIX_EPOCH_JULIAN_MS, ClockVFS

    def now(self: Any) -> int:
        return UNIX_EPOCH_JULIAN_MS + time.time_ns() // 1_000_000

    ClockVFS.xCurrentTimeInt64 = now  # type: ignore[method-assign]


def _randomness_of_their_own() -> None:
    from raftsql.engine.connection import PinnedEnvironment
    from raftsql.engine.seeded_random import SeededRandom

    PinnedEnvironment.draw = lambda self: SeededRandom(secrets.randbits(64))  # type: ignore[method-assign]


def _changes_lost_by_a_new_leader() -> None:
    from raftsql.engine.writer import Writer

    right, terms = Writer.commit, set[int]()

    def commit(self: Writer, last: Any) -> None:
        if self.recorder is not None and self.recorder.waiting_bytes and last.term not in terms:
            self.recorder.Begin()
            terms.add(last.term)
        right(self, last)

    Writer.commit = commit  # type: ignore[method-assign]


PLANTED: Final = {
    "answers-before-sync": Planted(
        "the journal says that entries are on the disk, and syncs them a moment later",
        _sync_later, ("sets", "counters"), ("power failure",),
    ),
    "counts-its-disk-early": Planted(
        CORE["counts_its_own_disk_early"].story,
        _core("counts_its_own_disk_early"), ("sets", "counters"), ("shifted majority",),
    ),
    "acknowledges-before-the-disk": Planted(
        CORE["acknowledges_before_the_disk"].story,
        _acknowledge_before_the_disk, ("sets", "counters"), ("shifted majority",),
    ),
    "reads-without-a-quorum": Planted(
        CORE["reads_without_a_quorum"].story,
        _read_without_a_quorum, ("registers",), LEASE_FAULTS, DEFAULT_READS,
    ),
    "reads-before-applied": Planted(
        "a read is served before what it must see is applied",
        _replica("a read is served before what it must see is applied"),
        # Slow links delay the answer that says how far to wait as much as the entries themselves.
        ("registers",), ("slow disk",),
    ),
    "majority-too-small": Planted(
        CORE["majority_is_one_too_few"].story,
        _core("majority_is_one_too_few"), ("registers", "sets"), ("isolate", "split"),
    ),
    "applies-a-retry-again": Planted(
        "a retried write is applied again",
        _replica("a retried write is applied again"), ("counters",), ("deafen", "kill"),
    ),
    "singles-pass-transactions": Planted(
        "single writes pass an open transaction",
        _replica("single writes pass an open transaction"), ("lists", "bank"), ("transfer",),
    ),
    "upgrades-blindly": Planted(
        "a transaction writes although what it read has changed",
        _replica("a transaction writes although what it read has changed"),
        ("lists", "bank"), ("transfer",),
    ),
    "forgets-what-was-read": Planted(
        "of all that a transaction has read only the last answer is compared",
        _replica("of all that a transaction has read only the last answer is compared"),
        ("lists", "bank"), ("transfer",),
    ),
    "calls-unknown-failed": Planted(
        "a write whose outcome is unknown is called failed",
        _replica("a write whose outcome is unknown is called failed"),
        ("sets", "counters"), ("deafen", "pause"),
    ),
    "lies-about-its-age": Planted(
        "a stale read's age is a lie",
        _replica("a stale read's age is a lie"), ("staleness",), ("isolate", "pause"),
    ),
    "lease-without-end": Planted(
        "a leader's lease never ends",
        _lease_without_end, ("registers",), LEASE_FAULTS, DEFAULT_READS,
    ),
    "lease-ignores-pauses": Planted(
        "the leader's lease doesn't count the time during which the process was paused",
        _lease_ignores_pauses, ("registers",), ("paused leader",), DEFAULT_READS,
    ),
    "quorum-reads-use-the-lease": Planted(
        "a quorum read is served from the leader lease",
        _quorum_reads_use_the_lease, ("registers",), ("stalled leader clock",),
        {"registers": "quorum"},
    ),
    "clocks-of-their-own": Planted(
        "each node applies with its own clock", _clocks_of_their_own, ("sets",), ("kill",),
    ),
    "randomness-of-their-own": Planted(
        "each node draws its own random numbers", _randomness_of_their_own, ("sets",), ("kill",),
    ),
    "changes-lost-by-a-new-leader": Planted(
        "the first changes after a change of leader are not recorded",
        _changes_lost_by_a_new_leader, ("watches",), ("transfer",),
    ),
}  # fmt: skip


def plant(name: str) -> None:
    """Put the bug into this process, for good."""
    PLANTED[name].put_in()
