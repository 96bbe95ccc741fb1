"""The faults and routine operations, in the order in which they run and are published.

Disk faults are injected with strace, which can delay the system calls of any program. Network
faults need `hosts`.
"""

import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial

from benchmarks import plan
from benchmarks.availability import disks, full_load
from benchmarks.availability.application import CHANGE_ROWS, Application
from benchmarks.availability.migrations import MIGRATIONS
from benchmarks.availability.operators import LONG_SECONDS
from benchmarks.availability.site import Site
from benchmarks.results import Cell
from benchmarks.systems import raftsql
from benchmarks.systems.base import output_of, wait_for
from raftsql.server.verification import VERIFY_POLL_SECONDS

SYNCS = "fsync,fdatasync"
WRITES = f"{SYNCS},pwrite64"
INDEX_KEY_BYTES = 920
"""The length of the keys with which an index would be as large as the table."""


@dataclass(frozen=True)
class Event:
    name: str
    title: str
    run: Callable[[Site], None]
    """Causes the event inside `Site.watch`, and leaves a healthy cluster."""
    megabytes: int | None = None
    """The size to which the database grows before the event, if not its full size."""
    exception: str = ""
    """Why the promise of two seconds doesn't cover this event."""

    @property
    def scenario(self) -> str:
        return f"availability-{self.name}"

    def measure(self, site: Site, cell: Cell) -> None:
        site.cell = cell
        with site.preparing():
            site.load(self.megabytes)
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


def _lose_packets(site: Site, *, turns: float, **loss: int) -> None:
    leader = site.nodes()[0]
    with site.counting_elections(), ExitStack() as healing, site.watch():
        healing.enter_context(site.cluster.losing_packets(leader, **loss))
        site.wait(turns)


def _starve(site: Site) -> None:
    process = site.cluster.processes[site.nodes()[0]]
    with site.counting_elections(), site.watch():
        for _ in range(round(5 * site.turn_seconds / 0.5)):
            process.send_signal(signal.SIGSTOP)
            time.sleep(0.49)
            process.send_signal(signal.SIGCONT)
            time.sleep(0.01)


def _abandon_write_lock(site: Site) -> None:
    with closing(site.operator.connect()) as client, site.watch() as application:
        client.execute("BEGIN IMMEDIATE")
        client.execute(f"{CHANGE_ROWS} WHERE id = 0")
        _wait_until_served(application)


def _wait_until_served(application: Application) -> None:
    with suppress(TimeoutError):
        wait_for(partial(application.is_served_since, time.monotonic()), "the clients")


def _routine(operation: Callable[[Site], object]) -> Callable[[Site], None]:
    def run(site: Site) -> None:
        with site.counting_elections(), site.watch():
            operation(site)
            site.settle()

    return run


def _verify(site: Site) -> None:
    """Make the hourly verification begin now. `raftsql verify` would not be throttled."""
    port = site.cluster.endpoint().ports[0]
    before = site.cluster.status(port).get("last_verify")
    with site.cluster.configured(verify_interval_seconds=1):
        time.sleep(3 * VERIFY_POLL_SECONDS)

    def has_finished() -> bool:
        return site.cluster.status(port).get("last_verify") != before

    wait_for(has_finished, "the verification", LONG_SECONDS, interval=0.5)


def _update(site: Site, megabytes: int) -> str:
    return f"{CHANGE_ROWS} WHERE id < {site.records_in(megabytes)}"


def _index(site: Site, megabytes: int) -> str:
    """The key is only a part of the value, which would need an overflow page for each row."""
    key = f"substr(field0, 1, {megabytes * INDEX_KEY_BYTES // site.megabytes})"
    return f"CREATE INDEX long_write ON {plan.BIG_TABLE.name} ({key})"


def _drop_index(site: Site) -> None:
    with site.preparing():
        site.operator.execute("DROP INDEX IF EXISTS long_write")


def _after(site: Site, statement: str) -> None:
    with site.counting_elections(), site.watch():
        site.operator.execute(statement)
        site.statement_returned()
        site.settle()
    _drop_index(site)


def _migrate_on_deep_queue(site: Site) -> None:
    def migrate(site: Site) -> None:
        with closing(site.operator.connect()) as client:
            client.execute(f"PRAGMA transaction_timeout = {LONG_SECONDS * 1000:.0f}")
            for statement in "BEGIN", _update(site, 800), _index(site, 400), "COMMIT":
                client.execute(statement)

    with ExitStack() as healing:
        for disk in site.cluster.disks.values():
            disk.set_queue(disks.DEEP)
            healing.callback(disk.set_queue, disks.ORDINARY)
        _routine(migrate)(site)
    _drop_index(site)


def _signal_after_long_write(site: Site, number: signal.Signals) -> None:
    leader = site.nodes()[0]
    with site.watch() as application:
        site.operator.execute(_index(site, 800))
        site.statement_returned()
        site.cluster.processes[leader].send_signal(number)
        site.cluster.processes[leader].wait(LONG_SECONDS)
        _wait_until_served(application)
    with site.preparing():
        site.restart(leader)
    _drop_index(site)


def _rolling_restart(site: Site) -> None:
    for node in site.nodes():
        site.cluster.processes[node].terminate()
        site.restart(node)


def _at_full_load(operation: Callable[[Site, list[int]], float]) -> Callable[[Site], None]:
    """`operation` receives `Site.nodes`, and returns the longest time that one took to catch up."""

    def run(site: Site) -> None:
        nodes = site.nodes()
        with (
            site.counting_elections(),
            site.watch(random_rows=False),
            full_load.transactions(site.operator, site.records) as commits,
        ):
            site.wait(2)  # A burst can outrun the followers at first.
            steady = time.monotonic()
            site.wait(5)
            start = time.monotonic()
            catch_up = operation(site, nodes)
            site.cell.figures = {
                "catch_up": round(catch_up, 1),
                "rate_before": full_load.rate(commits, steady, start),
                "rate_during": full_load.rate(commits, start, time.monotonic()),
            }
        with site.preparing():
            output_of(*raftsql.PROGRAM, "verify", "--url", raftsql.url_of(*site.cluster.ports))

    return run


def _time_catch_up(site: Site, node: int) -> float:
    start = time.monotonic()
    site.cluster.start_node(node)
    site.cluster.wait_until_caught_up()
    return time.monotonic() - start


def _reboot_in_turn(site: Site, nodes: list[int]) -> float:
    seconds = []
    for node in reversed(nodes):
        site.cluster.processes[node].terminate()
        site.cluster.processes[node].wait(LONG_SECONDS)
        site.wait(3)
        seconds.append(_time_catch_up(site, node))
    return max(seconds)


def _replace_follower(site: Site, nodes: list[int]) -> float:
    cluster = site.cluster
    node = max(nodes[1:])  # Node 0 has no --join, so it would start another cluster.
    node_id = str(cluster.status(cluster.ports[node])["node_id"])
    cluster.crash(node)
    output_of(*raftsql.PROGRAM, "remove", node_id, "--yes", "--url", raftsql.url_of(*cluster.ports))
    cluster.erase(node)
    return _time_catch_up(site, node)


def _back_up(site: Site) -> None:
    path = site.cluster.directory / "backup.db"
    path.unlink(missing_ok=True)
    site.operator.back_up(path)


def _restore(site: Site) -> None:
    path = site.cluster.directory / "backup.db"
    url = raftsql.url_of(*site.cluster.ports)
    if not path.exists():
        with site.preparing():
            _back_up(site)
    _routine(lambda _: output_of(*raftsql.PROGRAM, "restore", path, "--yes", "--url", url))(site)


_LEADER, _FOLLOWER, _ALL = slice(1), slice(1, 2), slice(None)
_hang = partial(_delay_disks, calls=WRITES, seconds=LONG_SECONDS, turns=3)
_slow = partial(_delay_disks, calls=SYNCS, seconds=1, turns=5)

MIGRATION_EVENTS = [
    Event(f"django-{each.name}", each.title.capitalize(), each.run) for each in MIGRATIONS
]

FULL_LOAD_EVENTS = [
    Event("full-restart", "A rolling restart", _at_full_load(_reboot_in_turn)),
    Event("full-replace", "Replacing a follower", _at_full_load(_replace_follower)),
]

EVENTS = [
    # The database only grows, so the smaller sizes come first.
    Event("verify", "The hourly verification, at 300 MB", _routine(_verify),
          megabytes=300),
    Event("load", "Loading the data", _routine(Site.load), megabytes=0,
          exception="Writes that outpace the disks must wait for the checkpoint."),
    Event("kill", "The leader is killed", _kill),
    Event("freeze", "The leader is frozen", _freeze),
    Event("vanish", "The leader's host vanishes", partial(_lose_packets, turns=2)),
    Event("leader-hang", "The leader's disk hangs", partial(_hang, which=_LEADER)),
    Event("leader-200ms", "The leader's syncs take 0.2 s",
          partial(_slow, which=_LEADER, seconds=0.2)),
    Event("leader-1s", "The leader's syncs take 1 s", partial(_slow, which=_LEADER),
          exception="Until the handover, a transaction can wait for several syncs."),
    Event("follower-hang", "A follower's disk hangs", partial(_hang, which=_FOLLOWER, turns=2)),
    Event("follower-1s", "A follower's syncs take 1 s", partial(_slow, which=_FOLLOWER, turns=2)),
    Event("all-1s", "All nodes' syncs take 1 s", partial(_slow, which=_ALL),
          exception="No majority is healthy. The leader stays."),
    Event("holder", "The holder of the write lock is dead", _abandon_write_lock,
          exception="The leader waits for the idle timeout."),
    Event("starve", "The leader runs for 10 ms in every 500", _starve,
          exception="A starved leader stays while its heartbeats get through."),
    Event("loss", "The leader loses 20% of its packets",
          partial(_lose_packets, turns=5, percent=20),
          exception="TCP waits longer after each loss."),
    Event("silent", "The leader is silent, but only to clients",
          partial(_lose_packets, turns=3, only_clients=True),
          exception="Without an election, the driver waits 3 s for a silent node."),
    Event("restart", "A rolling restart", _routine(_rolling_restart)),
    Event("update", "After an `UPDATE` of 0.5 GB",
          lambda site: _after(site, _update(site, 500)),
          exception="Reads wait for the commit, longest if the write changes an index."),
    Event("index", "After `CREATE INDEX` of 0.5 GB",
          lambda site: _after(site, _index(site, 500)),
          exception="Reads wait for a commit that doesn't fit in memory. Writes are slow"
          " until the nodes have caught up."),
    Event("backup", "A backup", _routine(_back_up)),
    Event("restore", "A restore", _restore),
    Event("migration", "A migration of 0.8 GB, on disks with deep queues",
          _migrate_on_deep_queue,
          exception="A large write holds the write lock until it ends."),
    Event("stop", "The leader is stopped after `CREATE INDEX`",
          partial(_signal_after_long_write, number=signal.SIGTERM),
          exception="As after any large index. The leader serves until a follower has caught up."),
    Event("crash", "The leader is killed after `CREATE INDEX`",
          partial(_signal_after_long_write, number=signal.SIGKILL),
          exception="No node can serve until a follower has replayed the write."),
    Event("vacuum", "`VACUUM`", _routine(lambda site: site.operator.vacuum())),
    *FULL_LOAD_EVENTS,
    *MIGRATION_EVENTS,
    # This event must be the last, because it leaves another node.
    Event("join", "Adding a node", _routine(lambda site: site.operator.add_node())),
]  # fmt: skip
