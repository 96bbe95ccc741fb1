"""Checks that the numbers in docs/reference/limits.md match the constants in the code."""

from __future__ import annotations

import inspect
import re
from importlib import import_module
from typing import Any

import pytest

from tests.docs.markdown import ROOT

UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
ROW = re.compile(r"^\| (?P<what>[^|]+) \| (?P<bound>[^|]*\d[^|]*) \|.*\|$", re.MULTILINE)
NUMBER = re.compile(r"(?P<number>\d[\d,]*\d|\d)(?: (?P<unit>KiB|MiB|GiB|s)\b)?")
ROWS = list(ROW.finditer((ROOT / "docs/reference/limits.md").read_text(encoding="utf-8")))

SETTINGS = "raftsql.server.settings.ServeSettings"
CONSTANTS = {
    "a text, a blob": "raftsql.sql.admission.MAX_LENGTH",
    "the text of a statement": "raftsql.sql.admission.MAX_STATEMENT_CHARACTERS",
    "names, numbers": "raftsql_common.tokens.MAX_TOKENS",
    "a script": "raftsql.sql.commands.MAX_STATEMENTS raftsql.net.admission.MAX_SCRIPT_CHARACTERS",
    "a statement or script": "raftsql_driver._connection_base.BODY_BYTES_MAX",
    "parameters": "raftsql.sql.admission.MAX_PARAMETERS",
    "values in one": "raftsql.sql.admission.MAX_VALUES",
    "JSON values": "raftsql.http.messages.MAX_JSON_VALUES",
    "table and column": "raftsql.net.client_stream.MAX_WATCH_CHARACTERS",
    "a transaction with": "raftsql_common.frames.MAX_TRANSACTION_BYTES",
    "the statements in one": "raftsql.engine.chunks.CHUNK_BYTES",
    "results compared": "raftsql.engine.read_set.MAX_RECORDED_READS "
    "raftsql.engine.read_set.MAX_COMPARED_ROWS raftsql.engine.read_set.MAX_COMPARED_BYTES",
    "a result of `RETURNING`": "raftsql.engine.statements.MAX_ROWS_BYTES",
    "a chunk of": "raftsql_driver.conversion.MAX_CHUNK_ROWS "
    "raftsql_driver.conversion.MAX_CHUNK_BYTES",
    "a page of": "raftsql.engine.reader.MAX_PAGE_ROWS raftsql.engine.reader.MAX_PAGE_BYTES",
    "columns and functions": "raftsql.engine.authorizer.MAX_ACTIONS",
    "a rowid": "raftsql.engine.rowids.MAX_ROWID",
    "changes of": "raftsql.engine.changes.MAX_ENTRY_BYTES",
    "changes that": "raftsql.engine.changes.RETENTION_MS raftsql.engine.changes.MAX_RETAINED_BYTES",
    "a call of the driver": "raftsql_driver.conninfo.ConnInfo.timeout",
    "statement timeout": f"{SETTINGS}.statement_timeout_ms",
    "transaction timeout": f"{SETTINGS}.transaction_timeout_ms",
    "idle transaction timeout": f"{SETTINGS}.idle_transaction_timeout_ms",
    "interrupt grace": "raftsql.replica.watchdog.GRACE_MS",
    "maximum timeout": f"{SETTINGS}.max_timeout_ms",
    "idle time of a transaction": "raftsql.replica.scheduler.UNCONTENDED_IDLE_MS",
    "age of": "raftsql.replica.scheduler.READING_MS_MAX",
    "a result that is half": "raftsql.net.cursors.MAX_CURSOR_IDLE_MS "
    "raftsql.net.cursors.MAX_CURSOR_AGE_MS",
    "an answer that": "raftsql.engine.sessions.MAX_STORED_RESULT_BYTES",
    "a token": "raftsql.net.auth.TOKEN_SECONDS raftsql.net.auth.MAX_LOGIN_SECONDS",
    "arrival": "raftsql.net.client_limits.PARTIAL_TIMEOUT_SECONDS",
    "the pause": "raftsql.net.login_guards.MAX_BACKOFF_SECONDS",
    "a login challenge": "raftsql.net.login_guards.CHALLENGE_SECONDS "
    "raftsql.net.login_guards.MAX_USED_NONCES",
    "records of wrong": "raftsql.net.login_guards.MAX_FAILURE_RECORDS "
    "raftsql.net.login_guards.UNKNOWN_NAME_SLOTS",
    "the time that `verify`": "raftsql.net.backup_service.VERIFY_SECONDS",
    "databases that a node keeps": "raftsql.engine.restore.MAX_REPLACED_FILES",
    "client processes": "raftsql.net.client_service.MAX_STREAMS",
    "connections": "raftsql.net.listener.RESERVED_FILE_DESCRIPTORS",
    "unauthenticated connections": "raftsql.net.listener.MAX_UNAUTHENTICATED_CONNECTIONS",
    "time to authenticate": "raftsql.net.listener.AUTHENTICATION_TIMEOUT_SECONDS",
    "gRPC bytes before": "raftsql.net.grpc_server.MAX_UNAUTHENTICATED_BYTES",
    "gRPC calls before": "raftsql.net.grpc_quota.MAX_PUBLIC_CALLS",
    "gRPC connections of a user": "raftsql.net.grpc_quota.MAX_CONNECTIONS_PER_USER",
    "gRPC calls of a user": "raftsql.net.grpc_quota.MAX_CALLS_PER_USER",
    "gRPC requests of a user": "raftsql.net.grpc_quota.MAX_READS_PER_USER",
    "sockets that wait": "raftsql.net.listener.MAX_WAITING_CONNECTIONS",
    "concurrent gRPC calls": "raftsql.net.grpc_server.MAX_CONCURRENT_CALLS",
    "bytes before": "raftsql_common.frames.MAX_HANDSHAKE_BYTES",
    "open requests": "raftsql.net.open_requests.MAX_OPEN_REQUESTS",
    "open transactions": "raftsql.net.stream_transactions.MAX_TRANSACTIONS",
    "transactions that hold": "",
    "transactions that wait": "raftsql.replica.scheduler.WAITING_MAX",
    "writes that wait for": "raftsql.replica.requests.GATHERED_MAX "
    "raftsql.replica.requests.GATHERED_BYTES_MAX",
    "writes that wait to": "raftsql.net.forwarding.MAX_QUEUED_BYTES",
    "messages": "raftsql.net.client_limits.MAX_PARTIAL_BYTES",
    "reads that": "raftsql.replica.requests.WAITING_MAX",
    "text of a cheap": "raftsql.sql.cost.MAX_CHEAP_CHARACTERS raftsql.sql.cost.MAX_CHEAP_TOKENS "
    "raftsql.sql.cost.MAX_CHEAP_TABLES",
    "values of a cheap": "raftsql.engine.inline_reader.MAX_VALUE_BYTES",
    "work of a cheap": "raftsql.engine.inline_reader.MAX_STEPS "
    "raftsql.engine.inline_reader.MAX_PAGES",
    "memory of a worker": f"{SETTINGS}.max_read_memory_bytes",
    "memory of partly": "raftsql.replica.worker_pool.SMALL_SNAPSHOT_BYTES",
    "time for a worker": "raftsql.replica.worker_pool.GRACE_MS",
    "idle time of a worker": "raftsql.replica.worker_pool.IDLE_MS",
    "reads that run in": f"{SETTINGS}.max_read_workers",
    "reads that wait for a worker": "raftsql.replica.worker_pool.MAX_WAITING",
    "half-read": "raftsql.replica.worker_pool.MAX_HELD",
    "partly read": "raftsql.replica.worker_pool.MAX_CURSORS",
    "processes": "raftsql.engine.sessions.MAX_SESSIONS",
    "the time for which": "raftsql_driver.session.KEEP_MS raftsql.engine.sessions.MAX_KEEP_MS",
    "answers kept": "raftsql.engine.sessions.MAX_RETAINED_BYTES",
    "those of one": "raftsql.engine.sessions.MAX_SESSION_BYTES",
    "unanswered": "raftsql.engine.sessions.MAX_UNACKNOWLEDGED",
    "answers that a client": "raftsql.net.responses.MAX_QUEUED_BYTES",
    "backups": "raftsql.net.backup_service.MAX_BACKUPS",
    "HTTP connections": "raftsql.server.web.CONNECTIONS_MAX raftsql.server.web.PAGES_MAX",
    "HTTP request headers": "raftsql.server.web.MAX_HEADER_BYTES",
    "time for HTTP request": "raftsql.server.http_connections.HEADER_TIMEOUT_SECONDS",
    "time for an HTTP request": "raftsql.http.messages.BODY_SECONDS",
    "idle time of an HTTP": "raftsql.server.web.KEEP_ALIVE_SECONDS",
    "time without reading": "raftsql.server.http_connections.SEND_TIMEOUT_SECONDS",
    "pages that listen": "raftsql.console.monitor.LISTENERS_MAX",
    "queries": "raftsql.console.sql.ALL_QUERIES_MAX raftsql.console.sql.QUERIES_MAX",
    "requests and answers": "raftsql.http.exchange.MEMORY_BYTES_MAX",
    "gRPC calls": "raftsql.net.database_service.MAX_CALLS",
    "gRPC request": "raftsql.net.database_messages.MAX_REQUEST_BYTES "
    "raftsql.net.database_messages.MAX_STATEMENTS",
    "gRPC `Execute`": "raftsql.net.database_service.MAX_READ_BYTES",
    "open streams": "raftsql.http.pipeline.STREAMS_MAX",
    "the log": f"{SETTINGS}.max_log_entries",
    "its size": f"{SETTINGS}.max_log_bytes",
    "entries that no": "raftsql.raft.config.Config.uncommitted_entries_max "
    "raftsql.raft.config.Config.uncommitted_bytes_max",
    "entries in memory": "raftsql.raft.config.Config.unapplied_entries_max "
    "raftsql.raft.config.Config.unapplied_bytes_max",
    "users": "raftsql.sql.access.MAX_USER_NUMBER",
    "a user's": "raftsql.sql.access.MAX_NAME_LENGTH",
    "a password": "raftsql_common.scram.MAX_PASSWORD_BYTES",
}
"""The constants behind each row's numbers, in order, keyed by the first words of the row."""


def constant(name: str) -> Any:
    """Return the value of a dotted name. For a field of a settings class, return its default."""
    parent, _, last = name.rpartition(".")
    try:
        return getattr(import_module(parent), last)
    except ModuleNotFoundError:
        module, _, kind = parent.rpartition(".")
        return inspect.signature(getattr(import_module(module), kind)).parameters[last].default


def constants_of(row: re.Match[str]) -> list[str]:
    """Return the names of the constants that define a row's numbers."""
    prefixes = [prefix for prefix in CONSTANTS if row["what"].startswith(prefix)]
    assert prefixes, f"add this row to CONSTANTS: {row['what']}"
    return CONSTANTS[max(prefixes, key=len)].split()


def number(match: re.Match[str], name: str) -> int:
    value = int(match["number"].replace(",", "")) * UNITS.get(match["unit"] or "", 1)
    return value * 1000 if match["unit"] == "s" and "_MS" in name.upper() else value


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row["what"])
def test_documented_limit_matches_constant(row: re.Match[str]) -> None:
    if names := constants_of(row):
        matches = NUMBER.finditer(row["bound"])
        assert [number(match, name) for match, name in zip(matches, names, strict=True)] == [
            constant(name) for name in names
        ]


def test_every_constant_has_a_row() -> None:
    used = {name for row in ROWS for name in constants_of(row)}
    assert {name for names in CONSTANTS.values() for name in names.split()} == used
