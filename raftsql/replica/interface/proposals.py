"""Commands and reads that the node issues itself, as coroutines."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftsql.engine.queries.reader import ConnectionCounters, RowPage
from raftsql.replica.replica import Replica
from raftsql.replica.requests import CommandReply, Read, RequestError, RequestStage, Write
from raftsql.sql.commands import CommandKind
from raftsql_common.request_options import Consistency, StatementOptions
from raftsql_common.stored_types import ErrorCode, Settings

RETRY_MS: Final = 20


class Preemption(NamedTuple):
    """Permission for a command to roll back the transaction that keeps it waiting."""

    after_seconds: float
    reason: str
    """The explanation that the transaction's client receives."""


class FutureReply:
    """A `Reply` that resolves a future with the log index and the encoded result or rows."""

    def __init__(self) -> None:
        self.future: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()

    def result(self, payload: bytes, index: int) -> None:
        if not self.future.done():
            self.future.set_result((index, payload))

    def page(self, page: RowPage, index: int, age_ms: int) -> None:
        if page.more is not None:
            page.more.close()
        self.result(page.rows, index)

    def executing(self) -> None:
        pass

    def ping(self) -> None:
        pass

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        if not self.future.done():
            self.future.set_exception(RequestError(error_code, message))


class _CommitObserver:
    """Resolves a reply as soon as its write is committed."""

    def __init__(self, reply: FutureReply) -> None:
        self._reply = reply
        self._index = 0

    def reached(self, stage: RequestStage, index: int = 0) -> None:
        if stage is RequestStage.PROPOSED:
            self._index = index
        elif stage is RequestStage.COMMITTED:
            self._reply.result(b"", self._index)


class Proposals:
    """Submits the node's own requests. Each coroutine raises RequestError if its request fails."""

    def __init__(self, replica: Replica, wake: Callable[[], None]) -> None:
        self._replica = replica
        self._now_ms = replica.io.now_ms
        self._wake = wake

    async def apply(
        self,
        kind: CommandKind,
        body: bytes,
        seconds: float,
        settings: Settings = Settings.FOREIGN_KEYS,
        preemption: Preemption | None = None,
    ) -> tuple[int, bytes]:
        """Wait until a command is applied, and return its log index and encoded result."""
        reply = FutureReply()
        write = Write(kind, body, reply, settings=settings, deadline_ms=self._deadline_ms(seconds))
        return await self._submit(write, reply, preemption)

    async def commit(
        self, kind: CommandKind, body: bytes, seconds: float, preemption: Preemption
    ) -> int:
        """Wait until a command is committed, and return its log index.

        Unlike `apply`, this method also returns on a leader that is unable to apply the command.
        """
        reply = FutureReply()
        write = Write(
            kind,
            body,
            CommandReply(rejected=reply.rejected),
            deadline_ms=self._deadline_ms(seconds),
            observer=_CommitObserver(reply),
        )
        index, _ = await self._submit(write, reply, preemption)
        return index

    async def _submit(
        self, write: Write, reply: FutureReply, preemption: Preemption | None
    ) -> tuple[int, bytes]:
        self._replica.write(write)
        self._wake()
        if preemption is None:
            return await reply.future
        timer = asyncio.get_running_loop().call_later(
            preemption.after_seconds, self._unlock, preemption.reason
        )
        try:
            return await reply.future
        finally:
            timer.cancel()

    async def quorum_read(self, sql: str, parameters: Sequence[str], seconds: float) -> bytes:
        """Return the encoded rows of a query whose consistency doesn't depend on clocks.

        Raft rejects its pending reads whenever the leader changes, even in a planned transfer. The
        read is therefore repeated until a leader confirms it or `seconds` have passed.
        """
        deadline_ms = self._now_ms() + int(seconds * 1000)
        while True:
            reply = FutureReply()
            options = StatementOptions(consistency=Consistency.QUORUM)
            read = Read(sql, list(parameters), reply, options=options, deadline_ms=deadline_ms)
            try:
                return await self._read(read, reply)
            except RequestError as error:
                is_late = self._now_ms() + RETRY_MS >= deadline_ms
                if error.error_code is not ErrorCode.NOT_LEADER or is_late:
                    raise
            await asyncio.sleep(RETRY_MS / 1000)

    async def stale_read(self, sql: str, user: int, seconds: float) -> bytes:
        """Return the encoded rows of a query on this node's current data."""
        reply = FutureReply()
        counters = ConnectionCounters(user=user)
        deadline_ms = self._deadline_ms(seconds)
        options = StatementOptions(consistency=Consistency.STALE)
        read = Read(sql, None, reply, options=options, counters=counters, deadline_ms=deadline_ms)
        return await self._read(read, reply)

    async def _read(self, read: Read, reply: FutureReply) -> bytes:
        self._replica.read(read)
        self._wake()
        _, rows = await reply.future
        return rows

    def _unlock(self, reason: str) -> None:
        self._replica.scheduler.revoke_lock_holder(reason)
        self._wake()

    def _deadline_ms(self, seconds: float) -> int:
        return self._now_ms() + int(seconds * 1000) if seconds else 0
