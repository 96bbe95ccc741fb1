"""A cluster in memory, without sockets or threads, whose database is a list of values."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any, Final
from unittest.mock import patch

from raftsql_common import frames
from raftsql_common.stored_types import ErrorCode
from raftsql_driver.connection import aio, blocking
from raftsql_driver.network.cluster import BaseCluster
from raftsql_driver.steps import Request, Send, Wait
from tests.driver import scripted
from tests.driver.fake import decode_statement

URL: Final = "raftsql://127.0.0.1:1/"


class Memory(BaseCluster):
    """The transport of either driver, and the node behind it. It has no write lock."""

    is_current = True

    def __init__(self, seed: int) -> None:
        super().__init__(blocking.parse(URL))
        self._random = Random(seed)
        self.loop: asyncio.AbstractEventLoop | None = None
        self.stored: list[Any] = []
        self.transactions: dict[int, list[Any]] = {}
        """The values and the savepoints' names of each open transaction, in order."""

    def send(self, step: Request | Send) -> Any:
        """Execute a request. The response also serves as its ticket."""
        step.serial = 1
        match frame := step.frame:
            case frames.OpenWriteSession():
                return scripted.opened()
            case frames.Rollback():
                self.transactions.pop(frame.transaction, None)
                return scripted.done(0)
            case frames.Run(transaction=0):
                return self._run(frame, self.stored)
            case frames.Run(begin=begin) if begin:
                self.transactions.setdefault(frame.transaction, [])
        if frame.transaction not in self.transactions:
            return scripted.error_response(ErrorCode.TRANSACTION_ABORTED)
        if isinstance(frame, frames.Run):
            return self._run(frame, self.transactions[frame.transaction])
        self.stored += [v for v in self.transactions.pop(frame.transaction) if type(v) is int]
        return scripted.done(0)

    def _run(self, run: frames.Run, log: list[Any]) -> Any:
        statement = decode_statement(run.body)
        match statement.sql.split():
            case ["SELECT", *_]:
                return scripted.page([1])
            case ["INSERT", *_]:
                log.append(statement.parameters[0])
            case ["SAVEPOINT", name]:
                log.append(name)
            case [*_, name] if name != "IMMEDIATE" and name not in log:
                return scripted.rejection(ErrorCode.SQL, 1, f"no such savepoint: {name}")
            case ["RELEASE", *_, name]:
                start = log.index(name)
                log[start:] = [value for value in log[start:] if type(value) is int]
            case ["ROLLBACK", *_, name]:
                del log[log.index(name) + 1 :]
        return scripted.done()

    request = send

    def wait(self, step: Wait) -> Any:
        return step.ticket

    def defer(self, call: Callable[[], None]) -> None:
        if self.loop is None:
            call()
        else:
            self.loop.call_soon(call)


class AsyncMemory(Memory):
    """Lets other tasks run for a random time while a request is in flight."""

    def begin(self, _: Request) -> None:
        pass

    async def poll(self) -> None:
        self.loop = asyncio.get_running_loop()

    connect = poll

    async def request(self, step: Request) -> Any:
        response = self.send(step)
        for _ in range(self._random.randrange(5)):
            await asyncio.sleep(0)
        return response

    async def wait(self, step: Wait) -> Any:
        return step.ticket


@contextmanager
def installed(cluster: Callable[[], Memory]) -> Iterator[None]:
    """Make the new connections of both drivers use the result of `cluster`."""

    def connected(*_: object) -> Memory:
        return cluster()

    with ExitStack() as stack:
        for module, kind in (blocking, Memory), (aio, AsyncMemory):
            steps = {Request: kind.request, Send: kind.send, Wait: kind.wait}
            stack.enter_context(patch.dict(module._PERFORM, steps))
            stack.enter_context(patch.object(module, "shared_cluster", connected))
        stack.enter_context(patch.object(blocking, "connected", connected))
        yield
