"""Group commit: executes queued autocommit writes in batches and proposes them to Raft.

A batch is executed on the leader's database (`engine/writes/pipeline.py`), and then proposed like a
transaction's COMMIT (`commits.py`). Only one batch is being replicated at a time. Writes that
arrive in the meantime form the next batch, so batching needs no timer and a single write never
waits.

Cheap writes may execute on top of transactions that are being replicated. Any other batch starts
when the whole log is applied. A new leader therefore applies its whole log before it executes
anything, and readers never wait for a long write.

A request that is too large for one log entry is a batch of its own, and is proposed in chunks.

Commands that are not executed first, such as OPEN_SESSION or VACUUM, wait in the same queue. They
are proposed after the writes of their batch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Final

from msgspec import Struct

from raftsql.engine.apply import MAX_BATCH_ENTRIES
from raftsql.engine.errors import OverBudget
from raftsql.engine.writes import chunks
from raftsql.engine.writes.pipeline import Executed
from raftsql.raft.ready import DropReason, ProposalDropped
from raftsql.replica.requests import (
    PendingWrites,
    StatementCheck,
    Write,
    is_abandoned,
    not_leader,
    out_of_time,
    reject_as_suspect,
)
from raftsql.replica.write_queue.commits import PendingCommits
from raftsql.replica.write_queue.io import WriterIO
from raftsql.replica.write_queue.lock import Turn, WriteLock
from raftsql.replica.write_queue.proposer import Proposer
from raftsql.sql.commands import REQUIRED_CLUSTER_VERSION, CommandKind, ErrorCode, encode_command
from raftsql.sql.cost import MAX_CHEAP_BYTES, MAX_CHEAP_STATEMENTS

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


class _Batch(Struct, eq=False):
    """A batch that is not in the log yet."""

    writes: list[Write]
    followups: list[Callable[[], None]] = []
    """The calls to make after the batch has been proposed or rejected."""


class WriteBatcher:
    """Executes and proposes one batch of writes at a time, while it holds the write lock."""

    turn = Turn.BATCH

    def __init__(
        self,
        io: WriterIO,
        lock: WriteLock,
        proposer: Proposer,
        commits: PendingCommits,
        writes: PendingWrites,
    ) -> None:
        self._io = io
        self._lock = lock
        self._proposer = proposer
        self._commits = commits
        self._writes = writes
        self._batch: _Batch | None = None
        self.take_place()

    def take_place(self) -> None:
        """Queue for the next batch, unless the previous batch is not committed yet."""
        if not (self._lock.has_batch or self._commits.is_replicating_batch):
            self._lock.request(self)

    @property
    def has_work(self) -> bool:
        return bool(self._writes.queued)

    @property
    def can_execute(self) -> bool:
        if not self._commits.is_replicating:  # Applying the log takes only a moment.
            return self._proposer.is_drained
        first = self._writes.queued[0]
        return self._may_join(first) and self._commits.admits(first.settings)

    def _may_join(self, write: Write) -> bool:
        """Return whether `write` may execute on top of other commits."""
        is_small_write = write.kind is CommandKind.WRITE and not chunks.needs_chunks(write.body)
        return is_small_write and self._is_cheap([write])

    def between_batches(self, call: Callable[[], None]) -> None:
        """Run `call` now, or else after the executing batch has been proposed or rejected.

        An executing batch has already been assigned the next log indexes.
        """
        if self._batch is not None:
            self._batch.followups.append(call)
        else:
            call()

    def lock_granted(self, _inline_until_ms: int) -> None:
        """Execute the next batch of queued writes, and then propose it."""
        taken = self._take()
        batch = self._batch = _Batch(taken)
        writes = [write for write in taken if write.kind is CommandKind.WRITE]
        if not writes:
            self._executed(batch, [])
            return
        is_cheap = self._is_cheap(writes)
        execute = partial(self._execute, writes, self._proposer.next_clock(), is_cheap=is_cheap)
        done = partial(self._executed, batch)
        commands = self._io.on_database(execute, done, short=is_cheap)
        if commands is not None:
            done(commands)

    def _take(self) -> list[Write]:
        """Remove the next batch from the queue. `can_execute` has checked its first write."""
        if self._commits:
            taken = self._writes.take(max_entries=MAX_CHEAP_STATEMENTS, max_bytes=MAX_CHEAP_BYTES)
            count = len(list(takewhile(self._may_join, taken[1:]))) + 1
        else:
            taken = self._writes.take(max_entries=MAX_BATCH_ENTRIES, max_bytes=chunks.CHUNK_BYTES)
            count = len(list(takewhile(lambda write: write.kind in _CAN_SHARE, taken))) + 1
        self._writes.put_back(taken[count:])
        return taken[:count]

    def propose_directly(self, write: Write) -> None:
        """Propose a command without waiting for the log to be applied, on a stuck leader."""
        proposal = self._proposer.propose([write], [self._command(write)])
        if isinstance(proposal, ProposalDropped):
            write.reply.rejected(*_rejection(proposal))

    def _is_cheap(self, writes: list[Write]) -> bool:
        if len(writes) > MAX_CHEAP_STATEMENTS or any(write.exceeded_budget for write in writes):
            return False
        if sum(len(write.body) for write in writes) > MAX_CHEAP_BYTES:
            return False
        return all(map(self._io.machine.pipeline.is_cheap_request, writes))

    def _execute(
        self, writes: list[Write], clock_ms: int, *, is_cheap: bool
    ) -> list[Executed | None]:
        """Execute `writes` in order until the batch is full, and return the resulting commands.

        The list contains None for a write that was cancelled or timed out before it started. A
        cheap batch ends before a write that exceeds its budget. This method may run in the writer
        thread.
        """
        if not is_cheap:
            return self._execute_without_replay(writes, clock_ms)
        commands: list[Executed | None] = []
        fill = partial(self._fill, commands, writes, clock_ms)
        if isinstance(self._io.machine.pipeline.within_budget(fill, self._io.now_ms), OverBudget):
            writes[len(commands)].exceeded_budget = True
        return commands

    def _execute_without_replay(self, writes: list[Write], clock_ms: int) -> list[Executed | None]:
        """Execute a batch that this node can apply with a plain COMMIT.

        A failed write can roll back the earlier ones and empty the caches that made them fast. A
        replay would have no time limit, so they execute again instead. The failed write may have
        depended on them, so it returns to the queue. If it has timed out, it gets no more time.
        """
        io, pipeline = self._io, self._io.machine.pipeline
        while True:
            commands: list[Executed | None] = []
            started_ms = self._fill(commands, writes, clock_ms)
            earlier = [command for command in commands[:-1] if command is not None]
            if pipeline.is_open or not earlier:
                return commands
            pipeline.withdraw(earlier[0])
            *writes, failed = writes[: len(commands)]
            if (spent_ms := io.now_ms() - started_ms) > failed.limits.timeout_ms:
                failed.spent_ms = spent_ms

    def _fill(self, commands: list[Executed | None], writes: list[Write], clock_ms: int) -> int:
        """Add to `commands` until the batch is full. Return the start time of the last write."""
        io, pipeline = self._io, self._io.machine.pipeline
        started_ms = io.now_ms()
        end_ms = started_ms + MAX_BATCH_MS
        for write in writes:
            now_ms = io.now_ms()
            if commands and (now_ms > end_ms or not pipeline.has_room):
                break
            if is_abandoned(write, now_ms):
                commands.append(None)
                continue
            check = StatementCheck(write, io.now_ms, io.watch_disk())
            check.extend(-write.spent_ms)
            started_ms = now_ms
            commands.append(pipeline.execute(write, clock_ms=clock_ms, seed=io.seed(), check=check))
        return started_ms

    def _executed(self, batch: _Batch, commands: list[Executed | None]) -> None:
        if batch is not self._batch:
            return  # `abort` has already rejected the batch.
        propose = partial(self._propose_batch, batch, commands)
        if commands and (first := commands[0]) is not None and first.chunks is not None:
            self._proposer.start_chunks(first, lambda: batch is self._batch, propose)
        else:
            propose()

    def _propose_batch(self, batch: _Batch, commands: list[Executed | None]) -> None:
        self._batch = None
        writes: list[Write] = []
        executed: list[Executed] = []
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
                executed.append(command)
            else:
                error_code, reason = out_of_time("the write finished", cancelled=write.cancelled)
                write.reply.rejected(error_code, f"{reason}, so it was rolled back")
        if writes or others:
            self._propose(writes, others, executed)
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

    def _propose(self, writes: list[Write], others: list[Write], executed: list[Executed]) -> None:
        more = [self._command(other) for other in others]
        if dropped := self._commits.propose(self.turn, writes + others, executed, more):
            if executed:
                withdraw = partial(self._io.machine.pipeline.withdraw, executed[0])
                self._io.on_database(withdraw, short=False)
            for write in writes + others:
                write.reply.rejected(*_rejection(dropped))

    def abort(self, error_code: ErrorCode, reason: str, *, is_deposed: bool = False) -> None:
        """Interrupt and reject the executing batch, because this node can no longer lead."""
        batch, self._batch = self._batch, None
        if batch is None:
            return
        self._release()
        for write in batch.writes:
            if is_deposed and write.session:  # Only a session can resolve an unknown outcome.
                reject_as_suspect(write)
            else:
                write.cancelled = True
                write.reply.rejected(error_code, reason)
        self._io.on_database(lambda: self._io.machine.pipeline.discard(), short=False)
        for call in batch.followups:
            call()

    def _release(self) -> None:
        self._lock.release(self)
        self.take_place()


def _rejection(dropped: ProposalDropped) -> tuple[ErrorCode, str]:
    """Convert the reason for a dropped proposal to an error code and message for the client."""
    match dropped.reason:
        case DropReason.NOT_LEADER | DropReason.NO_LEADER:
            return ErrorCode.NOT_LEADER, not_leader(dropped.leader)
        case DropReason.TRANSFERRING:
            return ErrorCode.NOT_LEADER, "leadership is being transferred"
        case _:
            return ErrorCode.OVERLOADED, dropped.reason.value
