"""Descriptions of a cluster's state, shared by the shell and the admin commands.

This module doesn't import grpcio, so the shell can load its commands without it.
"""

from collections.abc import Iterator
from typing import Final

from raftsql_proto.responses import DatabaseSummary, VerifyResponse, WriteLockHolder
from raftsql_shell.formats import Row

NO_LEADER: Final = "no leader is known; is a majority of the nodes running?"

_UNDECIDED: Final = "see docs/operations/runbooks/divergence.md"

DATABASE_COLUMNS: Final = ("name", "id", "leader", "size", "problem")


def database_row(database: DatabaseSummary) -> Row:
    size = format_size(database["size_bytes"])
    return database["name"], database["id"], database["leader"], size, database["problem"]


def describe_holder(holder: WriteLockHolder) -> str:
    """Describe the transaction that holds the write lock.

    The node omits the client and the statement if the user lacks permission to see them.
    """
    text = f"transaction {holder['transaction']} for {holder['held_seconds']} s"
    if holder.get("client"):
        user = f"user {holder['user']}, " if holder["user"] else ""
        text += f" ({user}{holder['client']})"
    if holder["blocked_writers"]:
        text += f"; {holder['blocked_writers']} waiting for {holder['blocked_seconds']} s"
    return text + (f"; last statement: {holder['statement']}" if holder.get("statement") else "")


def format_size(size_bytes: int) -> str:
    if size_bytes < 1 << 20:
        return f"{size_bytes / (1 << 10):,.1f} KiB"
    return f"{size_bytes / (1 << 20):,.1f} MiB"


def size_and_time(size_bytes: int, seconds: float) -> str:
    return f"{format_size(size_bytes)} in {seconds:.1f} s"


def describe_backup(name: str, index: int, size_bytes: int, seconds: float) -> str:
    return f"{name}: backed up through entry {index}, {size_and_time(size_bytes, seconds)}"


def describe_restore(name: str, index: int, size_bytes: int, seconds: float) -> str:
    return f"restored {name} as entry {index}: {size_and_time(size_bytes, seconds)}"


def describe_compaction(index: int) -> str:
    """Describe a log whose entries up to `index` have been discarded."""
    if not index:
        return "nothing was compacted, because the log has only recent entries"
    return f"the log is compacted up to entry {index}"


def only_main(others: list[str], hint: str) -> list[str]:
    """Return a line that names the databases that a command has left out, if there are any."""
    if not others:
        return []
    return [f"this covers only the database main, not {', '.join(others)}; {hint}"]


def checksum_lines(report: VerifyResponse) -> Iterator[str]:
    """Yield each node's checksum in a `verify` report, and then what is wrong."""
    yield f"checksums at entry {report['index']}:"
    for node in report["nodes"]:
        checksum = node["checksum"] or f"unknown: {node['problem']}"
        yield f"  node {node['node_id']:<4} {node['address']:24} {checksum}"
    for difference in report["differences"]:
        subject = "the schema" if difference["table"] is None else f"table {difference['table']}"
        nodes = ", ".join(f"node {n}" for n in difference["nodes"])
        yield f"  {subject} differs {f'on {nodes}' if report['majority'] else 'between the nodes'}"
    for node_id in report["corrupted"]:
        yield f"  node {node_id} is CORRUPTED; see docs/operations/runbooks/corrupted-node.md"
    for node_id in () if report["equal"] else report["copies"]:
        yield f"  node {node_id} is an unconfirmed copy, which votes only if all others agree"


def verdict(report: VerifyResponse) -> str:
    """Return the conclusion of a `verify` report."""
    if report["differences"] and report["majority"]:
        return "the nodes DIFFER; those that disagree with the majority are repairing themselves"
    if report["differences"]:
        return f"the nodes DIFFER, and no checksum has a majority of the votes; {_UNDECIDED}"
    if report["corrupted"] and report["majority"]:
        return "the corrupted nodes are repairing themselves"
    if report["corrupted"]:
        return f"no majority has intact data; {_UNDECIDED}"
    if not report["complete"]:
        return "the nodes that responded are equal, but some nodes could not be checked"
    return "all nodes are equal"
