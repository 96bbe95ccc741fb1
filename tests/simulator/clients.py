"""Simulated clients, which send reads and writes and report the responses to the oracle.

A client runs one operation at a time. After a rejection or an unknown outcome, the client may retry
a write with the same sequence number. Retries are safe, because the state machine deduplicates
writes. A write has definitely failed only if every attempt got a response and no attempt can still
be applied.
"""

from typing import TYPE_CHECKING

from raftsql.raft.messages import NodeId
from tests.simulator.state_machine import StateMachine, Write
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.cluster import Cluster
    from tests.simulator.process import Process

CLIENT_TIMEOUT_MS = 1500
"""Time in milliseconds after which a client treats the outcome of a request as unknown."""


class Client:
    """A client that sends random reads and writes, with a random pause before each operation."""

    def __init__(self, sim: Cluster, number: int) -> None:
        self.sim = sim
        self.number = number
        self.sequence = 0
        self.leader_hint: NodeId = 0
        """The ID of the last known leader, or 0 if no leader is known."""

    def begin(self) -> None:
        """Schedule the next operation after a random think time."""
        slowdown = 1 + self.sim.values // 100  # Slow down over time to limit the work.
        delay = self.sim.rng.expovariate(1.0) * self.sim.settings.think_ms * slowdown * MS
        self.sim.timeline.after(int(delay) + 1, self._act)

    def _act(self) -> None:
        sim = self.sim
        if not sim.workload_running:
            return
        if sim.timeline.now < sim.quiet_until:
            self.begin()
        elif sim.rng.random() < sim.settings.reads:
            self._read()
        else:
            self.sequence += 1
            WriteOperation(self, self._write(self.number, self.sequence)).begin()

    def _write(self, session: int, sequence: int) -> Write:
        self.sim.values += 1
        key = self.sim.rng.randrange(self.sim.settings.keys)
        return Write(session, sequence, key, self.sim.values)

    def write_in_background(self, target: Process | None) -> None:
        """Start a write in a new session, without waiting for its result."""
        self.sim.sessions += 1
        operation = WriteOperation(self, self._write(self.sim.sessions, 1))
        operation.background = True
        operation.begin_at(target)

    def _read(self) -> None:
        target = self.target()
        if target is None:
            self.begin()
            return
        sim = self.sim
        lease = sim.rng.random() < sim.settings.lease_reads
        key = sim.rng.randrange(sim.settings.keys)
        target.input(submit_read, target, ReadOperation(self, key), lease)

    def target(self) -> Process | None:
        """Choose a node to send a request to, preferring the last known leader.

        Return None if the chosen node is down.
        """
        sim = self.sim
        if self.leader_hint and sim.rng.random() < 0.7:
            process = sim.processes.get(self.leader_hint)
        else:
            process = sim.rng.choice(sim.alive())
        if process is None or not process.up:
            self.leader_hint = 0
            return None
        return process


def submit_read(process: Process, operation: ReadOperation, lease: bool) -> None:
    """Submit a read, and record which writes the read must observe."""
    operation.min_length = operation.client.sim.oracle.begin_read(operation.key)
    process.read(operation, lease=lease)


class ReadOperation:
    """A linearizable read of one key."""

    __slots__ = ("background", "client", "min_length", "key", "finished", "rejections")

    def __init__(self, client: Client, key: int) -> None:
        self.client = client
        self.key = key
        self.min_length = 0
        self.finished = False
        self.rejections = 0
        self.background = False
        """Whether the client continues without waiting for this read."""
        client.sim.timeline.after(CLIENT_TIMEOUT_MS * MS, self._time_out)

    def completed(self, machine: StateMachine) -> None:
        """Check the result of the read, even if the client has already timed out."""
        oracle = self.client.sim.oracle
        oracle.end_read(self.key, self.min_length, machine.lists.get(self.key, ()))
        self._finish()

    def rejected(self, leader: NodeId) -> None:
        """Handle a rejection, which means that no leader could confirm the read."""
        self.client.leader_hint = leader
        self.rejections += 1
        self._finish()

    def _time_out(self) -> None:
        if not self.finished:
            self.client.leader_hint = 0
            self._finish()

    def _finish(self) -> None:
        if not self.finished:
            self.finished = True
            if not self.background:
                self.client.begin()


class WriteOperation:
    """A write that is retried until the client learns the outcome or gives up."""

    __slots__ = ("background", "client", "finished", "pending", "attempts", "uncertain", "write")

    def __init__(self, client: Client, write: Write) -> None:
        self.client = client
        self.write = write
        self.pending = 0
        """Number of attempts that have no response yet."""
        self.uncertain = False
        """Whether an earlier attempt may have been applied, or may be applied later."""
        self.finished = False
        self.attempts = 0
        self.background = False
        """Whether the client continues without waiting for this write."""
        rng = client.sim.rng
        write.padding = rng.choice([0, 0, 10, 100])

    def begin(self) -> None:
        """Send the first attempt to any node."""
        self.begin_at(None)

    def begin_at(self, target: Process | None) -> None:
        """Send the first attempt to `target`, or to any node if `target` is None."""
        self.client.sim.oracle.invoked(self.write.key, self.write.value)
        self._send(target)

    def _send(self, target: Process | None = None) -> None:
        sim = self.client.sim
        target = target or self.client.target()
        self.attempts += 1
        if target is None:
            self._retry()
            return
        self.pending += 1
        attempt = WriteAttempt(self)
        target.input(target.write, attempt)
        sim.timeline.after(CLIENT_TIMEOUT_MS * MS, attempt.time_out)

    def _retry(self) -> None:
        """Schedule another attempt, unless the attempts are used up or the workload has stopped."""
        sim = self.client.sim
        if self.finished:
            return
        if self.attempts < 8 and sim.workload_running:
            sim.timeline.after(sim.rng.randrange(1, 60) * MS, self._resend)
        else:
            self._stop_retrying()

    def _resend(self) -> None:
        if not self.finished:
            self._send()

    def _stop_retrying(self) -> None:
        """Finish the operation. Report a definite failure if no attempt can still be applied."""
        self._finish()
        if self.pending == 0 and not self.uncertain:
            self.client.sim.oracle.definitely_failed(self.write.key, self.write.value)

    def _finish(self) -> None:
        if not self.finished:
            self.finished = True
            if not self.background:
                self.client.begin()

    def attempt_finished(self, outcome: str, leader: NodeId, position: int | None) -> None:
        """Handle the outcome of one attempt."""
        self.pending -= 1
        if outcome == "acked" and position is not None:
            self.client.sim.oracle.acked(self.write.key, self.write.value, position)
            self.uncertain = True  # The write was applied, so it must never be reported as failed.
            self._finish()
            return
        if outcome == "rejected":
            self.client.leader_hint = leader
        if outcome in ("unknown", "acked"):
            self.uncertain = True
            if self.client.sim.rng.random() < 0.5:
                self._finish()
                return
        self._retry()


class WriteAttempt:
    """One attempt to send a write to a node.

    The attempt reports its outcome to the `WriteOperation` exactly once.
    """

    __slots__ = ("operation", "reported")

    def __init__(self, operation: WriteOperation) -> None:
        self.operation = operation
        self.reported = False

    def payload(self) -> bytes:
        """Return the payload of the log entry."""
        return self.operation.write.encode()

    def acked(self, position: int | None) -> None:
        """Report that the write was applied at a list position.

        The position is None if a later write of the same session had already been applied.
        """
        if self.reported and position is not None:
            write = self.operation.write
            self.operation.client.sim.oracle.acked(write.key, write.value, position)
        self._report("acked", 0, position)

    def failed(self) -> None:
        """Report that a different entry was committed at the write's index."""
        self._report("failed", 0, None)

    def unknown(self) -> None:
        """Report that the node can no longer determine the outcome."""
        self._report("unknown", 0, None)

    def rejected(self, leader: NodeId) -> None:
        """Report that the node did not accept the write."""
        self._report("rejected", leader, None)

    def time_out(self) -> None:
        """Report an unknown outcome, unless a response has already arrived."""
        self._report("unknown", 0, None)

    def _report(self, outcome: str, leader: NodeId, position: int | None) -> None:
        if not self.reported:
            self.reported = True
            self.operation.attempt_finished(outcome, leader, position)
