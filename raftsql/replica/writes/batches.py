"""Group commit: executes queued autocommit writes in batches and proposes them to Raft.

A batch is executed on the leader's database (`engine/writes/pipeline.py`), proposed, and applied
with one SQLite COMMIT. SQLite cannot commit part of a transaction, so only one batch is in flight:
the next one starts when the whole log is applied. Writes that arrive in the meantime form that next
batch, so batching needs no timer and a single write never waits.

This rule has two further effects. A new leader applies its whole log before it executes anything.
Readers never wait for a long write, because every committed entry is applied before a batch starts.

A request that is too large for one log entry is a batch of its own, and is proposed in chunks.

Commands that are not executed first, such as OPEN_SESSION or VACUUM, wait in the same queue. They
are proposed after the writes of their batch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from raftsql.engine.apply import MAX_BATCH_ENTRIES
from raftsql.engine.statements.cost import MAX_CHEAP_BYTES, MAX_CHEAP_STATEMENTS
from raftsql.engine.writes import chunks
from raftsql.engine.writes.pipeline import Executed
from raftsql.raft.ready import DropReason, ProposalDropped
from raftsql.replica.requests import StatementCheck, Write, is_abandoned, not_leader, out_of_time
from raftsql.sql.commands import REQUIRED_CLUSTER_VERSION, CommandKind, ErrorCode, encode_command

if TYPE_CHECKING:
    from raftsql.replica.replica import Replica

MAX_BATCH_MS: Final = 50
"""Time budget for executing one batch, in milliseconds.

Writes that have not started when the budget runs out are requeued.
"""

_CAN_SHARE: Final = frozenset(
    {
        CommandKind.WRITE,
        CommandKind.OPEN_SESSION,
        CommandKind.CLOSE_SESSION,
        CommandKind.QUERY_OUTCOME,
    }
)
"""Command kinds that may be reordered with later writes in the same batch.

A command of any other kind ends its batch.
"""


class WriteBatcher:
    """Executes and proposes one batch of writes at a time."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._node, self._io = replica.node, replica.io
        self.executing: list[Write] = []
        """The batch that is being executed and is not in the log yet."""
        self._last_index = 0
        """The log index of the last write that was executed and proposed in this term."""
        self._after_batch: list[Callable[[], None]] = []

    @property
    def can_start(self) -> bool:
        """Whether the database is up to date with the log, and no batch is executing."""
        log = self._node.log
        return log.applied == log.last.index and not (
            self.executing or self._replica.chunks.is_busy
        )

    @property
    def awaits_commit(self) -> bool:
        """Whether some entries of the proposed batch are still uncommitted.

        The batch must be applied as a whole. Applying only the committed entries would roll back
        the writes that were executed for the remaining entries.
        """
        log = self._node.log
        return min(log.committed, log.stored) < self._last_index

    def after_batch(self, call: Callable[[], None]) -> None:
        """Schedule `call` to run after the executing batch has been proposed or rejected."""
        self._after_batch.append(call)

    def start(self) -> None:
        """Execute the next batch of queued writes, and then propose it."""
        replica = self._replica
        batch = replica.writes.take(max_entries=MAX_BATCH_ENTRIES, max_bytes=chunks.CHUNK_BYTES)
        for count, write in enumerate(batch, start=1):
            if write.kind not in _CAN_SHARE:
                replica.writes.put_back(batch[count:])
                del batch[count:]
                break
        self.executing = batch
        writes = [write for write in batch if write.kind is CommandKind.WRITE]
        if not writes:
            self._executed(batch, [])
            return
        execute = partial(self._execute, writes, replica.next_clock())
        done = partial(self._executed, batch)
        commands = self._io.on_database(execute, done, short=self._is_cheap(writes))
        if commands is not None:
            done(commands)

    def propose_directly(self, write: Write) -> None:
        """Propose a command without waiting for the log to be applied, on a stuck leader."""
        proposal = self._replica.propose([write], [self._command(write)])
        if isinstance(proposal, ProposalDropped):
            write.reply.rejected(*_rejection(proposal))

    def _is_cheap(self, writes: list[Write]) -> bool:
        if len(writes) > MAX_CHEAP_STATEMENTS:
            return False
        if sum(len(write.body) for write in writes) > MAX_CHEAP_BYTES:
            return False
        is_cheap = self._io.machine.pipeline.is_cheap_request
        return all(is_cheap(write.work, write.body, write.settings) for write in writes)

    def _execute(self, writes: list[Write], clock_ms: int) -> list[Executed | None]:
        """Execute `writes` in order until the batch is full, and return the resulting commands.

        The list contains None for a write that was cancelled or timed out before it started. This
        method may run in the writer thread.
        """
        io, pipeline = self._io, self._io.machine.pipeline
        commands: list[Executed | None] = []
        end_ms = io.now_ms() + MAX_BATCH_MS
        for write in writes:
            now_ms = io.now_ms()
            if commands and (now_ms > end_ms or not pipeline.has_room):
                break
            if is_abandoned(write, now_ms):
                commands.append(None)
                continue
            check = StatementCheck(write, io.now_ms, io.watch_disk())
            commands.append(pipeline.execute(write, clock_ms=clock_ms, seed=io.seed(), check=check))
        return commands

    def _executed(self, batch: list[Write], commands: list[Executed | None]) -> None:
        if batch is not self.executing:
            return  # `abort` has already rejected the batch.
        propose = partial(self._propose_batch, batch, commands)
        if commands and (first := commands[0]) is not None and first.chunks is not None:
            self._replica.chunks.start(first, lambda: batch is self.executing, propose)
        else:
            propose()

    def _propose_batch(self, batch: list[Write], commands: list[Executed | None]) -> None:
        self.executing = []
        writes: list[Write] = []
        payloads: list[bytes] = []
        others: list[Write] = []
        remaining = commands[::-1]
        for number, write in enumerate(batch):
            if write.kind is not CommandKind.WRITE:
                if self._is_enabled(write):
                    others.append(write)
            elif not remaining:
                self._replica.writes.put_back(batch[number:])
                break
            elif (command := remaining.pop()) is not None:
                writes.append(write)
                payloads.append(command.payload)
            else:
                error_code, reason = out_of_time("the write finished", cancelled=write.cancelled)
                write.reply.rejected(error_code, f"{reason}, so it was rolled back")
        if writes or others:
            self._propose(writes, others, payloads + [self._command(other) for other in others])
        self._finish()

    def _is_enabled(self, write: Write) -> bool:
        """Return whether every member can apply a command. Otherwise, reject the command."""
        required, current = REQUIRED_CLUSTER_VERSION[write.kind], self._io.machine.cluster.version
        if required > current:
            write.reply.rejected(
                ErrorCode.BAD_REQUEST,
                f"{write.kind.name} requires cluster version {required}, but the cluster version is"
                f" {current}; upgrade and start every node that `raftsql members` lists",
            )
        return required <= current

    def _command(self, write: Write) -> bytes:
        return encode_command(
            write.kind, write.body, clock_ms=self._replica.next_clock(), seed=self._io.seed(),
            settings=write.settings, session=write.session, sequence=write.sequence,
            acknowledged=write.acknowledged,
        )  # fmt: skip

    def _propose(self, writes: list[Write], others: list[Write], payloads: list[bytes]) -> None:
        proposal = self._replica.propose(writes + others, payloads)
        if isinstance(proposal, ProposalDropped):
            self._roll_back()
            for write in writes + others:
                write.reply.rejected(*_rejection(proposal))
        else:
            self._last_index = proposal.first + len(writes) - 1

    def abort(self, error_code: ErrorCode, reason: str) -> None:
        """Roll back the batch in flight, because this node can no longer lead.

        An executing batch is interrupted and rejected. A proposed batch may still be committed by
        the next leader, and this node then replays it like any other entry.
        """
        batch, self.executing = self.executing, []
        for write in batch:
            write.cancelled = True
            write.reply.rejected(error_code, reason)
        if batch or self._last_index > self._node.log.applied:
            self._roll_back()
        self._last_index = 0
        self._finish()

    def _roll_back(self) -> None:
        self._io.on_database(lambda: self._io.machine.pipeline.discard(), short=False)

    def _finish(self) -> None:
        calls, self._after_batch = self._after_batch, []
        for call in calls:
            call()
        self._replica.scheduler.batch_finished()


def _rejection(dropped: ProposalDropped) -> tuple[ErrorCode, str]:
    """Convert the reason for a dropped proposal to an error code and message for the client."""
    match dropped.reason:
        case DropReason.NOT_LEADER | DropReason.NO_LEADER:
            return ErrorCode.NOT_LEADER, not_leader(dropped.leader)
        case DropReason.TRANSFERRING:
            return ErrorCode.NOT_LEADER, "leadership is being transferred"
        case _:
            return ErrorCode.OVERLOADED, dropped.reason.value
