"""The nemesis (fault injector), which defines how each fault is injected and healed.

Each fault belongs to a layer, such as processes, links or disks. Two faults of the same layer never
overlap, because healing either fault would partly heal both. A fault of the layer "everything"
overlaps with no other fault.
"""

import os
import random
import signal
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import raftsql
from raftsql_common.routing import DIRECTORY, MAIN
from raftsql_proto import admin_pb2
from raftsql_shell.output import CommandError
from tests.faults.knobs import Hang
from tests.faults.network import Link, bridge, halves, one_way, ring
from tests.faults.nodes import FaultyNodes
from tests.support.incidents import WRONG_CLOCK
from tests.support.nodes import call_admin
from tests.support.usage import family
from tests.support.waiting import wait_until

ADMIN_S: Final = 8.0
SETTLE_S: Final = 6.0
"""Maximum time in seconds to wait for an election before a fault is healed anyway."""
SUCCESSOR_S: Final = 1.5
"""Time in seconds for which a new leader accepts writes before the old leader can discover it."""
REPLACE_S: Final = 180.0
"""Time in seconds after which a step of a node's replacement counts as hung.

With five nodes, up to 30 processes share the machine. On two cores, a step can take a minute.
"""
LOCAL_NODE: Final = 2
"""The node whose database file clients read directly, in the local-reads workload."""
LOG_TAIL_ENTRIES: Final = 20
"""The value of `--log-tail-entries` that the fault "snapshot local" needs."""


@dataclass(slots=True)
class FaultContext:
    """The cluster that a fault acts on, and the state that the fault keeps until it is healed."""

    nodes: FaultyNodes
    rng: random.Random
    victims: list[int] = field(default_factory=list)
    note: str = ""
    """Details of the fault, for the report."""

    @property
    def all(self) -> list[int]:
        return self.nodes.members

    def choose_victim(self) -> int:
        """Choose a random node, with a bias toward the leader."""
        leader = self.nodes.leader()
        victim = leader if leader and self.rng.random() < 0.6 else self.rng.choice(self.all)
        self.victims = [victim]
        self.note = f"node {victim}{' (leader)' if victim == leader else ''}"
        return victim

    def shuffled(self) -> list[int]:
        """Return the members in random order, with a bias toward the leader being first."""
        leader = self.nodes.leader()
        nodes = list(self.all)
        self.rng.shuffle(nodes)
        if leader and self.rng.random() < 0.5:
            nodes.remove(leader)
            nodes.insert(0, leader)
        return nodes


Action = Callable[[FaultContext], None]


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of fault, with the actions that inject and heal it."""

    layer: str
    description: str
    begin: Action
    end: Action
    weight: int = 2
    on_request: bool = False
    """Whether the fault is scheduled only if the user or a workload requests it by name."""


FAULTS: dict[str, Fault] = {}


def fault(
    layer: str, description: str, end: Action, weight: int = 2, *, on_request: bool = False
) -> Callable[[Action], Action]:
    """Return a decorator that registers a fault under the name of the decorated function.

    The decorated function injects the fault, and `end` heals the fault.
    """

    def register(begin: Action) -> Action:
        name = begin.__name__.strip("_").replace("_", " ")
        FAULTS[name] = Fault(layer, description, begin, end, weight, on_request)
        return begin

    return register


# Processes.


def _restart(context: FaultContext) -> None:
    for number in context.victims:
        if not context.nodes.is_up(number):
            context.nodes.reset_knobs(number)
            context.nodes.start(number)


def _resume(context: FaultContext) -> None:
    for number in context.victims:
        context.nodes.resume(number)


@fault("processes", "one node is killed with SIGKILL", _restart, weight=5)
def kill(context: FaultContext) -> None:
    context.nodes.kill(context.choose_victim())


@fault("processes", "one node is shut down gracefully", _restart)
def terminate(context: FaultContext) -> None:
    context.nodes.stop(context.choose_victim())


@fault("processes", "one node is paused with SIGSTOP", _resume, weight=4)
def pause(context: FaultContext) -> None:
    context.nodes.pause(context.choose_victim())


@fault("processes", "all nodes are killed with SIGKILL", _restart)
def kill_all(context: FaultContext) -> None:
    context.victims = list(context.all)
    context.nodes.kill_all(context.victims)


@fault("processes", "all nodes lose power and may lose unsynced writes", _restart, 3)
def power_failure(context: FaultContext) -> None:
    context.victims = list(context.all)
    context.nodes.kill_all(context.victims)
    lost = [context.nodes.lose_unsynced(number, context.rng) for number in context.victims]
    context.note = f"writes lost: {', '.join(map(str, lost))}"


def _restart_after_election(context: FaultContext) -> None:
    """Restart the nodes that the fault killed, once the remaining nodes have elected a leader."""
    deadline = time.monotonic() + SETTLE_S
    while not context.nodes.leader() and time.monotonic() < deadline:
        time.sleep(0.05)
    _restart(context)


@fault("everything", "the majority shifts to nodes that missed writes", _restart_after_election)
def shifted_majority(context: FaultContext) -> None:
    """Inject a fault that exposes acknowledged writes that are not durable on a majority.

    First, a minority is partitioned from the leader and misses writes. Then all nodes of the
    majority are killed, and one of them loses its unsynced writes. Only that node restarts, and it
    forms a new majority with the former minority.
    """
    nodes = context.nodes
    members = context.shuffled()
    if leader := nodes.leader():
        members.remove(leader)
        members.insert(0, leader)
    majority = members[: len(members) // 2 + 1]
    victim = context.rng.choice(majority[:2])
    nodes.cut({link for link in halves(members, len(majority)) if members[0] in link})
    nodes.knobs[victim].slow_ms = 400
    time.sleep(context.rng.uniform(0.5, 1.0))
    nodes.kill_all(majority)
    lost = nodes.lose_unsynced(victim, context.rng, everything=True)
    nodes.cut(set())
    nodes.reset_knobs(victim)
    nodes.start(victim)
    context.victims = [number for number in majority if number != victim]
    context.note = f"node {victim} lost {lost} writes, and continues without {context.victims}"


# Links.


def _heal_links(context: FaultContext) -> None:
    context.nodes.cut(set())


def _cut(context: FaultContext, links: set[Link]) -> None:
    context.note = ", ".join(f"{a}-/->{b}" for a, b in sorted(links))
    context.nodes.cut(links)


@fault("links", "one node is partitioned in both directions", _heal_links, weight=5)
def isolate(context: FaultContext) -> None:
    _cut(context, halves(context.shuffled(), 1))


@fault("links", "the cluster is partitioned into two halves", _heal_links, weight=3)
def split(context: FaultContext) -> None:
    nodes = context.shuffled()
    _cut(context, halves(nodes, len(nodes) // 2))


@fault("links", "one node's outbound packets are dropped", _heal_links)
def drop_outbound(context: FaultContext) -> None:
    nodes = context.shuffled()
    _cut(context, one_way(nodes[0], nodes))


@fault("links", "one node's inbound packets are dropped", _heal_links)
def drop_inbound(context: FaultContext) -> None:
    nodes = context.shuffled()
    _cut(context, {(b, a) for a, b in one_way(nodes[0], nodes)})


@fault("links", "only one node can reach both halves", _heal_links)
def bridge_partition(context: FaultContext) -> None:
    nodes = context.shuffled()
    _cut(context, bridge(nodes, context.rng.choice(nodes)))


@fault("links", "each node can reach only its neighbors", _heal_links)
def ring_partition(context: FaultContext) -> None:
    _cut(context, ring(context.shuffled()))


def _stop_packet_loss(context: FaultContext) -> None:
    context.nodes.network.lose(0)


@fault("loss", "packets between nodes are dropped at random", _stop_packet_loss)
def packet_loss(context: FaultContext) -> None:
    percent = context.rng.choice((2, 10, 30))
    context.note = f"{percent} %"
    context.nodes.network.lose(percent)


def _stop_packet_delay(context: FaultContext) -> None:
    context.nodes.network.delay(set(), 0.0)


@fault("delay", "packets between nodes are delayed", _stop_packet_delay)
def packet_delay(context: FaultContext) -> None:
    seconds = context.rng.choice((0.005, 0.03, 0.12))
    links = {(a, b) for a in context.all for b in context.all if a != b}
    if context.rng.random() < 0.5:
        slow = context.choose_victim()
        links = {link for link in links if slow in link}
    context.note = f"{seconds * 1000:.0f} ms {context.note}"
    context.nodes.network.delay(links, seconds)


# Disks.


def _heal_nodes(context: FaultContext) -> None:
    for number in context.victims:
        context.nodes.reset_knobs(number)
    _restart(context)


@fault("disks", "one disk syncs slowly", _heal_nodes)
def slow_disk(context: FaultContext) -> None:
    number = context.choose_victim()
    slow = context.rng.choice((20, 100, 400, 1500))
    context.note += f", {slow} ms per sync"
    context.nodes.knobs[number].slow_ms = slow


@fault("disks", "one disk stops responding", _heal_nodes, weight=3)
def hung_disk(context: FaultContext) -> None:
    context.nodes.knobs[context.choose_victim()].hang = Hang.NOW


@fault("disks", "one disk is full, which stops its node", _heal_nodes)
def full_disk(context: FaultContext) -> None:
    number = context.choose_victim()
    context.nodes.expect_disk_errors(number)
    context.nodes.knobs[number].full = True


@fault("disks", "one disk fails to sync, which stops its node", _heal_nodes)
def failing_sync(context: FaultContext) -> None:
    number = context.choose_victim()
    context.nodes.expect_disk_errors(number)
    context.nodes.knobs[number].sync_fails = True


# Clocks.


@fault("clocks", "one wall clock jumps in either direction by up to an hour", _heal_nodes)
def clock_jump(context: FaultContext) -> None:
    number = context.choose_victim()
    jump = context.rng.choice((-3_600_000, -60_000, -500, 500, 60_000, 3_600_000))
    context.note += f", {jump} ms"
    # A node that can reach only the victim can't tell which of the two clocks is wrong.
    context.nodes.expect_errors(WRONG_CLOCK)
    context.nodes.knobs[number].wall_ms = jump


@fault("clocks", "one monotonic clock drifts within the lease's limit", _heal_nodes)
def clock_drift(context: FaultContext) -> None:
    number = context.choose_victim()
    ppm = context.rng.choice((-40_000, 40_000))
    context.note += f", {ppm / 10_000:+.0f} %"
    context.nodes.knobs[number].monotonic_ppm = ppm


# Leases. Each of these faults lasts until another node has been elected and has accepted writes,
# so that a read from the old leader's lease would be stale.


def _choose_leader(context: FaultContext) -> int:
    leader = context.nodes.leader() or context.rng.choice(context.all)
    context.victims = [leader]
    context.note = f"node {leader}"
    return leader


def _restore_after_election(context: FaultContext) -> None:
    deadline = time.monotonic() + SETTLE_S
    while context.nodes.leader() in (0, *context.victims) and time.monotonic() < deadline:
        time.sleep(0.05)
    time.sleep(SUCCESSOR_S)
    _resume(context)
    _heal_nodes(context)
    _heal_links(context)


def _isolate_slow_leader(context: FaultContext, ppm: int) -> None:
    """Slow down the leader's clock to make its lease last too long, and then isolate the leader."""
    leader = _choose_leader(context)
    context.nodes.knobs[leader].monotonic_ppm = ppm
    _cut(context, halves([leader, *(number for number in context.all if number != leader)], 1))


@fault("everything", "the leader is paused until it has been replaced", _restore_after_election)
def paused_leader(context: FaultContext) -> None:
    context.nodes.pause(_choose_leader(context))


@fault("everything", "the leader is isolated while its clock runs 5% slow", _restore_after_election)
def slow_leader_clock(context: FaultContext) -> None:
    _isolate_slow_leader(context, -50_000)


@fault(
    "everything", "the leader is isolated while its clock is almost stopped",
    _restore_after_election, weight=8, on_request=True,
)  # fmt: skip
def stalled_leader_clock(context: FaultContext) -> None:
    """Inject a fault that violates the lease's assumption about clock drift."""
    context.nodes.expect_errors(WRONG_CLOCK)  # The offsets are relative to the monotonic clock.
    _isolate_slow_leader(context, -980_000)


# Members.


def _nothing(context: FaultContext) -> None:
    """Do nothing, for a fault that needs no healing."""


def _admin(context: FaultContext, method: str, request: Any, database: str = MAIN) -> bool:
    leader = context.nodes.leader(database)
    if not leader:
        return False
    address = context.nodes.url_of(leader, database)
    with suppress(CommandError):
        call_admin(address, method, request, ADMIN_S)
        return True
    return False


@fault("members", "leadership is transferred", _nothing, weight=3)
def transfer(context: FaultContext) -> None:
    done = _admin(context, "Transfer", admin_pb2.TransferRequest())
    context.note = "" if done else "rejected"


@fault("maintenance", "a client runs VACUUM", _nothing, weight=3)
def vacuum(context: FaultContext) -> None:
    """Start a VACUUM in the background. A fault may make it fail, or make it skip nodes."""
    database = context.note = context.rng.choice(context.nodes.databases)
    url = context.nodes.url + database

    def run() -> None:
        with suppress(raftsql.OperationalError), closing(raftsql.connect(url)) as connection:
            connection.execute("VACUUM")

    threading.Thread(target=run, daemon=True).start()


def _remove(context: FaultContext) -> None:
    """Permanently remove a random member, if the cluster has more than three members."""
    nodes = context.nodes
    candidates = [number for number in context.all if number not in nodes.paused]
    if len(context.all) <= 3:
        return
    victim = context.rng.choice(candidates)
    if _admin(context, "RemoveMember", admin_pb2.RemoveMemberRequest(node=victim)):
        nodes.removed.add(victim)
        context.note += f", node {victim} removed"
        if nodes.is_up(victim):
            nodes.kill(victim)
    else:
        # The removal may still have been applied: a leader that removes itself can't always
        # respond.
        nodes.detect_removed()


@fault("members", "a node joins, and one is removed", _remove)
def membership_churn(context: FaultContext) -> None:
    if len(context.all) > 3 or len(context.nodes.processes) >= MAX_NODE_ID:
        return
    number = len(context.nodes.processes) + 1
    context.nodes.start(number)
    context.note = f"node {number} joins"


MAX_NODE_ID: Final = 8
"""Maximum node ID in a run. IDs are never reused, so every new node adds a data directory."""


@fault(
    "everything", "a new node becomes a voter, and an old one is removed", _nothing, on_request=True
)
def replace_node(context: FaultContext) -> None:
    """Replace a node of a healed cluster. Unlike in `membership_churn`, every step must succeed."""
    nodes = context.nodes
    new = len(context.nodes.processes) + 1
    old = context.choose_victim()
    nodes.start(new)
    for name in nodes.databases[1:]:
        wait_until(
            lambda n=name: new in _child(nodes, new, n).get("voters", ()),
            f"a new voter in {name}",
            REPLACE_S,
        )
    wait_until(lambda: nodes.remove(old), f"the removal of node {old}", REPLACE_S)
    nodes.removed.add(old)
    nodes.kill(old)
    context.note += f" replaced by node {new}"


# Databases other than `main`. Nodes heal these faults themselves, so any overlap is allowed.

CHILD_FAULTS: Final = ("kill child", "lose directory")
SKIPPED: Final = "skipped"
"""The note of a fault that could not be injected, and is left out of the report."""


def _child(nodes: FaultyNodes, number: int, database: str) -> dict[str, Any]:
    """Return a node's summary of a database, or an empty dict if the node doesn't respond."""
    status = {} if number in nodes.paused or not nodes.is_up(number) else nodes.status(number)
    return next((item for item in status.get("databases", ()) if item["name"] == database), {})


def _kill_read_workers(pid: int) -> None:
    """Kill the process group of a database's fork server, which includes all of its workers."""
    for descendant in set(family([pid])) - {pid}:
        with suppress(ProcessLookupError):
            os.killpg(descendant, signal.SIGKILL)


@fault("databases", "one database's process is killed on one node", _nothing, on_request=True)
def kill_child(context: FaultContext) -> None:
    database, number = (
        context.rng.choice(context.nodes.databases[1:]),
        context.rng.choice(context.all),
    )
    context.note = SKIPPED
    if pid := _child(context.nodes, number, database).get("pid"):
        context.nodes.node(number).expect_database_exit(database)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
            context.note = f"{database} on node {number}"


@fault("databases", "one node loses one database's directory", _nothing, 3, on_request=True)
def lose_directory(context: FaultContext) -> None:
    """Take a directory away, but only if every node is a healthy voter of the database."""
    nodes = context.nodes
    members = context.all
    database, number = context.rng.choice(nodes.databases[1:]), context.rng.choice(members)
    children = {member: _child(nodes, member, database) for member in members}
    context.note = SKIPPED
    if len(members) < 3 or any(
        c.get("voters") != members or c["problem"] for c in children.values()
    ):
        return
    child = children[number]
    nodes.node(number).expect_database_exit(database)
    with suppress(ProcessLookupError):
        os.kill(child["pid"], signal.SIGSTOP)  # A killed process would be restarted too early.
        _kill_read_workers(child["pid"])  # One that is starting would log the missing directory.
        (nodes.data(number) / DIRECTORY / child["id"]).rename(
            nodes.directory / f"lost{child['pid']}"
        )
        context.note = f"{database} on node {number}"
        os.kill(child["pid"], signal.SIGKILL)


# The local node. Healing waits until the node has caught up, so that the next fault interrupts
# local reads again.


def _choose_local(context: FaultContext) -> int:
    """Choose the local node as the victim, and sometimes make it the leader first."""
    if context.rng.random() < 0.3:
        _admin(context, "Transfer", admin_pb2.TransferRequest(node=LOCAL_NODE))
    context.victims = [LOCAL_NODE]
    is_leader = context.nodes.leader() == LOCAL_NODE
    context.note = f"node {LOCAL_NODE}{' (leader)' if is_leader else ''}"
    return LOCAL_NODE


def _applied_index(context: FaultContext, number: int, database: str) -> int:
    return int(context.nodes.status(number, database).get("applied_index", 0))


def _highest_applied_index(context: FaultContext, database: str) -> int:
    return max(_applied_index(context, number, database) for number in context.all)


def _wait_for_index(context: FaultContext, number: int, database: str, index: int) -> None:
    wait_until(
        lambda: _applied_index(context, number, database) >= index,
        f"node {number} to apply entry {index} of {database}",
    )


def _heal_local(context: FaultContext) -> None:
    _resume(context)
    _restart(context)
    _heal_links(context)
    for database in context.nodes.databases:
        _wait_for_index(context, LOCAL_NODE, database, _highest_applied_index(context, database))


def _compact(context: FaultContext, number: int, database: str) -> None:
    """Compact a node's log. The node rejects the call while a restore replaces its database."""
    address = context.nodes.url_of(number, database)

    def compacts() -> bool:
        try:
            call_admin(address, "Compact", admin_pb2.CompactRequest(), ADMIN_S)
        except CommandError:
            return False
        return True

    wait_until(compacts, f"node {number} to compact the log of {database}")


def _heal_local_after_compaction(context: FaultContext) -> None:
    """Discard the log entries that the local node needs, and then heal the partition."""
    for database in context.nodes.databases:
        index = _highest_applied_index(context, database) + 2 * LOG_TAIL_ENTRIES
        for number in set(context.all) - {LOCAL_NODE}:
            _wait_for_index(context, number, database, index + 1)
            _compact(context, number, database)
    _heal_local(context)


@fault("everything", "the local node is killed with SIGKILL", _heal_local, on_request=True)
def kill_local(context: FaultContext) -> None:
    context.nodes.kill(_choose_local(context))


@fault("everything", "the local node is paused with SIGSTOP", _heal_local, on_request=True)
def pause_local(context: FaultContext) -> None:
    context.nodes.pause(_choose_local(context))


@fault("everything", "the local node is partitioned", _heal_local, on_request=True)
def isolate_local(context: FaultContext) -> None:
    local = _choose_local(context)
    context.nodes.cut(halves([local, *(number for number in context.all if number != local)], 1))


@fault(
    "everything", "the local node is partitioned until it needs a snapshot",
    _heal_local_after_compaction, on_request=True,
)  # fmt: skip
def snapshot_local(context: FaultContext) -> None:
    # A leader keeps the entries after a follower's previous snapshot until the leader compacts its
    # log while that follower is up to date.
    for number in context.all:
        for database in context.nodes.databases:
            _compact(context, number, database)
    isolate_local(context)
    # The leader keeps sending entries, and TCP may deliver them after the partition. A new leader
    # sends no entries to a follower that has not responded.
    for database in context.nodes.databases:
        _change_remote_leader(context, database)


def _change_remote_leader(context: FaultContext, database: str) -> None:
    leader = context.nodes.leader(database)
    if leader not in (0, LOCAL_NODE):
        successor = min(set(context.all) - {leader, LOCAL_NODE})
        request = admin_pb2.TransferRequest(node=successor)
        wait_until(
            lambda: (
                context.nodes.leader(database) == successor
                or _admin(context, "Transfer", request, database)
            ),
            "a new leader",
        )
