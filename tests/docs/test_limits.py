"""docs/reference/limits.md says the numbers that the code has."""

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
    "a text, a blob": "raftsql.sql.admission.LENGTH_MAX",
    "the text of a statement": "raftsql.sql.admission.TEXT_CHARACTERS_MAX",
    "names, numbers": "raftsql_common.tokens.TOKENS_MAX",
    "a script": "raftsql.sql.commands.STATEMENTS_MAX raftsql.net.admission.SCRIPT_CHARACTERS_MAX",
    "a statement or script": "raftsql_driver._connection_base.BODY_BYTES_MAX",
    "parameters": "raftsql.sql.admission.PARAMETERS_MAX",
    "values in one": "raftsql.sql.admission.MAX_VALUES",
    "JSON values": "raftsql.http.messages.MAX_JSON_VALUES",
    "table and column": "raftsql.net.client_stream.MAX_WATCH_CHARACTERS",
    "a transaction with": "raftsql_common.frames.MAX_TRANSACTION_BYTES",
    "the statements in one": "raftsql.engine.chunks.CHUNK_BYTES",
    "results compared": "raftsql.engine.answers.ANSWERS_MAX "
    "raftsql.engine.answers.COMPARED_ROWS_MAX raftsql.engine.answers.COMPARED_BYTES_MAX",
    "a result of `RETURNING`": "raftsql.engine.statements.ROWS_BYTES_MAX",
    "a chunk of": "raftsql_driver.conversion.CHUNK_ROWS_MAX "
    "raftsql_driver.conversion.CHUNK_BYTES_MAX",
    "a page of": "raftsql.engine.reader.ROWS_MAX raftsql.engine.reader.BYTES_MAX",
    "columns and functions": "raftsql.engine.authorizer.ACTIONS_MAX",
    "a rowid": "raftsql.engine.rowids.ROWID_MAX",
    "changes of": "raftsql.engine.changes.ENTRY_BYTES_MAX",
    "changes that": "raftsql.engine.changes.WATCHED_MS raftsql.engine.changes.KEPT_BYTES_MAX",
    "a call of the driver": "raftsql_driver.conninfo.ConnInfo.timeout",
    "statement timeout": f"{SETTINGS}.statement_timeout_ms",
    "transaction timeout": f"{SETTINGS}.transaction_timeout_ms",
    "idle transaction timeout": f"{SETTINGS}.idle_transaction_timeout_ms",
    "interrupt grace": "raftsql.replica.watchdog.GRACE_MS",
    "maximum timeout": f"{SETTINGS}.max_timeout_ms",
    "idle time of a transaction": "raftsql.replica.scheduler.UNCONTENDED_IDLE_MS",
    "age of": "raftsql.replica.scheduler.READING_MS_MAX",
    "a result that is half": "raftsql.net.cursors.CURSOR_MS_MAX "
    "raftsql.net.cursors.CURSOR_AGE_MS_MAX",
    "an answer that": "raftsql.engine.sessions.ANSWER_BYTES_MAX",
    "a token": "raftsql.net.auth.TOKEN_SECONDS raftsql.net.auth.LOGIN_SECONDS_MAX",
    "arrival": "raftsql.net.client_limits.PARTIAL_TIMEOUT_SECONDS",
    "the pause": "raftsql.net.login_guards.PAUSE_SECONDS_MAX",
    "a login challenge": "raftsql.net.login_guards.CHALLENGE_SECONDS "
    "raftsql.net.login_guards.USED_NONCES_MAX",
    "records of wrong": "raftsql.net.login_guards.FAILURE_RECORDS_MAX "
    "raftsql.net.login_guards.UNKNOWN_NAME_SLOTS",
    "the time that `verify`": "raftsql.net.backup_service.VERIFY_SECONDS",
    "databases that a node keeps": "raftsql.engine.restore.REPLACED_MAX",
    "client processes": "raftsql.net.client_service.STREAMS_MAX",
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
    "open requests": "raftsql.net.open_requests.OPEN_REQUESTS_MAX",
    "open transactions": "raftsql.net.stream_transactions.TRANSACTIONS_MAX",
    "transactions that hold": "",
    "transactions that wait": "raftsql.replica.scheduler.WAITING_MAX",
    "writes that wait for": "raftsql.replica.requests.GATHERED_MAX "
    "raftsql.replica.requests.GATHERED_BYTES_MAX",
    "writes that wait to": "raftsql.net.forwarding.WAITING_BYTES_MAX",
    "messages": "raftsql.net.client_limits.MAX_PARTIAL_BYTES",
    "reads that": "raftsql.replica.requests.WAITING_MAX",
    "text of a cheap": "raftsql.sql.cost.MAX_CHEAP_CHARACTERS raftsql.sql.cost.MAX_CHEAP_TOKENS "
    "raftsql.sql.cost.MAX_CHEAP_TABLES",
    "values of a cheap": "raftsql.engine.inline_reader.MAX_VALUE_BYTES",
    "work of a cheap": "raftsql.engine.inline_reader.MAX_STEPS "
    "raftsql.engine.inline_reader.MAX_PAGES",
    "memory of a worker": f"{SETTINGS}.read_memory_bytes_max",
    "memory of partly": "raftsql.replica.worker_pool.SMALL_SNAPSHOT_BYTES",
    "time for a worker": "raftsql.replica.worker_pool.GRACE_MS",
    "idle time of a worker": "raftsql.replica.worker_pool.IDLE_MS",
    "reads that run in": f"{SETTINGS}.read_workers_max",
    "reads that wait for a worker": "raftsql.replica.worker_pool.MAX_WAITING",
    "half-read": "raftsql.replica.worker_pool.MAX_HELD",
    "partly read": "raftsql.replica.worker_pool.MAX_CURSORS",
    "processes": "raftsql.engine.sessions.SESSIONS_MAX",
    "the time for which": "raftsql_driver.session.KEEP_MS raftsql.engine.sessions.KEEP_MS_MAX",
    "answers kept": "raftsql.engine.sessions.KEPT_BYTES_MAX",
    "those of one": "raftsql.engine.sessions.SESSION_BYTES_MAX",
    "unanswered": "raftsql.engine.sessions.OUTSTANDING_MAX",
    "answers that a client": "raftsql.net.responses.WAITING_BYTES_MAX",
    "backups": "raftsql.net.backup_service.BACKUPS_MAX",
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
    "the log": f"{SETTINGS}.log_entries_max",
    "its size": f"{SETTINGS}.log_bytes_max",
    "entries that no": "raftsql.raft.config.Config.uncommitted_entries_max "
    "raftsql.raft.config.Config.uncommitted_bytes_max",
    "entries in memory": "raftsql.raft.config.Config.unapplied_entries_max "
    "raftsql.raft.config.Config.unapplied_bytes_max",
    "users": "raftsql.sql.access.NUMBER_MAX",
    "a user's": "raftsql.sql.access.NAME_MAX",
    "a password": "raftsql_common.scram.PASSWORD_BYTES_MAX",
}
"""What a row is about, by its first words, and the constants of its numbers in their order."""


def constant(name: str) -> Any:
    """The value of a dotted name; of a class of settings, the field's default."""
    home, _, last = name.rpartition(".")
    try:
        return getattr(import_module(home), last)
    except ModuleNotFoundError:
        module, _, kind = home.rpartition(".")
        return inspect.signature(getattr(import_module(module), kind)).parameters[last].default


def constants_of(row: re.Match[str]) -> list[str]:
    """The names of the constants that a row's numbers come from."""
    begins = [words for words in CONSTANTS if row["what"].startswith(words)]
    assert begins, f"name the constant of this row in CONSTANTS: {row['what']}"
    return CONSTANTS[max(begins, key=len)].split()


def number(said: re.Match[str], name: str) -> int:
    value = int(said["number"].replace(",", "")) * UNITS.get(said["unit"] or "", 1)
    return value * 1000 if said["unit"] == "s" and "_MS" in name.upper() else value


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row["what"])
def test_a_bound_is_what_its_constants_say(row: re.Match[str]) -> None:
    if names := constants_of(row):
        said = NUMBER.finditer(row["bound"])
        assert [number(one, name) for one, name in zip(said, names, strict=True)] == [
            constant(name) for name in names
        ]


def test_every_constant_has_a_row() -> None:
    used = {name for row in ROWS for name in constants_of(row)}
    assert {name for names in CONSTANTS.values() for name in names.split()} == used
