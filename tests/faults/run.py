"""One test run: start a cluster, run the workloads and the nemesis, and check the histories."""

import asyncio
import logging
import random
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import CoroutineType
from typing import Any, Final

import raftsql
from raftsql_common.routing import MAIN
from raftsql_driver.transactions import transaction_client
from raftsql_proto import admin_pb2
from raftsql_shell.output import CommandError
from tests.faults.checkers import logs
from tests.faults.history import CoverageGap, Violation
from tests.faults.injected_bugs import injected_in_clients
from tests.faults.lifecycle import Event
from tests.faults.nemesis import FAULTS, LOCAL_NODE, MAX_NODE_ID, SKIPPED, Fault, FaultContext
from tests.faults.network import Network
from tests.faults.node import INLINE
from tests.faults.nodes import FaultyNodes
from tests.faults.schedule import COOL_DOWN_S, ScheduledFault, add_child_faults, plan, plan_in_turn
from tests.faults.workloads import WORKLOADS
from tests.faults.workloads.catalog import Catalog
from tests.faults.workloads.workload import Endpoints, Workload
from tests.support.nodes import call_admin
from tests.support.waiting import wait_until

END_S: Final = 90.0
"""Time limit in seconds for clients to finish after the faults are healed.

The limit exceeds the longest operation timeout.
"""
COVERAGE_S: Final = 20.0
"""Maximum time in seconds after the last fault for the workloads to close their coverage gaps."""
CATALOG_COVERAGE_S: Final = 180.0
"""The same limit for the catalog workload, whose operations start processes on every node."""
PAUSE_PER_DATABASE_S: Final = 0.04
"""The clients' extra pause for each additional database, which keeps the total load similar."""
VERIFY_S: Final = 30.0
VERIFY_TRIES: Final = 3
"""Maximum attempts per node to compare the replicas.

A comparison is repeated if any node was missing from it.
"""
FATAL_ERRORS: Final = (AssertionError, TimeoutError, subprocess.TimeoutExpired, raftsql.Error)
"""Errors that abort a run.

They are raised, for example, when a node exits, fails to stop or never converges.
"""


@dataclass(slots=True)
class FaultRecord:
    """A fault that was injected, with its actual start and end times."""

    fault: str
    start: float
    end: float
    note: str


@dataclass(slots=True)
class Outcome:
    """The histories, faults and violations of a run."""

    seed: int
    network: str
    seconds: float
    plan: list[ScheduledFault]
    nodes: int = 3
    events: list[Event] = field(default_factory=list)
    """The lifecycle events of the nodes."""
    injected: list[FaultRecord] = field(default_factory=list)
    workloads: list[Workload] = field(default_factory=list)
    violations: list[Violation] = field(default_factory=list)
    logs: dict[int, str] = field(default_factory=dict)
    """The log of each node."""
    executed: int = 0
    """The number of writes and transactions that the leaders have executed."""
    inline: int = 0
    """The number of those that took only the inline path."""
    replayed: int = 0
    """The number of transactions that the driver has replayed after a leader change."""
    not_replayed: int = 0

    @property
    def operations(self) -> int:
        return sum(workload.operations for workload in self.workloads)

    def writes(self) -> list[float]:
        """Return the sorted completion times of all acknowledged writes to `main`."""
        own = (workload for workload in self.workloads if workload.database == MAIN)
        return sorted(at for workload in own for at in workload.writes())


class Run:
    """A test run whose workloads and fault schedule are derived from a seed."""

    def __init__(
        self,
        seed: int,
        seconds: float,
        *,
        network: Network,
        workloads: Sequence[str] = (),
        faults: Sequence[str] = (),
        levels: dict[str, str] | None = None,
        nodes: int = 3,
        databases: int = 1,
        bug: str = "",
        flags: tuple[str, ...] = (),
    ) -> None:
        self.network = network
        self._count = nodes
        self._bug = bug
        levels = levels or {}
        self._databases = [MAIN, *(f"db{number}" for number in range(2, databases + 1))]
        names = workloads or [name for name, cls in WORKLOADS.items() if not cls.runs_alone]
        selected: list[Workload] = [Catalog(seed, "quorum")] if databases > 1 else []
        for database in self._databases:
            for name in names:
                workload = WORKLOADS[name](seed, levels.get(name) or default_level(name, seed))
                workload.database = database
                workload.extra_pause_s = (databases - 1) * PAUSE_PER_DATABASE_S
                selected.append(workload)
        self._flags = (*flags, *(flag for name in names for flag in WORKLOADS[name].node_flags))
        self._required = [fault for name in names for fault in WORKLOADS[name].required_faults]
        if self._required:
            schedule = plan_in_turn(seed, seconds, [*self._required, *faults])
        else:
            schedule = plan(seed, seconds, faults)
        self._has_database_faults = databases > 1 and not (faults or self._required)
        if self._has_database_faults:
            schedule = add_child_faults(seed, seconds, schedule)
        self.outcome = Outcome(seed, network.name, seconds, schedule, nodes, workloads=selected)
        self._started_at = 0.0
        self._finished = False

    def run(self) -> Outcome:
        """Run the test, and return its outcome."""
        nodes = FaultyNodes(self.network, self._count, bug=self._bug, flags=self._flags)
        with nodes, injected_in_clients(self._bug), _counting_replays(self.outcome):
            for database in self._databases[1:]:
                nodes.create_database(database)
            asyncio.run(self._run(nodes))
            self.outcome.events = nodes.events(self._started_at)
            paths = nodes.write_paths()
            self.outcome.executed = len(paths)
            self.outcome.inline = paths.count(INLINE)
            self.outcome.violations += self._coverage_gaps(nodes, self.outcome.workloads)
            nodes.kill_all(list(nodes.processes))
            for monitor in nodes.monitors:
                self.outcome.violations += map(Violation, monitor.take_incidents())
        return self.outcome

    def _coverage_gaps(self, nodes: FaultyNodes, workloads: list[Workload]) -> list[Violation]:
        gaps: list[Violation] = [
            CoverageGap(f"the fault {f!r} was not injected") for f in self._missing_faults()
        ]
        for workload in workloads:
            events = nodes.events(self._started_at, workload.database)
            gaps += _in_database(workload.database, workload.coverage_gaps(events))
        return gaps

    def _missing_faults(self) -> list[str]:
        """Return the required faults that have not been injected yet."""
        injected = {record.fault for record in self.outcome.injected}
        return [fault for fault in self._required if fault not in injected]

    async def _run(self, nodes: FaultyNodes) -> None:
        outcome = self.outcome
        local = nodes.data(LOCAL_NODE)
        endpoints = {name: Endpoints(nodes.addresses, local, name) for name in self._databases}
        connections = {name: await endpoints[name].connect(0) for name in self._databases}
        for workload in outcome.workloads:
            await workload.prepare(connections[workload.database])
        # A new connection has no bookmark, so its first weak read could miss the tables.
        await asyncio.to_thread(nodes.wait_until_caught_up)
        self._started_at = time.monotonic()
        for workload in outcome.workloads:
            workload.history.started_at = self._started_at
        clients = [
            asyncio.create_task(
                workload.work(client, endpoints[workload.database]),
                name=f"{workload.label} {client}",
            )
            for workload in outcome.workloads
            for client in range(workload.clients)
        ]
        try:
            await self._run_nemesis(nodes, clients)
            for workload in outcome.workloads:
                workload.stopped = True
            async with asyncio.timeout(END_S):
                await asyncio.gather(*clients)
            await asyncio.to_thread(nodes.wait_until_caught_up)
            for workload in outcome.workloads:
                await workload.finish(connections[workload.database])
        except FATAL_ERRORS as error:
            message = str(error) or type(error).__name__
            message += "".join(
                f"\n  {client.get_name()}: {_await_stack(client)}" for client in clients
            )
            outcome.violations.append(Violation(f"the run was aborted: {message}"))
        finally:
            self._finished = True
            for client in clients:
                client.cancel()
            await asyncio.gather(*clients, return_exceptions=True)
        for workload in outcome.workloads:
            found = await asyncio.to_thread(workload.violations) + workload.unexpected_errors
            outcome.violations += _in_database(workload.database, found)
        # A node that has diverged or exited would delay each comparison until it times out.
        can_compare = all(map(nodes.is_up, nodes.members)) and not logs.violations(_logs_of(nodes))
        for database, connection in connections.items():
            if can_compare:
                found = await asyncio.to_thread(check_replicas_equal, nodes, database)
                outcome.violations += _in_database(database, found)
            await connection.close()
        outcome.logs = _logs_of(nodes)
        outcome.violations += logs.violations(outcome.logs)

    async def _run_nemesis(self, nodes: FaultyNodes, clients: list[asyncio.Task[None]]) -> None:
        """Run the nemesis, and reraise the exception of any client that failed."""
        nemesis = asyncio.create_task(asyncio.to_thread(self._follow_schedule, nodes, clients))
        await nemesis
        for client in clients:
            if client.done():
                client.result()

    def _follow_schedule(self, nodes: FaultyNodes, clients: list[asyncio.Task[None]]) -> None:
        """Inject and heal each fault at its scheduled time. This method runs in a thread.

        Some faults take a while to inject or heal. The rest of the schedule is postponed by the
        same amount, to prevent accidental overlaps. Faults that are postponed beyond the end of the
        run are skipped. If a workload requires faults, the run is extended until all of them have
        been injected and healed. With several databases, faults take longer to inject, so the run
        is extended instead of skipping any.
        """
        active: list[tuple[float, Fault, FaultContext, FaultRecord]] = []
        schedule = list(self.outcome.plan)
        postponed = 0.0
        has_children = len(self._databases) > 1
        with healed(nodes, active):
            while active or self._missing_faults() or self._now() < self.outcome.seconds:
                if self._finished or any(client.done() for client in clients):
                    return
                now = self._now()
                for entry in [entry for entry in active if entry[0] <= now]:
                    active.remove(entry)
                    _, fault, context, injected = entry
                    fault.end(context)
                    injected.end = self._now()
                    injected.note = context.note
                is_running = now < self.outcome.seconds or self._missing_faults()
                if is_running and schedule and schedule[0].at + postponed <= now:
                    active.append(self._begin(nodes, schedule.pop(0)))
                postponed += (delay := self._now() - now)
                if has_children and schedule and not self._required:
                    self.outcome.seconds += delay
                time.sleep(0.02)
        if self._has_database_faults:
            self._lose_directory_and_replace_node(nodes)
        if self._required or has_children:
            time.sleep(COOL_DOWN_S)  # Let the clients observe the effects of the last fault.
            others = [item for item in self.outcome.workloads if not isinstance(item, Catalog)]
            self._wait_for_coverage(nodes, others, COVERAGE_S)
            self.outcome.seconds = self._now()
            # On a busy machine, the load causes elections, which abort the creation of a database.
            for workload in others:
                workload.stopped = True
            catalog = [item for item in self.outcome.workloads if not item.stopped]
            self._wait_for_coverage(nodes, catalog, CATALOG_COVERAGE_S)

    def _wait_for_coverage(
        self, nodes: FaultyNodes, workloads: list[Workload], seconds: float
    ) -> None:
        deadline = self._now() + seconds
        while self._coverage_gaps(nodes, workloads) and self._now() < deadline:
            nodes.restart_after_disk_errors()
            time.sleep(0.5)

    def _lose_directory_and_replace_node(self, nodes: FaultyNodes) -> None:
        """Inject the faults that need a healthy cluster, which the schedule may never have left."""

        def inject(fault: str) -> bool:
            nodes.restart_after_disk_errors()
            nodes.detect_removed()
            *_, injected = self._begin(nodes, ScheduledFault(0.0, fault, 0.0, self.outcome.seed))
            injected.end = self._now()
            return injected.note != SKIPPED

        wait_until(
            lambda: inject("lose directory") or len(nodes.members) < 3, "a healthy database", END_S
        )
        if len(nodes.processes) < MAX_NODE_ID:
            inject("replace node")

    def _begin(
        self, nodes: FaultyNodes, scheduled: ScheduledFault
    ) -> tuple[float, Fault, FaultContext, FaultRecord]:
        context = FaultContext(nodes, random.Random(scheduled.seed))
        at = self._now()
        FAULTS[scheduled.fault].begin(context)
        injected = FaultRecord(scheduled.fault, at, at + scheduled.duration, context.note)
        if context.note != SKIPPED:
            self.outcome.injected.append(injected)
        # The duration excludes the time that the injection took.
        return self._now() + scheduled.duration, FAULTS[scheduled.fault], context, injected

    def _now(self) -> float:
        return time.monotonic() - self._started_at


@contextmanager
def _counting_replays(outcome: Outcome) -> Iterator[None]:
    def count(record: logging.LogRecord) -> bool:
        outcome.replayed += record.msg.startswith("replayed")
        outcome.not_replayed += record.msg.startswith("could not replay")
        return False

    transaction_client.log.setLevel(logging.INFO)
    transaction_client.log.addFilter(count)
    try:
        yield
    finally:
        transaction_client.log.removeFilter(count)
        transaction_client.log.setLevel(logging.NOTSET)


def _logs_of(nodes: FaultyNodes) -> dict[int, str]:
    return {number: nodes.log(number) for number in nodes.processes}


def _in_database(database: str, violations: Sequence[Violation]) -> list[Violation]:
    """Name the database in the messages, unless it is `main`."""
    prefix = "" if database == MAIN else f"{database}: "
    return [replace(item, message=prefix + item.message) for item in violations]


def _await_stack(client: asyncio.Task[None]) -> str:
    """Return the source locations at which a client task is waiting."""
    if client.done():
        return "finished"
    frames: list[str] = []
    awaited: Any = client.get_coro()
    while isinstance(awaited, CoroutineType) and awaited.cr_frame is not None:
        frame = awaited.cr_frame
        frames.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
        awaited = awaited.cr_await
    return " ".join(frames)


def beyond_drift_bound(
    seed: int, seconds: float, network: Network, workloads: Sequence[str] = (), databases: int = 1
) -> Run:
    """Return a run that checks `quorum` reads while clocks drift more than the lease allows."""
    levels = dict.fromkeys(("registers", "lists", "sets", "spread-reads"), "quorum")
    faults = ("stalled leader clock", "pause", "isolate", "transfer")
    workloads = workloads or list(levels)
    return Run(
        seed,
        seconds,
        network=network,
        workloads=workloads,
        faults=faults,
        levels=levels,
        databases=databases,
    )


def default_level(workload: str, seed: int) -> str:
    """Use `seed` to select a consistency level that provides the workload's guarantee."""
    levels = WORKLOADS[workload].levels
    return levels[seed % len(levels)]


@contextmanager
def healed(
    nodes: FaultyNodes, active: list[tuple[float, Fault, FaultContext, FaultRecord]]
) -> Iterator[None]:
    """Heal all faults and restart all nodes when the block exits, even after an error."""
    try:
        yield
    finally:
        for _, fault, context, _ in active:
            fault.end(context)
        nodes.cut(set())
        nodes.network.lose(0)
        nodes.network.delay(set(), 0.0)
        for number in nodes.members:
            nodes.resume(number)
            nodes.reset_knobs(number)
            if not nodes.is_up(number):
                nodes.start(number)


def check_replicas_equal(nodes: FaultyNodes, database: str) -> list[Violation]:
    """Compare the checksums of all replicas at one log index, and return any violation."""
    request = admin_pb2.VerifyRequest(timeout_ms=int(VERIFY_S * 1000))
    problem = "no node responded"
    for number in nodes.members * VERIFY_TRIES:
        try:
            report = call_admin(nodes.url_of(number, database), "Verify", request, VERIFY_S + 5)
        except CommandError as error:
            problem = str(error)
            continue
        if not report["equal"]:
            return [Violation(f"the replicas are not equal: {report}")]
        if report["complete"]:
            return []
        problem = f"some nodes were missing: {report}"
    return [Violation(f"the replicas could not be compared: {problem}")]
