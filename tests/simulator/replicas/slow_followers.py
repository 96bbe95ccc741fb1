"""Followers that apply entries slowly, and the checks of flow control under a steady load.

Each node needs its own time to replay an entry that another leader has executed. When the random
faults have ended, writers offer several times what a slow node can apply:

- Writes never pause for two seconds.
- The best follower's backlog returns to its bound, and stays there.
- The writers still get most of that follower's speed. If it is fast, no write is delayed.
- A failover would stay quick while as many followers as possible are down.
- One of them returns, or is replaced. It isn't ready until it has caught up. If it is as fast as
  the others, it catches up and votes, and the writers keep most of their speed. If it is much
  slower, it delays nobody.
- After the leader crashes, writes continue within two seconds.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum, auto
from itertools import permutations
from math import inf
from random import Random
from typing import TYPE_CHECKING

from raftsql.raft.flow_control import APPLY_BATCH_MS
from raftsql.raft.membership import AddMember, Change, RemoveMember
from raftsql.raft.messages import Entry, NodeId
from tests.simulator.network import SlowLink
from tests.simulator.replicas.clients import Client, Script
from tests.simulator.replicas.process import Process
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

ENTRY_US = (4 * MS, 10 * MS, 25 * MS, 60 * MS)
"""The mean times in which slow nodes replay an entry. Each simulation uses one of them."""

BOUND_MS = 600
"""The bound of the backlog, which swings around its target."""

WRITER_TIMEOUT_MS = 30_000
"""The other clients' timeouts are shorter than the writers' queue, so every write would expire."""

STEADY_MS = 3_000
MAX_PAUSE_MS = 2_000
HOPELESS_MS = 20_000
"""A backlog that the start of the load can't explain."""

MAX_RETURN_MS = 3 * HOPELESS_MS

AWAY_MS = 2_000
SNAPSHOT_MS = 1_500
"""The duration of a transfer, by which a replacement is behind after its snapshot."""


class Comeback(StrEnum):
    """What becomes of a follower that has left."""

    RETURNS = auto()
    REPLACED = auto()
    RETURNS_SLOWER = auto()


class SlowFollowers:
    """The speeds of one simulation's nodes, and its steady load."""

    def __init__(self, sim: ReplicaSimulation, seed: int) -> None:
        self._sim = sim
        rng = self._rng = Random(f"slow followers {seed}")
        self.entry_us = rng.choice(ENTRY_US)
        self._fixed_us = rng.choice([0, 30 * MS]) if sim.config(1).max_apply_entries > 100 else 0
        """The time that a slow node needs for a batch, in addition to that for its entries."""
        self.is_running = False
        self._written_at = 0
        self._free_rate = inf
        """The entries per microsecond of the steady load, if flow control didn't delay it."""
        self._writers: list[_Writer] = []
        fast = rng.sample(list(sim.processes), rng.choice([0, 0, 0, 1, 2]))
        self._mean_us = {
            node: 0 if node in fast else round(self.entry_us * rng.uniform(1, 1.5))
            for node in sim.processes
        }
        self.comeback = list(Comeback)[seed // 4 % len(Comeback)]
        self._new_node = len(sim.processes) + 1

    def next_batch(self, process: Process, entries: Sequence[Entry]) -> tuple[int, int]:
        """Return how many of `entries` a node applies before its time is up, and their duration."""
        replay_us = count = 0
        while count < len(entries) and (process.leads or replay_us <= APPLY_BATCH_MS * MS):
            if not (process.leads and entries[count].term == process.term):
                replay_us += round(self._mean_us[process.id] * self._rng.uniform(0.7, 1.3))
            count += 1
        return count, replay_us + self._fixed_us * bool(replay_us)

    def run_steady_load(self) -> None:
        sim, rng = self._sim, self._rng
        sim.advance(STEADY_MS)  # The last faults end by themselves.
        sim.wait(lambda: all(p.node and p.node.leader for p in sim.processes.values()), "a leader")
        latency_us = rng.choice([0, 0, 10 * MS, 75 * MS])
        for link in permutations([*sim.processes, self._new_node], 2):
            sim.network.slow[link] = SlowLink(100 << 20, latency_us)
        # Each writer waits for a round trip, so a longer one takes more writers.
        overload = rng.choice([2, 4, 8])
        writers = min(64, max(rng.choice([4, 16]), 3 * overload * latency_us // self.entry_us))
        think_us = max(MS, writers * self.entry_us // overload - 3 * latency_us)
        self.is_running = True
        for number in range(writers):
            writer = _Writer(sim, 100 + number, think_us=think_us, uses_transactions=not latency_us)
            self._writers.append(writer)
            sim.active_clients.add(writer)
            writer.begin()
        index = self._commit_index()
        sim.wait(lambda: self._commit_index() > index, "the first write", MAX_RETURN_MS)
        self._written_at = sim.timeline.now
        self._wait_for_steady_backlog()
        self._lose_followers()
        self._fail_over()
        self.is_running = False
        self._mean_us = dict.fromkeys(self._mean_us, 0)  # The slowest backlog has no bound.

    def _wait_for_steady_backlog(self) -> None:
        sim = self._sim
        began = since = sim.timeline.now
        index, delayed_ms = self._commit_index(), self._delayed_ms()
        installs = self._installs_on_fast_nodes()
        while sim.timeline.now - since < STEADY_MS * MS:
            self._advance()
            backlog_ms, mean_us = self._best_follower()
            is_late = sim.timeline.now - began > MAX_RETURN_MS * MS
            if backlog_ms > HOPELESS_MS or is_late:
                raise AssertionError(f"flow control: the smallest backlog is {backlog_ms} ms")
            if backlog_ms > BOUND_MS or sim.timeline.now - began < STEADY_MS * MS:
                since = sim.timeline.now
                index, delayed_ms = self._commit_index(), self._delayed_ms()
                installs = self._installs_on_fast_nodes()
        if self._delayed_ms() > delayed_ms and not mean_us:
            # A node can't serve while it installs a snapshot, so another one sets the pace.
            has_installed = self._installs_on_fast_nodes() > installs
            assert has_installed, "flow control: writes are delayed, although a follower is fast"
        elif self._delayed_ms() > delayed_ms:
            self._check_speed(mean_us, self._commit_index() - index, STEADY_MS * MS)
            sim.throttled = True
        else:
            self._free_rate = (self._commit_index() - index) / (sim.timeline.now - since)

    def _check_speed(self, mean_us: int, entries: int, elapsed_us: int) -> None:
        if entries / elapsed_us > 0.9 * self._free_rate:
            return  # A slow link and small batches can limit the writers more than any follower.
        share = entries * self._with_fixed_cost(mean_us) / elapsed_us
        assert share > 0.5, f"flow control: writes get {share:.0%} of the follower's speed"

    def _with_fixed_cost(self, mean_us: int) -> float:
        return mean_us * (1 + self._fixed_us / max(mean_us, APPLY_BATCH_MS * MS))

    def _lose_followers(self) -> None:
        """Stop half of the followers, but not the best one, and then bring them back."""
        sim = self._sim
        sim.compaction_probability = 0.0  # A snapshot would spare them their backlog.
        followers = [process for process in sim.processes.values() if not process.leads]
        # The simulator compacts to the last few entries, so even a spare may need a snapshot now.
        self._continue_until(self._has_no_gaps, STEADY_MS, "a follower needs a snapshot")
        sim.snapshot_us = SNAPSHOT_MS * MS
        followers.sort(key=lambda process: (self._backlog_ms(process), self._mean_us[process.id]))
        best, *others = followers
        member, *absent = self._rng.sample(others, len(followers) // 2)
        for process in member, *absent:
            process.crash()
        self._continue_for(AWAY_MS)
        missed = self._commit_index()
        self._continue_for(200)  # No message from before that index is still in flight.
        for process in absent:
            process.start()
        if self.comeback is Comeback.REPLACED:
            member = self._replace(member)
        else:
            member.start()
        best_us = min(self._mean_us[process.id] for process in followers)
        if self.comeback is Comeback.RETURNS_SLOWER:
            self._mean_us[member.id] = 8 * (self._mean_us[best.id] + self._fixed_us + MS)
            self._check_delays_nobody(member)
        else:
            self._mean_us[member.id] = best_us
            self._wait_until_caught_up(member, missed)
        sim.snapshot_us = 0

    def _has_no_gaps(self) -> bool:
        logs = [process.node.log for process in self._sim.processes.values() if process.node]
        return min(log.stored for log in logs) >= max(log.base.index for log in logs)

    def _replace(self, lost: Process) -> Process:
        sim, node = self._sim, self._new_node
        self._change(RemoveMember(lost.id))
        del sim.processes[lost.id]
        self._mean_us[node] = 0
        process = sim.add_process(node, None)
        self._change(AddMember(node, f"n{node}", f"d{node}"))
        return process

    def _change(self, change: Change) -> None:
        leader, errors = self._sim.leader(), []
        assert leader is not None
        assert leader.replica is not None
        leader.replica.change(change, errors.append)
        leader.pump()
        self._continue_until(lambda: bool(errors), MAX_PAUSE_MS, "a membership change is pending")
        assert errors == [None], f"flow control: {change} has failed: {errors}"

    def _wait_until_caught_up(self, member: Process, missed: int) -> None:
        def has_caught_up() -> bool:
            node = member.node
            assert node is not None
            is_voter = node.membership.is_voter(member.id)
            is_ready = is_voter and node.knows_commit_index and not node.impairment
            assert node.log.applied >= missed or not is_ready, "fitness: a node is ready too early"
            return is_ready and self._backlog_ms(member) <= BOUND_MS

        sim, mean_us = self._sim, self._mean_us[member.id]
        began, index, delayed_ms = sim.timeline.now, self._commit_index(), self._delayed_ms()
        # A third of the speed takes three times as long. A snapshot may be lost and sent again.
        backlog_ms = (index - member.applied) * self._with_fixed_cost(mean_us) / MS
        limit_ms = round(4 * (backlog_ms + SNAPSHOT_MS)) + STEADY_MS
        self._continue_until(has_caught_up, limit_ms, "an equally fast member is still behind")
        elapsed_us = sim.timeline.now - began
        if mean_us and elapsed_us > STEADY_MS * MS and self._delayed_ms() > delayed_ms:
            self._check_speed(mean_us, self._commit_index() - index, elapsed_us)

    def _check_delays_nobody(self, member: Process) -> None:
        before = self._delayed_ms(member.id)
        self._continue_for(STEADY_MS)
        delayed_ms = self._delayed_ms(member.id) - before
        assert not delayed_ms, f"flow control: a hopeless member delayed writes by {delayed_ms} ms"

    def _continue_for(self, ms: int) -> None:
        for _ in range(ms // 50):
            self._advance()
            backlog_ms, _ = self._best_follower()
            assert backlog_ms < MAX_PAUSE_MS, f"flow control: a failover would take {backlog_ms} ms"

    def _continue_until(self, is_done: Callable[[], bool], limit_ms: int, problem: str) -> None:
        for _ in range(limit_ms // 50):
            if is_done():
                return
            self._continue_for(50)
        raise AssertionError(f"flow control: {problem} after {limit_ms} ms")

    def _fail_over(self) -> None:
        sim = self._sim
        sim.network.slow.clear()  # The promise is for a local network.
        for _ in range(2):  # A closed connection doesn't overtake the messages on the slow links.
            self._advance()
        leader = sim.leader()
        assert leader is not None
        leader.crash()
        for process in sim.processes.values():
            if process.node is not None:
                process.node.report_process_exit(leader.id, process.clock.now())
                process.pump()
        for _ in range(STEADY_MS // 50):
            self._advance()
        leader.start()

    def _advance(self) -> None:
        sim = self._sim
        before = self._responses
        sim.advance(50)
        if self._responses > before:
            self._written_at = sim.timeline.now
        assert sim.timeline.now - self._written_at < MAX_PAUSE_MS * MS, (
            f"flow control: writes have paused for {MAX_PAUSE_MS} ms"
        )

    @property
    def _responses(self) -> int:
        """The number of acknowledged increments and opened sessions."""
        opened = sum(bool(writer.session) for writer in self._writers)
        return opened + sum(self._sim.oracle.acknowledged.values())

    def _commit_index(self) -> int:
        return max(p.node.log.committed for p in self._sim.processes.values() if p.node)

    def _delayed_ms(self, member: NodeId | None = None) -> int:
        """Return for how long writes were delayed, for one member or for all."""
        replicas = [p.replica for p in self._sim.processes.values() if p.replica]
        delays = (each for replica in replicas for each in replica.lock.throttle.delayed_ms.items())
        return sum(ms for (node, _), ms in delays if member in (node, None))

    def _installs_on_fast_nodes(self) -> int:
        fast = (p for p in self._sim.processes.values() if not self._mean_us[p.id])
        return sum(process.snapshots_installed for process in fast)

    def _best_follower(self) -> tuple[int, int]:
        """Return the smallest backlog in milliseconds, and that follower's time per entry."""
        followers = [p for p in self._sim.processes.values() if p.node and not p.leads]
        return min((self._backlog_ms(p), self._mean_us[p.id]) for p in followers)

    def _backlog_ms(self, process: Process) -> int:
        assert process.node is not None
        log = process.node.log
        return (log.committed - log.applied) * self._mean_us[process.id] // MS


class _Writer(Client):
    """A client that only increments counters on the leader, as long as the steady load lasts."""

    def __init__(
        self, sim: ReplicaSimulation, number: int, *, think_us: int, uses_transactions: bool
    ) -> None:
        super().__init__(sim, number, patience_us=WRITER_TIMEOUT_MS * MS)
        self._think_us = think_us
        self._uses_transactions = uses_transactions and number % 4 == 0

    def _run(self) -> Script:
        sim = self.sim
        assert sim.slow_followers is not None
        yield from self._open_session()
        while sim.slow_followers.is_running:
            yield sim.rng.randrange(1, 2 * self._think_us)
            yield from (
                self._increment_in_transaction() if self._uses_transactions else self._increment()
            )

    def _write_timeout_ms(self) -> int:
        return WRITER_TIMEOUT_MS

    def _choose_node(self) -> Process:
        return self.sim.leader() or super()._choose_node()
