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
from typing import Final

from msgspec import Struct

from raftsql.engine.apply import MAX_BATCH_ENTRIES
from raftsql.engine.statements.cost import MAX_CHEAP_BYTES, MAX_CHEAP_STATEMENTS
from raftsql.engine.writes import chunks
from raftsql.engine.writes.pipeline import Executed
from raftsql.raft.node import Node
from raftsql.raft.ready import DropReason, ProposalDropped
from raftsql.replica.requests import (
    PendingWrites,
    StatementCheck,
    Write,
    is_abandoned,
    not_leader,
    out_of_time,
)
from raftsql.replica.write_queue.io import WriterIO
from raftsql.replica.write_queue.lock import Turn, WriteLock
from raftsql.replica.write_queue.proposer import Proposer
from raftsql.sql.commands import REQUIRED_CLUSTER_VERSION, CommandKind, ErrorCode, encode_command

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


class _Executing(Struct, eq=False):
    """A batch that is not in the log yet."""

    writes: list[Write]
    followups: list[Callable[[], None]] = []
    """The calls to make after the batch has been proposed or rejected."""


class _Replicating(Struct, frozen=True):
    """A batch that is in the log, but not applied yet."""

    last_executed: int
    """The index of the last command that was executed before it was proposed."""
    last: int


class WriteBatcher:
    """Executes and proposes one batch of writes at a time, while it holds the write lock."""

    turn = Turn.BATCH

    def __init__(
        self, node: Node, io: WriterIO, lock: WriteLock, proposer: Proposer, writes: PendingWrites
    ) -> None:
        self._node = node
        self._io = io
        self._lock = lock
        self._proposer = proposer
        self._writes = writes
        self._batch: _Executing | _Replicating | None = None
        lock.request(self)

    @property
    def has_work(self) -> bool:
        return bool(self._writes.queued)

    @property
    def can_execute(self) -> bool:
        return self._proposer.is_drained

    @property
    def awaits_commit(self) -> bool:
        """Whether some entries of the proposed batch are still uncommitted.

        The batch must be applied as a whole. Applying only the committed entries would roll back
        the writes that were executed for the remaining entries.
        """
        batch, log = self._batch, self._node.log
        return (
            isinstance(batch, _Replicating) and min(log.committed, log.stored) < batch.last_executed
        )

    def between_batches(self, call: Callable[[], None]) -> None:
        """Run `call` now, or else after the executing batch has been proposed or rejected.

        An executing batch has already been assigned the next log indexes.
        """
        if isinstance(self._batch, _Executing):
            self._batch.followups.append(call)
        else:
            call()

    def lock_granted(self, _inline_until_ms: int) -> None:
        """Execute the next batch of queued writes, and then propose it."""
        taken = self._writes.take(max_entries=MAX_BATCH_ENTRIES, max_bytes=chunks.CHUNK_BYTES)
        for count, write in enumerate(taken, start=1):
            if write.kind not in _CAN_SHARE:
                self._writes.put_back(taken[count:])
                del taken[count:]
                break
        batch = self._batch = _Executing(taken)
        writes = [write for write in taken if write.kind is CommandKind.WRITE]
        if not writes:
            self._executed(batch, [])
            return
        execute = partial(self._execute, writes, self._proposer.next_clock())
        done = partial(self._executed, batch)
        commands = self._io.on_database(execute, done, short=self._is_cheap(writes))
        if commands is not None:
            done(commands)

    def propose_directly(self, write: Write) -> None:
        """Propose a command without waiting for the log to be applied, on a stuck leader."""
        proposal = self._proposer.propose([write], [self._command(write)])
        if isinstance(proposal, ProposalDropped):
            write.reply.rejected(*_rejection(proposal))

    def _is_cheap(self, writes: list[Write]) -> bool:
        if len(writes) > MAX_CHEAP_STATEMENTS:
            return False
        if sum(len(write.body) for write in writes) > MAX_CHEAP_BYTES:
            return False
        return all(map(self._io.machine.pipeline.is_cheap_request, writes))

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

    def _executed(self, batch: _Executing, commands: list[Executed | None]) -> None:
        if batch is not self._batch:
            return  # `abort` has already rejected the batch.
        propose = partial(self._propose_batch, batch, commands)
        if commands and (first := commands[0]) is not None and first.chunks is not None:
            self._proposer.start_chunks(first, lambda: batch is self._batch, propose)
        else:
            propose()

    def _propose_batch(self, batch: _Executing, commands: list[Executed | None]) -> None:
        self._batch = None
        writes: list[Write] = []
        payloads: list[bytes] = []
        others: list[Write] = []
        remaining = commands[::-1]
        for number, write in enumerate(batch.writes):
            if write.kind is not CommandKind.WRITE:
                if self._is_enabled(write):
                    others.append(write)
            elif not remaining:
                self._writes.put_back(batch.writes[number:])
                break
            elif (command := remaining.pop()) is not None:
                writes.append(write)
                payloads.append(command.payload)
            else:
                error_code, reason = out_of_time("the write finished", cancelled=write.cancelled)
                write.reply.rejected(error_code, f"{reason}, so it was rolled back")
        if writes or others:
            self._propose(writes, others, payloads + [self._command(other) for other in others])
        if self._batch is None:
            self._release()
        for call in batch.followups:
            call()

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
            write.kind, write.body, clock_ms=self._proposer.next_clock(), seed=self._io.seed(),
            settings=write.settings, session=write.session, sequence=write.sequence,
            acknowledged=write.acknowledged,
        )  # fmt: skip

    def _propose(self, writes: list[Write], others: list[Write], payloads: list[bytes]) -> None:
        proposal = self._proposer.propose(writes + others, payloads)
        if isinstance(proposal, ProposalDropped):
            self._roll_back()
            for write in writes + others:
                write.reply.rejected(*_rejection(proposal))
        else:
            before = proposal.first - 1
            self._batch = _Replicating(before + len(writes), before + len(payloads))

    def applied(self) -> None:
        """Release the write lock if the proposed batch has been applied."""
        if isinstance(self._batch, _Replicating) and self._batch.last <= self._node.log.applied:
            self._batch = None
            self._release()

    def abort(self, error_code: ErrorCode, reason: str) -> None:
        """Roll back the batch in flight, because this node can no longer lead.

        An executing batch is interrupted and rejected. A proposed batch may still be committed by
        the next leader, and this node then replays it like any other entry.
        """
        batch, self._batch = self._batch, None
        self._release()
        if isinstance(batch, _Executing):
            for write in batch.writes:
                write.cancelled = True
                write.reply.rejected(error_code, reason)
            self._roll_back()
            for call in batch.followups:
                call()
        elif batch is not None and batch.last_executed > self._node.log.applied:
            self._roll_back()

    def _roll_back(self) -> None:
        self._io.on_database(lambda: self._io.machine.pipeline.discard(), short=False)

    def _release(self) -> None:
        """Release the write lock if a batch holds it, and take a place for the next batch."""
        if self._lock.holder is self:
            self._lock.release(self)
            self._lock.request(self)


def _rejection(dropped: ProposalDropped) -> tuple[ErrorCode, str]:
    """Convert the reason for a dropped proposal to an error code and message for the client."""
    match dropped.reason:
        case DropReason.NOT_LEADER | DropReason.NO_LEADER:
            return ErrorCode.NOT_LEADER, not_leader(dropped.leader)
        case DropReason.TRANSFERRING:
            return ErrorCode.NOT_LEADER, "leadership is being transferred"
        case _:
            return ErrorCode.OVERLOADED, dropped.reason.value
