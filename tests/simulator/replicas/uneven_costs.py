"""Flow control and handovers with writes whose costs differ a thousandfold.

Light writes run throughout. Heavy ones come as a burst or as a steady backfill, and take longer on
the followers than on the leader. Members join, leave, return and stop. The properties are:

- A light write is never delayed for the cost of entries that a member has missed.
- While a leader serves, some node is ready.
- Under a backfill, a stop ends with a handover long before its limit. After one long write, a stop
  hardly pauses the light writes.
- A failover stays quick, and a member that can catch up does.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum, auto
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftsql.raft.flow_control import APPLY_BATCH_MS
from raftsql.raft.membership import AddMember
from raftsql.raft.messages import NO_NODE, Entry
from raftsql.replica.interface.group import MAX_HAND_OVER_SECONDS
from raftsql.replica.interface.status import unready_reason
from raftsql.replica.limitations import Limitation
from raftsql.sql.commands import encode
from raftsql_common.stored_types import Statement, Work
from tests.simulator.network import two_way
from tests.simulator.replicas.clients import Client, Script
from tests.simulator.replicas.process import Process
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

HEAVY_MS = (200, 600, 1_500)
"""The leader's time for a heavy write. Each simulation uses one of them."""

FOLLOWER_FACTORS = (1.0, 1.3, 1.6)
BURST_MS = 5_000
BACKFILL_MS = 20_000
LONG_WRITE_MS = 8_000

MAX_LIGHT_MS = 150
"""The time within which a light write must finish, which is less than that of any heavy one."""

MAX_PAUSE_MS = 2_000
MAX_STOP_MS = 60_000
MAX_CATCH_UP_MS = 120_000
MAX_BACKLOG_WRITES = 5
"""The bound of a backlog in heavy writes. It swings around its target of two."""

WRITER_TIMEOUT_MS = 60_000
STEP_MS = 50

_COST = re.compile(rb"takes (\d+) ms")


class Episode(StrEnum):
    """What happens to three or five voters. A single voter first grows to three."""

    MISSED_BURST = auto()
    STOP_IN_BACKFILL = auto()
    CRASH_IN_BACKFILL = auto()
    RETURN_IN_BACKFILL = auto()
    STOP_AFTER_LONG_WRITE = auto()


class UnevenCosts:
    """The costs of one simulation's writes, and its episode."""

    def __init__(self, sim: ReplicaSimulation, seed: int) -> None:
        self._sim = sim
        rng = self._rng = Random(f"uneven costs {seed}")
        self.voters = (1, 3, 5)[seed % 3]
        self.episode = list(Episode)[seed % len(Episode)]
        self.copies_database = rng.random() < 0.5
        """Whether a new node starts from a snapshot."""
        self._heavy_ms = rng.choice(HEAVY_MS)
        self._factor = rng.choice(FOLLOWER_FACTORS)
        self._light = [_LightWriter(sim, 100 + number) for number in range(2)]
        self._heavy = _HeavyWriter(sim, 200)

    # Costs.

    def execution_us(self, process: Process) -> int:
        """Return the time that a leader needs for the heavy writes of its current batch."""
        batch = process.replica.batcher._batch if process.replica else None
        return sum(_heavy_us(write.body) for write in batch.writes) if batch else 0

    def next_batch(self, process: Process, entries: Sequence[Entry]) -> tuple[int, int]:
        """Return how many of `entries` a node applies before its time is up, and their duration."""
        replay_us = count = 0
        while count < len(entries) and (process.leads or replay_us <= APPLY_BATCH_MS * MS):
            if not (process.leads and entries[count].term == process.term):
                cost_us = _heavy_us(entries[count].payload) or self._heavy_ms * MS // 1000
                replay_us += round(cost_us * self._factor * self._rng.uniform(0.95, 1.05))
            count += 1
        return count, replay_us

    # Episodes.

    def run(self) -> None:
        self._sim.compaction_probability = 0.0  # A snapshot would spare a member its backlog.
        for writer in *self._light, self._heavy:
            self._sim.active_clients.add(writer)
            writer.begin()
        self._run_for(500)
        if self.voters == 1:
            self._grow()
        match self.episode:
            case Episode.MISSED_BURST:
                self._miss_burst()
            case Episode.STOP_IN_BACKFILL:
                self._stop_in_backfill()
            case Episode.CRASH_IN_BACKFILL:
                with self._backfill():
                    self._run_for(BACKFILL_MS)
                    self._fail_over()
            case Episode.RETURN_IN_BACKFILL:
                self._return_in_backfill()
            case Episode.STOP_AFTER_LONG_WRITE:
                self._stop_after_long_write()

    def _grow(self) -> None:
        """Add two nodes after an import, or let them wait for their snapshots during one."""
        sim = self._sim
        if self.copies_database:
            sim.snapshot_us = (BURST_MS + 2 * self._heavy_ms) * MS
            self._run_until(lambda: self._leader.applied > 10, MAX_PAUSE_MS, "the log is short")
            self._add_nodes()
        with self._backfill():
            self._run_for(BURST_MS)
        sim.snapshot_us = 0
        if not self.copies_database:
            self._add_nodes()
        self._catch_up_without_delays()

    def _add_nodes(self) -> None:
        for node in 2, 3:
            self._sim.add_process(node, None)
            leader, errors = self._leader, list[object]()
            assert leader.replica is not None
            leader.replica.change(AddMember(node, f"n{node}", f"d{node}"), errors.append)
            leader.pump()
            self._run_until(partial(bool, errors), MAX_PAUSE_MS, "a membership change is pending")
            assert errors == [None], f"flow control: node {node} was not added: {errors}"

    def _miss_burst(self) -> None:
        """Let half of the followers miss a burst, and perhaps replay it as the only followers."""
        absent, others = self._split_followers()
        with self._away(absent):
            with self._backfill():
                self._run_for(BURST_MS)
            self._wait_until_ready(others)
            leader = self._leader.node
            assert leader is not None
            self._run_until(lambda: not leader.pace.entry_us, MAX_STOP_MS, "writes are still paced")
        self._run_for(500)
        with self._away(others if self._rng.random() < 0.8 else []):
            self._catch_up_without_delays(absent)
        self._run_for(500)
        self._fail_over()

    def _return_in_backfill(self) -> None:
        """Let half of the followers return under load, and perhaps be the only followers."""
        absent, others = self._split_followers()
        with self._backfill():
            with self._away(absent):
                self._run_for(BURST_MS)
            self._run_for(500)
            if self._rng.random() < 0.5:
                with self._away(others):
                    self._run_for(BURST_MS)
            self._run_for(BURST_MS)
            self._run_until(self._are_backlogs_short, MAX_CATCH_UP_MS, "a member is still behind")
            self._fail_over()

    def _stop_in_backfill(self) -> None:
        if self._rng.random() < 0.5:  # Their gaps would let the followers catch up.
            for writer in self._light:
                writer.is_paused = True
        with self._backfill():
            self._run_for(self._rng.randrange(BURST_MS, BACKFILL_MS))
            pause_ms = self._stop_leader()
        assert pause_ms < MAX_PAUSE_MS + self._max_backlog_ms, (
            f"handover: a stop has paused the writes for {pause_ms} ms"
        )

    def _stop_after_long_write(self) -> None:
        with self._backfill(LONG_WRITE_MS):
            self._run_for(2 * STEP_MS)
        pause_ms = self._stop_leader()
        assert pause_ms < MAX_PAUSE_MS, f"handover: a stop has paused the writes for {pause_ms} ms"

    # Steps.

    @contextmanager
    def _backfill(self, cost_ms: int = 0) -> Iterator[None]:
        """Repeat a heavy write during the block, and then wait for the last one."""
        self._heavy.cost_ms = cost_ms or self._heavy_ms
        yield
        self._heavy.cost_ms = 0
        self._run_until(lambda: not self._heavy.is_writing, MAX_STOP_MS, "a write is pending")

    @contextmanager
    def _away(self, members: list[Process]) -> Iterator[None]:
        """Crash, freeze or isolate these members for the duration of the block."""
        sim, fault = self._sim, self._rng.choice(["crash", "freeze", "isolate"])
        sim.record("away", fault, [member.id for member in members])
        for member in members:
            if fault == "crash":
                member.crash()
            elif fault == "freeze":
                member.pause()
            else:
                sim.network.block(two_way([member.id], sim.processes.keys() - {member.id}))
        self._run_for(1_000)  # The leader notices the absence.
        yield
        sim.network.heal()
        for member in members:
            if fault == "crash":
                member.start()
            else:
                member.resume()

    def _catch_up_without_delays(self, members: list[Process] | None = None) -> None:
        self._run_for(2 * STEP_MS)  # The writes that have waited for the burst finish.
        for writer in self._light:
            writer.slowest_ms = 0
        self._wait_until_ready(members or self._followers)
        self._run_for(1_000)
        slowest_ms = max(writer.slowest_ms for writer in self._light)
        assert slowest_ms < MAX_LIGHT_MS, (
            f"flow control: a light write took {slowest_ms} ms because of missed entries"
        )

    def _wait_until_ready(self, members: list[Process]) -> None:
        index = self._leader.applied

        def has_caught_up(member: Process) -> bool:
            is_voter = member.node is not None and member.node.membership.is_voter(member.id)
            return is_voter and member.applied >= index and _is_ready(member)

        problem = "a member is still behind"
        self._run_until(lambda: all(map(has_caught_up, members)), MAX_CATCH_UP_MS, problem)

    def _stop_leader(self) -> int:
        """Stop the leader as a signal does, and return the longest pause of the writes."""
        leader, failures = self._leader, list[str]()
        replica = leader.replica
        assert replica is not None
        began = self._now_ms
        replica.limitations.set(Limitation.STOPPING, True)
        limit_ms = round(MAX_HAND_OVER_SECONDS * 1000)
        replica.hand_over(NO_NODE, limit_ms, give_up=lambda: False, done=failures.append)
        leader.pump()
        self._run_until(lambda: failures, MAX_STOP_MS, "the stopping leader has no successor")
        assert failures == [""], f"handover: the stop has failed: {failures}"
        assert not _is_ready(leader), "readiness: a node that is about to exit is ready"
        replica.stop()
        leader.crash()
        return self._longest_pause_ms(began)

    def _fail_over(self) -> None:
        limit_ms = MAX_PAUSE_MS + (self._max_backlog_ms if self._heavy.cost_ms else 0)
        leader, began = self._leader, self._now_ms
        leader.crash()
        for process in self._sim.processes.values():
            if process.node is not None:
                process.node.report_process_exit(leader.id, process.clock.now())
                process.pump()
        self._run_for(STEP_MS)  # The last responses arrive.
        pause_ms = self._longest_pause_ms(began)
        assert pause_ms < limit_ms, f"flow control: a failover has taken {pause_ms} ms"

    def _longest_pause_ms(self, since_ms: int) -> int:
        """Wait for the next write, and return the longest time without one."""
        writers = [*self._light, self._heavy]
        now_ms = self._now_ms
        self._run_until(
            lambda: any(w.written_at and w.written_at[-1] > now_ms for w in writers),
            MAX_CATCH_UP_MS,
            "no write has finished",
        )
        times = sorted(at for writer in writers for at in writer.written_at if at > since_ms)
        return max(end - start for start, end in zip([since_ms, *times], times, strict=False))

    def _run_for(self, ms: int) -> None:
        for _ in range(ms // STEP_MS):
            self._sim.advance(STEP_MS)
            leader = self._sim.leader()
            if leader and _serves(leader):
                assert any(map(_is_ready, [leader, *self._followers])), (
                    f"readiness: node {leader.id} serves, but no node is ready"
                )

    def _run_until(self, is_done: Callable[[], object], limit_ms: int, problem: str) -> None:
        for _ in range(limit_ms // STEP_MS):
            if is_done():
                return
            self._run_for(STEP_MS)
        raise AssertionError(f"liveness: {problem} after {limit_ms} ms")

    # Observations.

    @property
    def _now_ms(self) -> int:
        return self._sim.timeline.now // MS

    @property
    def _leader(self) -> Process:
        leader = self._sim.leader()
        assert leader is not None, "flow control: the cluster has lost its leader"
        return leader

    @property
    def _followers(self) -> list[Process]:
        return [process for process in self._sim.processes.values() if not process.leads]

    @property
    def _max_backlog_ms(self) -> int:
        return round(MAX_BACKLOG_WRITES * self._heavy_ms * self._factor)

    def _split_followers(self) -> tuple[list[Process], list[Process]]:
        followers = self._rng.sample(self._followers, len(self._followers))
        return followers[::2], followers[1::2]

    def _are_backlogs_short(self) -> bool:
        """Return whether no follower has more than three heavy writes to apply."""
        applied = min(follower.applied for follower in self._followers)
        return sum(index > applied for index in self._heavy.indexes) <= 3


def _heavy_us(payload: bytes) -> int:
    match = _COST.search(payload)
    return int(match[1]) * MS if match else 0


def _serves(leader: Process) -> bool:
    """Return whether a leader has applied an entry of its own term."""
    return leader.node is not None and leader.node.log.term(leader.node.log.applied) == leader.term


def _is_ready(process: Process) -> bool:
    if process.replica is None or process.paused:
        return False
    loop: Any = SimpleNamespace(
        node=process.node,
        replica=process.replica,
        repair=process.repair,
        installer=SimpleNamespace(waiting_for=""),
    )
    return not unready_reason(loop)


class _Writer(Client):
    """A client that writes on the leader, and waits for as long as it takes."""

    def __init__(self, sim: ReplicaSimulation, number: int) -> None:
        super().__init__(sim, number, patience_us=WRITER_TIMEOUT_MS * MS)
        self.written_at: list[int] = []

    def _write_timeout_ms(self) -> int:
        return WRITER_TIMEOUT_MS

    def _choose_node(self) -> Process:
        return self.sim.leader() or super()._choose_node()


class _LightWriter(_Writer):
    is_paused = False
    slowest_ms = 0

    def _run(self) -> Script:
        timeline = self.sim.timeline
        yield from self._open_session()
        while self.sim.workload_running:
            yield self.sim.rng.randrange(100 * MS, 400 * MS)
            if not self.is_paused:
                began = timeline.now
                yield from self._increment()
                self.written_at.append(timeline.now // MS)
                self.slowest_ms = max(self.slowest_ms, (timeline.now - began) // MS)


class _HeavyWriter(_Writer):
    """Repeats a write that takes `cost_ms`, unless that is 0."""

    def __init__(self, sim: ReplicaSimulation, number: int) -> None:
        super().__init__(sim, number)
        self.cost_ms = 0
        self.is_writing = False
        self.indexes: list[int] = []

    def _run(self) -> Script:
        yield from self._open_session()
        while self.sim.workload_running:
            if not self.cost_ms:
                yield STEP_MS * MS
                continue
            # A new text runs in the writer thread, where it can take time.
            sql = f"UPDATE ballast SET v = '{self.sequence} takes {self.cost_ms} ms' WHERE k = 1"
            self.is_writing = True
            yield from self._write(Work.EXECUTE, encode(Statement(sql)))
            self.is_writing = False
            self.written_at.append(self.sim.timeline.now // MS)
            self.indexes.append(self.token)
