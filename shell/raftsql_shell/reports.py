"""Descriptions of a cluster's state, shared by the shell and the admin commands.

This module doesn't import grpcio, so the shell can load its commands without it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftsql_proto.responses import VerifyResponse, WriteLockHolder

NO_LEADER: Final = "no leader is known; is a majority of the nodes running?"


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


def differences(report: VerifyResponse) -> Iterator[str]:
    """Yield a line for each table that differs between nodes in a `verify` report."""
    for difference in report["differences"]:
        subject = "the schema" if difference["table"] is None else f"table {difference['table']}"
        yield f"{subject} differs on {', '.join(f'node {node}' for node in difference['nodes'])}"
