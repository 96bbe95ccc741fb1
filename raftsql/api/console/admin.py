"""Request handlers for administrative actions, backups and the archive's history.

The actions call the same Admin service as the command line does, so the same permissions apply and
the same audit records are written.
"""

from collections.abc import AsyncGenerator, Callable
from datetime import UTC, datetime
from functools import partial
from time import monotonic
from typing import Annotated, Any, Final

import msgspec
from starlette.responses import Response

from raftsql.api.common.errors import HttpError
from raftsql.api.common.messages import (
    JsonResponse,
    ResponseAborted,
    StreamedResponse,
    while_connected,
)
from raftsql.api.console.logins import BrowserLogin
from raftsql.api.console.schema import SCHEMA_QUERIES
from raftsql.api.console.service import ConsoleRequest
from raftsql.api.status import printable_line
from raftsql.auth.authenticator import CallRejected
from raftsql.backup.archive_format import ArchiveError
from raftsql.backup.archiver import Archiver
from raftsql.backup.encryption import IdentityRequired
from raftsql.backup.logged_writes import LoggedWrite, newest_writes
from raftsql.replica.database import JobCancelled
from raftsql.session.metrics import shortened
from raftsql.sql.normalize import normalize
from raftsql.util.clock import format_time
from raftsql.util.threads import DaemonThreads
from raftsql_proto import admin_pb2
from raftsql_shell import reports, statistics
from raftsql_shell.messages import to_dict
from raftsql_shell.output import CommandError

MAX_WRITES: Final = 50
"""Maximum number of writes to list from the archive."""
MAX_STATEMENT_LENGTH: Final = 200
"""Maximum number of characters to show from each archived statement."""
HISTORY_SECONDS: Final = 10.0
"""Time limit for searching the archive. The search can be slow, because the last write to a table
may be very old."""


class MemberBody(msgspec.Struct):
    node_id: Annotated[int, msgspec.Meta(ge=1, lt=1 << 31)]


class UnlockBody(msgspec.Struct):
    id: Annotated[int, msgspec.Meta(ge=1, lt=1 << 53)]


async def _call(request: ConsoleRequest, name: str, message: Any) -> Any:
    return await request.console.admin.call(name, message, request.login.caller, request.peer)


async def transfer(request: ConsoleRequest) -> Response:
    response = await _call(
        request, "Transfer", admin_pb2.TransferRequest(node=request.body.node_id)
    )
    text = "leadership was transferred" + (f" to node {response.leader}" if response.leader else "")
    request.console.monitor.record("transfer", text)
    return JsonResponse({"text": text})


async def promote(request: ConsoleRequest) -> Response:
    node = request.body.node_id
    await _call(request, "SetMemberRole", admin_pb2.SetMemberRoleRequest(node=node))
    return JsonResponse({"text": f"node {node} is now a voter"})


async def remove(request: ConsoleRequest) -> Response:
    node = request.body.node_id
    await _call(request, "RemoveMember", admin_pb2.RemoveMemberRequest(node=node))
    return JsonResponse({"text": f"node {node} was removed; its ID cannot be reused"})


async def unlock(request: ConsoleRequest) -> Response:
    """Cancel the given statement or transaction if it is still running."""
    response = await _call(request, "Unlock", admin_pb2.UnlockRequest(id=request.body.id))
    return _outcome(partial(statistics.describe_unlock, to_dict(response), request.body.id))


async def reset_statements(request: ConsoleRequest) -> Response:
    response = await _call(request, "ResetStatements", admin_pb2.ResetStatementsRequest())
    database = request.console.host.authenticator.database
    return _outcome(partial(statistics.describe_reset, to_dict(response), database))


def _outcome(describe: Callable[[], str]) -> Response:
    try:
        return JsonResponse({"text": describe()})
    except CommandError as error:
        return JsonResponse({"text": str(error)})


async def statements(request: ConsoleRequest) -> Response:
    """Return the statement statistics, with the same notes as `raftsql statements` prints.

    The queries with which the console lists the schema are left out, because no user can tune them.
    """
    report = to_dict(await _call(request, "Statements", admin_pb2.StatementsRequest()))
    own = {normalize(sql) for sql in SCHEMA_QUERIES}
    report["statements"] = [each for each in report["statements"] if each["sql"] not in own]
    for statement in report["statements"]:
        statement["notes"] = list(statistics.notes(statement))
    return _report(report, "statements")


async def activity(request: ConsoleRequest) -> Response:
    report = to_dict(await _call(request, "Activity", admin_pb2.ActivityRequest()))
    return _report(report, "activities")


def _report(report: Any, items: str) -> Response:
    for item in report[items]:
        item["short_sql"] = statistics.abbreviated(item["sql"])
    return JsonResponse(report | {"warning": statistics.partial_warning(report) or None})


async def compact(request: ConsoleRequest) -> Response:
    response = await _call(request, "Compact", admin_pb2.CompactRequest())
    text = reports.describe_compaction(response.compacted_index)
    request.console.monitor.record("snapshot", f"{text} (requested from the console)")
    return JsonResponse({"text": text})


async def verify(request: ConsoleRequest) -> Response:
    """Check that all nodes have the same data."""
    report = await _call(request, "Verify", admin_pb2.VerifyRequest())
    if not report.equal:
        text = f"the nodes DIFFER at entry {report.index}"
    elif not report.complete:
        text = "the nodes that responded are equal, but some nodes could not be checked"
    else:
        text = f"all nodes are equal at entry {report.index}"
    return JsonResponse({"text": text})


async def backup(request: ConsoleRequest) -> Response:
    """Stream a backup of the database as a file download."""
    parts = request.console.admin.stream(
        "Backup", admin_pb2.BackupRequest(), request.login.caller, request.peer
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
        _file(first, parts, request.login),
        "application/vnd.sqlite3",
        headers,
        until=request.login.ended,
        done=parts.aclose,
    )


async def _first_bytes(parts: AsyncGenerator[Any]) -> Any:
    """Wait for the first part of the backup that contains data.

    The HTTP response starts only after that part arrives, so an earlier error can still set the
    HTTP status.
    """
    async for part in parts:
        if part.data:
            return part
    raise HttpError(500, "failed", "the backup stream ended without any data")


async def _file(
    first: Any, parts: AsyncGenerator[Any], login: BrowserLogin
) -> AsyncGenerator[bytes]:
    yield first.data
    try:
        async for part in parts:
            login.touched = monotonic()  # Keep the login alive during a long download.
            yield part.data
    except CallRejected as error:
        raise ResponseAborted from error


async def archive(request: ConsoleRequest) -> Response:
    """Return the archive's time range and its latest writes, optionally for one table only."""
    archiver = request.console.host.archiver
    table = request.http.query_params.get("table", "")
    if archiver is None:
        raise HttpError(409, "conflict", "the cluster has no archive; set archive_to to enable it")
    with request.console.admin.counted():
        return JsonResponse(await while_connected(request.http.receive, _history(archiver, table)))


async def _history(archiver: Archiver, table: str) -> dict[str, Any]:
    """Search the archive one segment at a time. Reads run in threads, since storage may be slow."""
    deadline = monotonic() + HISTORY_SECONDS
    is_complete = True
    since_ms = 0
    logged = list[LoggedWrite]()
    try:
        thread = DaemonThreads("history")
        listing = await thread.run(archiver.list_archive)
        archive, older = await thread.run(listing.tail)
        extent = await thread.run(archive.describe_range)
        segments = newest_writes(archive, table, last=MAX_WRITES, older=older)
        while is_complete and (read := await thread.run(next, segments, None)):
            since_ms, logged = read
            is_complete = monotonic() < deadline
    except IdentityRequired as error:
        message = (
            "the archive is encrypted, and nodes have no private key; list its writes with"
            " `raftsql history --identity FILE`"
        )
        raise HttpError(409, "conflict", message) from error
    except (ArchiveError, JobCancelled, OSError) as error:
        raise HttpError(503, "unavailable", f"cannot read the archive: {error}") from error
    writes = [
        {
            "entry": write.entry,
            "time": format_time(write.clock_ms),
            "user": write.user,
            "executions": write.executions,
            "text": printable_line(shortened(write.text, MAX_STATEMENT_LENGTH)),
        }
        for write in logged
    ]
    since = None if is_complete else format_time(since_ms)
    return {"range": extent, "since": since, "writes": writes}
