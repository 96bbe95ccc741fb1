"""What an administrator does from the page: the calls of the command line, with the same
authorization and the same audit log."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.responses import Response

from raftsql.console.login import ConsoleRequest, Session
from raftsql.http.errors import (
    Problem,
    bad_request,
    busy,
)
from raftsql.http.messages import (
    JsonResponse,
    ResponseAborted,
    StreamedResponse,
    while_connected,
)
from raftsql.net.auth import CallRefused
from raftsql.net.metrics import shortened
from raftsql.server.archive import ArchiveError, LoggedWrite, format_time, newest_writes
from raftsql.server.archiver import run_in_daemon
from raftsql.server.status import on_one_line
from raftsql_proto import admin_pb2

if TYPE_CHECKING:
    from raftsql.console.app import Console

CALLS_MAX: Final = 4
"""Calls of administrators that a node works on at the same time."""
WRITES_MAX: Final = 50
"""Lines of the history."""
STATEMENT_MAX: Final = 200
"""Characters of a statement in it."""
HISTORY_SECONDS: Final = 10.0
"""After this no further piece of the archive is read: one that names a table may be far back."""


class Transfer(msgspec.Struct):
    """The node that shall lead; 0 is the most up-to-date one."""

    to: int = 0


class Add(msgspec.Struct):
    """A member that becomes a voter or a learner; 0 is a node that is not a member yet."""

    node_id: int = 0
    learner: bool = False


class Unlock(msgspec.Struct):
    """The number of the transaction to roll back; 0 is the one that has the writer."""

    transaction: int = 0


class Remove(msgspec.Struct):
    node_id: int


async def transfer(request: ConsoleRequest) -> Response:
    message = admin_pb2.TransferRequest(node=_number(request.body.to))
    reply = await _call(request, "Transfer", message)
    text = f"node {reply.leader} leads" if reply.leader else "leadership was transferred"
    request.console.monitor.record("transfer", f"leadership was transferred: {text}")
    return JsonResponse({"text": text})


async def add(request: ConsoleRequest) -> Response:
    """Make a member a voter or a learner. A new node joins by itself."""
    given = request.body
    if not given.node_id:
        where = request.console.host.settings.advertise
        raise Problem(
            409, "conflict",
            "a node joins by itself: start it with "
            f"`raftsql serve --join {where}` on its machine, and it appears here",
        )  # fmt: skip
    message = admin_pb2.AddMemberRequest(node=_number(given.node_id), learner=given.learner)
    await _call(request, "AddMember", message)
    has = "has no vote" if given.learner else "has a vote"
    return JsonResponse({"text": f"node {given.node_id} {has} now"})


async def remove(request: ConsoleRequest) -> Response:
    message = admin_pb2.RemoveMemberRequest(node=_number(request.body.node_id))
    await _call(request, "RemoveMember", message)
    text = f"node {request.body.node_id} was removed; its number is not used again"
    return JsonResponse({"text": text})


async def unlock(request: ConsoleRequest) -> Response:
    message = admin_pb2.UnlockRequest(transaction=_number(request.body.transaction))
    reply = await _call(request, "Unlock", message)
    text = "the transaction was rolled back" if reply.json else "the transaction has already ended"
    return JsonResponse({"text": text})


async def snapshot(request: ConsoleRequest) -> Response:
    reply = await _call(request, "Compact", admin_pb2.CompactRequest())
    text = (
        f"the database is durable up to entry {reply.durable_upto}; "
        f"the log begins after entry {reply.dropped_upto}"
    )
    request.console.monitor.record("snapshot", f"taken from the console: {text}")
    return JsonResponse({"text": text})


async def verify(request: ConsoleRequest) -> Response:
    """Compare the rows of all nodes."""
    reply = await _call(request, "Verify", admin_pb2.VerifyRequest())
    report = json.loads(reply.json)
    if not report["equal"]:
        text = "the nodes DIFFER"
    elif not report["complete"]:
        text = "the nodes that answered are equal; the others could not be asked"
    else:
        text = "all nodes are equal"
    return JsonResponse({"text": f"at entry {report['index']}: {text}"})


async def backup(request: ConsoleRequest) -> Response:
    """Send this node's database as a file."""
    parts = request.console.admin.stream(
        "Backup", admin_pb2.BackupRequest(), request.session.caller, request.peer
    )
    try:
        first = await while_connected(request.http.receive, _first_bytes(parts))
    except BaseException:
        await parts.aclose()
        raise
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H-%M-%SZ")
    headers = {
        "content-disposition": f'attachment; filename="raftsql-{now}.db"',
        "content-length": str(first.size_bytes),
    }
    return StreamedResponse(
        _file(first, parts, request.session),
        "application/vnd.sqlite3",
        headers,
        until=request.session.ended,
        done=parts.aclose,
    )


async def _first_bytes(parts: AsyncGenerator[Any, None]) -> Any:
    """Return the first part with data: an error before it can still be reported."""
    async for part in parts:
        if part.data:
            return part
    raise Problem(500, "failed", "the backup ended before it began")


async def _file(
    first: Any, parts: AsyncGenerator[Any, None], session: Session
) -> AsyncGenerator[bytes, None]:
    yield first.data
    try:
        async for part in parts:
            session.touched = monotonic()  # A large file takes longer than the login timeout.
            yield part.data
    except CallRefused as ended:
        raise ResponseAborted from ended


async def archive(request: ConsoleRequest) -> Response:
    """Return which moments the archive has, and the newest writes that name a table, or all."""
    table = request.http.query_params.get("table", "")
    with _counted(request.console):
        found = await while_connected(request.http.receive, _history(request.console, table))
    return JsonResponse(found)


async def _history(console: Console, table: str) -> dict[str, Any]:
    """Read the archive piece by piece, in threads, since a store may be slow."""
    if console.host.archiver is None:
        raise Problem(409, "conflict", "the cluster has no archive (the setting archive_to)")
    until, is_whole = monotonic() + HISTORY_SECONDS, True
    since_ms, found = 0, list[LoggedWrite]()
    try:
        there = await console.host.archiver.list_archive()
        moments = await run_in_daemon(there.extent)
        pieces = newest_writes(there, table, last=WRITES_MAX)
        while is_whole and (read := await run_in_daemon(next, pieces, None)):
            since_ms, found = read
            is_whole = monotonic() < until
    except (ArchiveError, OSError) as error:
        raise Problem(503, "unavailable", f"the archive can't be read: {error}") from error
    writes = [
        {
            "entry": each.entry,
            "time": format_time(each.clock_ms),
            "user": each.user,
            "times": each.times,
            "text": on_one_line(shortened(each.text, STATEMENT_MAX)),
        }
        for each in found
    ]
    return {
        "moments": moments,
        "since": None if is_whole else format_time(since_ms),
        "writes": writes,
    }


async def _call(request: ConsoleRequest, name: str, message: Any) -> Any:
    console = request.console
    with _counted(console):
        return await console.admin.call(name, message, request.session.caller, request.peer)


@contextmanager
def _counted(console: Console) -> Iterator[None]:
    if console.admin_calls >= CALLS_MAX:
        raise busy("other actions are running: wait for them")
    console.admin_calls += 1
    try:
        yield
    finally:
        console.admin_calls -= 1


def _number(node: int) -> int:
    if not 0 <= node < 1 << 31:
        raise bad_request("the number of a node is a small whole number")
    return node
