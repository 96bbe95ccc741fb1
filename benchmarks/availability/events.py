"""The faults and routine operations, in the order in which they run and are published.

Disk faults are injected with strace, which can delay the system calls of any program.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial

from benchmarks import plan
from benchmarks.availability.migrations import MIGRATIONS
from benchmarks.availability.operators import LONG_SECONDS
from benchmarks.availability.site import Site
from benchmarks.results import RAFTSQL, RQLITE, Cell
from benchmarks.systems.base import wait_for

LONG_KEY = "substr(field0, 1, 700)"
"""The key of an index of 0.8 GB. A whole value would need an overflow page for each row."""
SYNCS = "fsync,fdatasync"
WRITES = f"{SYNCS},pwrite64"


@dataclass(frozen=True)
class Event:
    name: str
    title: str
    run: Callable[[Site], None]
    """Causes the event inside `Site.watch`, and leaves a healthy cluster."""
    systems: Sequence[str] = plan.FAILOVER

    @property
    def scenario(self) -> str:
        return f"availability-{self.name}"

    def measure(self, site: Site, cell: Cell) -> None:
        site.cell = cell
        if self.run is not _bulk_load:
            site.load()
        self.run(site)


def _kill(site: Site) -> None:
    leader = site.nodes()[0]
    with site.watch():
        site.cluster.processes[leader].kill()
        site.wait(2)
    site.restart(leader)


def _freeze(site: Site) -> None:
    process = site.cluster.processes[site.nodes()[0]]
    with ExitStack() as healing, site.watch():
        healing.callback(process.send_signal, signal.SIGCONT)
        process.send_signal(signal.SIGSTOP)
        site.wait(2)


def _delay_disks(site: Site, *, which: slice, calls: str, seconds: float, turns: float) -> None:
    """Delay system calls on the nodes that `which` selects from `Site.nodes`."""
    pids = [site.cluster.processes[node].pid for node in site.nodes()[which]]
    command = ["strace", "-qq", "-f", "-o/dev/null", f"-etrace={calls}"]
    command.append(f"-einject={calls}:delay_enter={round(seconds * 1000)}ms")
    with site.counting_elections(), ExitStack() as healing, site.watch():
        tracers = [healing.enter_context(subprocess.Popen([*command, f"-p{pid}"])) for pid in pids]
        for tracer in tracers:
            healing.callback(tracer.terminate)
        site.wait(turns)
        if any(tracer.poll() is not None for tracer in tracers):
            raise RuntimeError("strace could not attach to a node; it may need root")


def _routine(operation: Callable[[Site], object]) -> Callable[[Site], None]:
    def run(site: Site) -> None:
        with site.counting_elections(), site.watch():
            operation(site)

    return run


_bulk_load = _routine(Site.load)


def _stop_after_long_write(site: Site) -> None:
    """Writers wait for the write itself, so their pause counts from its end."""
    leader = site.nodes()[0]
    with site.watch() as application:
        site.operator.execute(f"CREATE INDEX long_write ON {plan.BIG_TABLE.name} ({LONG_KEY})")
        site.cell.baseline_seconds = round(time.monotonic() - site.writes_start, 1)
        site.writes_start = time.monotonic()
        site.cluster.processes[leader].terminate()
        site.cluster.processes[leader].wait(LONG_SECONDS)
        with suppress(TimeoutError):
            wait_for(partial(application.is_served_since, time.monotonic()), "a new leader")
    site.restart(leader)
    site.operator.execute("DROP INDEX long_write")


def _rolling_restart(site: Site) -> None:
    for node in site.nodes():
        site.cluster.processes[node].terminate()
        site.restart(node)


def _back_up(site: Site) -> None:
    path = site.cluster.directory / "backup.db"
    site.operator.back_up(path)
    path.unlink()


_LEADER, _FOLLOWER, _ALL = slice(1), slice(1, 2), slice(None)
_hang = partial(_delay_disks, calls=WRITES, seconds=LONG_SECONDS, turns=3)
_slow = partial(_delay_disks, calls=SYNCS, seconds=1, turns=5)

MIGRATION_EVENTS = [
    Event(f"django-{each.name}", f"Django: {each.title}", each.run, (RAFTSQL,))
    for each in MIGRATIONS
]

EVENTS = [
    Event("load", "Loading the data", _bulk_load),
    Event("kill", "The leader is killed", _kill),
    Event("freeze", "The leader is frozen", _freeze),
    Event("leader-hang", "The leader's disk hangs", partial(_hang, which=_LEADER)),
    Event("leader-200ms", "The leader's syncs take 0.2 s",
          partial(_slow, which=_LEADER, seconds=0.2)),
    Event("leader-1s", "The leader's syncs take 1 s", partial(_slow, which=_LEADER)),
    Event("follower-hang", "A follower's disk hangs", partial(_hang, which=_FOLLOWER, turns=2)),
    Event("follower-1s", "A follower's syncs take 1 s", partial(_slow, which=_FOLLOWER, turns=2)),
    Event("all-1s", "All nodes' syncs take 1 s", partial(_slow, which=_ALL)),
    Event("restart", "A rolling restart", _routine(_rolling_restart)),
    Event("backup", "A backup", _routine(_back_up)),
    Event("stop", "The leader is stopped after `CREATE INDEX`", _stop_after_long_write,
          (RAFTSQL, RQLITE)),
    Event("vacuum", "`VACUUM`, or etcd's `defrag`", _routine(lambda site: site.operator.vacuum())),
    *MIGRATION_EVENTS,
    # This event must be the last, because it leaves four nodes.
    Event("join", "Adding a node", _routine(lambda site: site.operator.add_node())),
]  # fmt: skip
