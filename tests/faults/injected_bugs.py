"""Bugs that are injected into real nodes to verify that the fault tests detect them.

The entry point in `tests.faults.node` monkey-patches the bug into every node of a cluster, so the
product needs no test switches. A driver bug is also patched into the process that runs the clients.
Simulator bugs that are visible to clients are reused here.
"""

import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from tests.faults.evidence import Evidence
from tests.simulator.injected_bugs import BUGS as CORE_BUGS
from tests.simulator.injected_bugs import patched
from tests.simulator.replicas.injected_bugs import injected as injected_in_replica

SYNC_DELAY_S: Final = 0.1
LEASE_FAULTS: Final = ("slow leader clock", "paused leader")
DEFAULT_READS: Final = {"registers": "linearizable"}
_patches: Final = ExitStack()
"""The active patches, which stay in place until the process exits."""


@dataclass(frozen=True, slots=True)
class InjectedBug:
    """A bug, with the workloads, faults and consistency levels that expose it."""

    evidence: Evidence
    """The violation that the bug must cause. No other failure counts as its detection."""
    description: str
    install: Callable[[], None]
    workloads: tuple[str, ...]
    faults: tuple[str, ...]
    levels: dict[str, str] = field(default_factory=dict)
    in_driver: bool = False


def _replace(owner: Any, name: str, value: Any) -> None:
    """Replace an attribute until the process exits. Raise KeyError if it doesn't exist."""
    _patches.enter_context(patched((owner, name, value)))


def _enter(context: Callable[[], AbstractContextManager[None]]) -> Callable[[], None]:
    return lambda: _patches.enter_context(context())


def _core(name: str) -> Callable[[], None]:
    return _enter(lambda: CORE_BUGS[name].inject())


def _replica(name: str) -> Callable[[], None]:
    return _enter(lambda: injected_in_replica(name))


def _sync_later() -> None:
    from raftsql.storage.files import File

    original = File.sync

    def delayed_sync(file: Any) -> None:
        with suppress(OSError):  # The file may have been closed in the meantime.
            original(file)

    def sync(self: Any) -> None:
        if "/journal" in os.readlink(f"/proc/self/fd/{self._descriptor}"):
            threading.Timer(SYNC_DELAY_S, delayed_sync, [self]).start()
        else:
            original(self)

    _replace(File, "sync", sync)


def _disable_check_quorum() -> None:
    """Keep an isolated leader from stepping down.

    The patch alone violates no guarantee, but it makes stale-read bugs easier to trigger.
    """
    from raftsql.raft.leader import Leader

    original = Leader.tick

    def tick(self: Leader) -> None:
        self.reset_timeouts()
        original(self)

    _replace(Leader, "tick", tick)


def _read_without_quorum() -> None:
    _disable_check_quorum()
    _core("reads_without_quorum")()


def _acknowledge_before_sync() -> None:
    """Acknowledge entries before they are synced.

    The bug also keeps the event loop from waiting for small saves. A follower sends nothing during
    that wait, which would hide the bug while its disk is fast.
    """
    from raftsql.replica import journal_writer

    _replace(journal_writer, "SMALL_ENTRIES", 0)
    _core("acknowledges_before_sync")()


def _lease_never_expires() -> None:
    from raftsql.raft.leader import Leader

    _disable_check_quorum()
    _replace(Leader, "lease_valid", lambda self: True)


def _lease_ignores_pauses() -> None:
    """Make the lease ignore process pauses, by advancing its clock at most 100 ms between two
    readings.
    """
    from raftsql.replica import loop

    original = loop._clock_ns
    last = reading = original()

    def clock_ns() -> int:
        nonlocal last, reading
        now = original()
        last, reading = now, reading + min(now - last, 100_000_000)
        return reading

    _replace(loop, "_clock_ns", clock_ns)


def _quorum_reads_use_lease() -> None:
    from raftsql.raft.node import Node

    original = Node.read

    def read(self: Node, request: int, now: int, *, lease: bool = False) -> int | None:
        return original(self, request, now, lease=True)

    _replace(Node, "read", read)


def _unreplicated_clock() -> None:
    from raftsql.engine.functions.system_clock import UNIX_EPOCH_JULIAN_MS
    from raftsql.engine.sqlite.clock_vfs import ClockVFS

    def now(self: Any) -> int:
        return UNIX_EPOCH_JULIAN_MS + time.time_ns() // 1_000_000

    _replace(ClockVFS, "xCurrentTimeInt64", now)


def _unreplicated_randomness() -> None:
    from raftsql.engine.functions.registry import FunctionHost
    from raftsql.engine.functions.seeded_random import SeededRandom

    _replace(FunctionHost, "draw", lambda self: SeededRandom(secrets.randbits(64)))


def _new_leader_loses_changes() -> None:
    from raftsql.engine.writes.writer import Writer

    original = Writer.commit
    terms = set[int]()

    def commit(self: Writer, last: Any) -> None:
        if self.recorder is not None and self.recorder.waiting_bytes and last.term not in terms:
            self.recorder.Begin()
            terms.add(last.term)
        original(self, last)

    _replace(Writer, "commit", commit)


def _local_read_skips_freshness() -> None:
    from raftsql_driver.local.replica import LocalReplica

    _replace(LocalReplica, "_is_fresh", lambda self, status, query: True)


def _local_read_skips_bookmark() -> None:
    from raftsql_driver.local.replica import LocalReader

    _replace(LocalReader, "_has_reached", lambda self, index, query: True)


def _barrier_keeps_bookmark() -> None:
    from raftsql_driver.execution.executor import Executor

    original = Executor.read_barrier

    def read_barrier(self: Executor, timeout: float | None) -> Any:
        index = self.state.seen_index
        yield from original(self, timeout)
        self.state.seen_index = index

    _replace(Executor, "read_barrier", read_barrier)


def _spread_read_skips_bookmark() -> None:
    from raftsql.replica.requests import PendingReads, Read

    original = PendingReads.enqueue

    def enqueue(self: PendingReads, read: Read) -> None:
        if read.wait_deadline_ms:
            read.bookmark_index = 0
        original(self, read)

    _replace(PendingReads, "enqueue", enqueue)


BUGS: Final = {
    "journal-skips-sync": InjectedBug(
        Evidence.LOST_WRITE,
        "the journal reports entries as durable before it syncs them",
        _sync_later,
        ("sets", "counters"),
        ("power failure",),
    ),
    "leader-counts-unsynced": InjectedBug(
        Evidence.LOST_WRITE,
        CORE_BUGS["leader_counts_unsynced_entries"].description,
        _core("leader_counts_unsynced_entries"),
        ("sets", "counters"),
        ("shifted majority",),
    ),
    "acknowledges-before-sync": InjectedBug(
        Evidence.LOST_WRITE,
        CORE_BUGS["acknowledges_before_sync"].description,
        _acknowledge_before_sync,
        ("sets", "counters"),
        ("shifted majority",),
    ),
    "reads-without-quorum": InjectedBug(
        Evidence.NOT_LINEARIZABLE,
        CORE_BUGS["reads_without_quorum"].description,
        _read_without_quorum,
        ("registers",),
        LEASE_FAULTS,
        DEFAULT_READS,
    ),
    "reads-before-applied": InjectedBug(
        Evidence.NOT_LINEARIZABLE,
        "a read is served before its read index is applied",
        _replica("a read is served before its read index is applied"),
        # Use a slow disk, because a slow link delays the read index as much as the entries.
        ("registers",),
        ("slow disk",),
    ),
    "quorum-too-small": InjectedBug(
        Evidence.NOT_LINEARIZABLE,
        CORE_BUGS["quorum_too_small"].description,
        _core("quorum_too_small"),
        ("registers", "sets"),
        ("isolate", "split"),
    ),
    "applies-retry-twice": InjectedBug(
        Evidence.REPEATED_WRITE,
        "a retried write is applied again",
        _replica("a retried write is applied again"),
        ("counters",),
        ("drop inbound", "kill"),
    ),
    "autocommit-bypasses-lock": InjectedBug(
        Evidence.ABORTED_WITHOUT_ERROR,  # The write ends the transaction, so isolation holds.
        "autocommit writes bypass an open transaction",
        _replica("autocommit writes bypass an open transaction"),
        ("lists", "bank"),
        ("transfer",),
    ),
    "skips-read-validation": InjectedBug(
        Evidence.NOT_SERIALIZABLE,
        "a transaction writes without validating its reads",
        _replica("a transaction writes on the inline path without validating its reads"),
        ("lists", "bank"),
        ("transfer",),
    ),
    "validates-last-read-only": InjectedBug(
        Evidence.NOT_SERIALIZABLE,
        "only a transaction's last read is validated",
        _replica("only a transaction's last read is validated"),
        ("lists", "bank"),
        ("transfer",),
    ),
    "commit-skips-comparison": InjectedBug(
        Evidence.NOT_SERIALIZABLE,
        "a concurrent transaction commits without comparing its results",
        _replica(
            "a concurrent transaction commits on the inline path without comparing its results"
        ),
        ("lists", "bank"),
        ("transfer",),
    ),
    "reports-unknown-as-failed": InjectedBug(
        Evidence.APPLIED_FAILED_WRITE,
        "a write with an unknown outcome is reported as failed",
        _replica("a write with an unknown outcome is reported as failed"),
        ("sets",),
        ("drop inbound", "pause"),
    ),
    "wrong-stale-age": InjectedBug(
        Evidence.TOO_STALE,
        "a stale read reports the wrong age",
        _replica("a stale read reports the wrong age"),
        ("staleness",),
        ("isolate", "pause"),
    ),
    "lease-never-expires": InjectedBug(
        Evidence.NOT_LINEARIZABLE,
        "the leader's lease never expires",
        _lease_never_expires,
        ("registers",),
        LEASE_FAULTS,
        DEFAULT_READS,
    ),
    "lease-ignores-pauses": InjectedBug(
        Evidence.NOT_LINEARIZABLE,
        "the leader's lease doesn't count the time during which the process was paused",
        _lease_ignores_pauses,
        ("registers",),
        ("paused leader",),
        DEFAULT_READS,
    ),
    "quorum-reads-use-lease": InjectedBug(
        Evidence.NOT_LINEARIZABLE,
        "a quorum read is served from the leader lease",
        _quorum_reads_use_lease,
        ("registers",),
        ("stalled leader clock",),
        {"registers": "quorum"},
    ),
    "unreplicated-clock": InjectedBug(
        Evidence.DIVERGENCE,
        "each node applies writes with its own clock",
        _unreplicated_clock,
        ("sets",),
        ("kill",),
    ),
    "unreplicated-randomness": InjectedBug(
        Evidence.DIVERGENCE,
        "each node generates its own random numbers",
        _unreplicated_randomness,
        ("sets",),
        ("kill",),
    ),
    "new-leader-loses-changes": InjectedBug(
        Evidence.LOST_CHANGE,
        "the first changes after a leader change are not recorded",
        _new_leader_loses_changes,
        ("watches",),
        ("transfer",),
    ),
    "local-read-skips-freshness": InjectedBug(
        Evidence.TOO_STALE,
        "a local read ignores max_staleness",
        _local_read_skips_freshness,
        ("local-reads",),
        (),
        in_driver=True,
    ),
    "local-read-skips-bookmark": InjectedBug(
        Evidence.OLDER_THAN_SESSION,
        "a local read ignores the connection's bookmark",
        _local_read_skips_bookmark,
        ("local-reads",),
        (),
        in_driver=True,
    ),
    "barrier-keeps-bookmark": InjectedBug(
        Evidence.OLDER_THAN_BARRIER,
        "a read barrier doesn't advance the connection's bookmark",
        _barrier_keeps_bookmark,
        ("local-reads",),
        (),
        in_driver=True,
    ),
    "spread-read-skips-bookmark": InjectedBug(
        Evidence.OLDER_THAN_SESSION,
        "a node serves a spread read without waiting for its bookmark",
        _spread_read_skips_bookmark,
        ("spread-reads",),
        ("slow disk", "isolate"),
    ),
    "spread-read-misses-barrier": InjectedBug(
        Evidence.OLDER_THAN_BARRIER,
        "a read barrier moves a connection to another node without advancing its bookmark",
        _barrier_keeps_bookmark,
        ("spread-reads",),
        ("slow disk", "isolate"),
        in_driver=True,
    ),
}


def inject(name: str) -> None:
    """Inject a bug into this process permanently."""
    BUGS[name].install()


@contextmanager
def injected_in_clients(name: str) -> Iterator[None]:
    """If `name` is a driver bug, inject it into this process until the block exits."""
    with _patches:
        if name and BUGS[name].in_driver:
            inject(name)
        yield
