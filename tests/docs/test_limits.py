"""Checks that the numbers in docs/reference/limits.md match the constants in the code."""

import inspect
import re
from importlib import import_module
from typing import Any

import pytest

from tests.docs.markdown import ROOT

UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
ROW = re.compile(r"^\| (?P<what>[^|]+) \| (?P<bound>[^|]*\d[^|]*) \|.*\|$", re.MULTILINE)
NUMBER = re.compile(r"(?P<number>\d[\d,]*\d|\d)(?: (?P<unit>KiB|MiB|GiB|ms|s)\b)?")
ROWS = list(ROW.finditer((ROOT / "docs/reference/limits.md").read_text(encoding="utf-8")))

SETTINGS = "raftsql.server.settings.ServeSettings"
SQL_LIMITS = "raftsql.session.sql.limits"
CLAIMS = "raftsql.replica.write_queue.claims"
STALL = "raftsql.util.progress.STALL_SECONDS"
CONSTANTS = {
    "Statement timeout": f"{SETTINGS}.statement_timeout_ms",
    "Transaction timeout": f"{SETTINGS}.transaction_timeout_ms",
    "Idle transaction timeout": f"{SETTINGS}.idle_transaction_timeout_ms",
    "Maximum timeout": f"{SETTINGS}.max_timeout_ms",
    "Interrupt grace period": "raftsql.replica.write_queue.watchdog.GRACE_MS",
    "Duration of a driver call": "raftsql_driver.conninfo.ConnInfo.timeout",
    "Idle time of a transaction that blocks no writer": (
        "raftsql.replica.write_queue.scheduler.UNCONTENDED_IDLE_MS"
    ),
    "Age of a transaction's snapshot": "raftsql.replica.write_queue.scheduler.MAX_READ_VIEW_AGE_MS",
    "Size of a WAL that": "raftsql.replica.checkpoints.rules.LARGE_WAL_BYTES",
    "Size of a result in a temporary file": "raftsql.replica.checkpoints.rules.STORED_RATIO",
    "Hard bound of the WAL": "raftsql.replica.checkpoints.rules.MIN_BOUND_BYTES",
    "Time that a backup, a restore": "raftsql_shell.admin.ELECTION_SECONDS",
    "Time that `raftsql verify` waits for a node": "raftsql.backup.backups.VERIFY_SECONDS",
    "Time that `raftsql compact` waits": "raftsql_shell.admin.COMPACT_SECONDS",
    "Duration of a periodic verification": "raftsql.server.verification.VERIFY_TIMEOUT_SECONDS",
    "Time without progress in a transfer": STALL,
    "Time to resume an interrupted": STALL,
    "Time without progress in a clone": f"raftsql.databases.service.JOIN_SECONDS {STALL}",
    "Part of an upload": "raftsql.backup.files.MIN_UPLOAD_PART_BYTES",
    "Size of the copy": "raftsql_driver.functions.copy.MAX_COPY_BYTES",
    "Size of a local result": "raftsql_driver.local.replica.MAX_RESULT_BYTES",
    "Time since the local node": "raftsql_driver.local.replica.MAX_AGE_SECONDS",
    "Time to wait for the local node": "raftsql_driver.local.reads.CATCH_UP_MS",
    "Size of a string": "raftsql.sql.request_checks.MAX_LENGTH",
    "Length of a statement": "raftsql_common.tokens.MAX_STATEMENT_CHARACTERS",
    "Tokens per statement": "raftsql_common.tokens.MAX_TOKENS",
    "Estimated depth of a statement": "raftsql.sql.nesting.MAX_DEPTH",
    "Length of a script": (
        "raftsql_common.stored_types.MAX_STATEMENTS raftsql.session.admission.MAX_SCRIPT_CHARACTERS"
    ),
    "Size of a statement or script": "raftsql_driver.state.MAX_BODY_BYTES",
    "Parameters per statement": "raftsql.sql.request_checks.MAX_PARAMETERS",
    "Values per request": "raftsql.sql.request_checks.MAX_VALUES",
    "Size of a transaction": "raftsql_common.request_options.MAX_TRANSACTION_BYTES",
    "Results compared for": (
        "raftsql.engine.transactions.read_set.MAX_RECORDED_READS "
        "raftsql.engine.transactions.read_set.MAX_COMPARED_ROWS "
        "raftsql.engine.transactions.read_set.MAX_COMPARED_BYTES"
    ),
    "Size of a `RETURNING` result": "raftsql.engine.statements.runner.MAX_ROWS_BYTES",
    "Partly fetched results of write": "raftsql.engine.transactions.large_results.MAX_OPEN_RESULTS",
    "Memory that SQLite allocates": "raftsql.engine.statements.interrupt.MAX_MEMORY_BYTES",
    "Size of the schema": (
        "raftsql.engine.statements.schema_rules.MAX_SCHEMA_CHARACTERS"
        " raftsql.engine.statements.schema_rules.MAX_SCHEMA_TOKENS"
        " raftsql.engine.statements.schema_rules.MAX_SCHEMA_BYTES"
    ),
    "Dimensions of a vector": "raftsql.engine.functions.vectors.MAX_DIMENSIONS",
    "Largest rowid": (
        "raftsql.engine.statements.changed_rows.MAX_ROWID "
        "raftsql.engine.statements.changed_rows.MAX_SEQUENCE_ROWID"
    ),
    "Concurrent reads in workers": f"{SETTINGS}.max_read_workers",
    "Memory per worker": f"{SETTINGS}.max_read_memory_bytes",
    "Partly fetched results and read-only transactions": (
        "raftsql.replica.reads.worker_pool.MAX_HELD"
    ),
    "Workers with open snapshots": "raftsql.replica.reads.memory_budget.MAX_WORKERS",
    "WAL growth caused by overlapping snapshots": (
        "raftsql.replica.checkpoints.rules.MAX_WASTED_BYTES"
    ),
    "Partly fetched results per transaction": "raftsql.replica.reads.worker_pool.MAX_CURSORS",
    "Memory of partly fetched results": "raftsql.replica.reads.memory_budget.SMALL_WORKER_BYTES",
    "Size of the recorded changes of one transaction": "raftsql.engine.changes.MAX_ENTRY_BYTES",
    "Retention of recorded changes": (
        "raftsql.engine.changes.RETENTION_MS raftsql.engine.changes.MAX_RETAINED_BYTES"
    ),
    "Sessions per database": "raftsql.engine.writes.sessions.MAX_SESSIONS",
    "Idempotency keys per database": "raftsql.engine.writes.sessions.MAX_SESSIONS",
    "Lifetime of an idle session": (
        "raftsql_driver.failover.session.KEEP_MS raftsql.engine.writes.sessions.MAX_KEEP_MS"
    ),
    "Size of one stored result": "raftsql.engine.writes.sessions.MAX_STORED_RESULT_BYTES",
    "Stored results per session": "raftsql.engine.writes.sessions.MAX_SESSION_BYTES",
    "Stored results per database": "raftsql.engine.writes.sessions.MAX_RETAINED_BYTES",
    "Statements in a concurrent transaction": (
        "raftsql.engine.transactions.concurrent.MAX_HISTORY_STATEMENTS"
    ),
    "Time to reclaim": (
        f"{CLAIMS}.RESERVATION_ROUND_TRIPS {CLAIMS}.RESERVATION_MS {CLAIMS}.MAX_RESERVATION_MS"
    ),
    "Replay of a transaction": "raftsql_driver.transactions.transaction_client.MAX_EXTRA_HOLD_S",
    "Age of a replayed": f"{CLAIMS}.MAX_CLOCK_AGE_MS",
    "Size of a concurrent transaction": "raftsql.engine.transactions.concurrent.MAX_HISTORY_BYTES",
    "Duration of a statement in a concurrent": (
        "raftsql.replica.write_queue.scheduled_transaction.MAX_REDONE_REQUEST_MS"
    ),
    "Length of an `INSERT`": "raftsql.engine.writes.reservations.MAX_REWRITTEN_CHARACTERS",
    "Reserved ids per request": "raftsql.engine.writes.reservations.MAX_REWRITTEN_ROWS",
    "Memory for all users": "raftsql.limits.quota.NODE_BYTES",
    "Transactions holding the write lock": "",
    "Transactions waiting for the write lock": (
        "raftsql.replica.write_queue.lock.MAX_WAITING_TRANSACTIONS"
    ),
    "Writes queued on the leader": (
        "raftsql.replica.requests.MAX_QUEUED_WRITES raftsql.replica.requests.MAX_QUEUED_WRITE_BYTES"
    ),
    "Unread responses per connection": "raftsql.session.responses.MAX_QUEUED_BYTES",
    "Concurrent backups per node": "raftsql.backup.backups.MAX_BACKUPS",
    "Time that a client may leave a backup unread": "raftsql.backup.backups.STALL_SECONDS",
    "Connections per node": "raftsql.net.listener.RESERVED_FILE_DESCRIPTORS",
    "Unauthenticated connections per node": "raftsql.limits.budget.MAX_ADMITTED",
    "Time to authenticate": "raftsql.limits.budget.TIMEOUT_SECONDS",
    "Databases per cluster": "raftsql.databases.catalog.MAX_DATABASES",
    "Users per database": "raftsql.sql.access.MAX_USER_NUMBER",
    "Length of a user name": "raftsql.sql.access.MAX_NAME_LENGTH",
    "Length of a password": "raftsql_common.scram.MAX_PASSWORD_BYTES",
    "Lifetime of a login token": (
        "raftsql.auth.authenticator.TOKEN_SECONDS raftsql.auth.authenticator.MAX_LOGIN_SECONDS"
    ),
    "Longest delay after failed logins": "raftsql.auth.login_guards.MAX_BACKOFF_SECONDS",
    "Size of a read's result in gRPC": "raftsql.api.grpc.database_service.MAX_READ_BYTES",
    "Size of the HTTP request headers": "raftsql.server.web.MAX_HEADER_BYTES",
    "Time to send an HTTP request body": "raftsql.api.common.messages.BODY_SECONDS",
    "Idle time between HTTP requests": "raftsql.server.web.KEEP_ALIVE_SECONDS",
    "Time that a client may leave a response unread": (
        "raftsql.net.http_connections.SEND_TIMEOUT_SECONDS"
    ),
    "JSON values per request": "raftsql.api.common.messages.MAX_JSON_VALUES",
    "Open console tabs per node": "raftsql.api.console.events.MAX_LISTENERS",
    "Size of a SQL request": f"{SQL_LIMITS}.MAX_REQUEST_BYTES {SQL_LIMITS}.MAX_STATEMENTS",
    "Size of a read's result, unless": f"{SQL_LIMITS}.MAX_RESULT_BYTES",
    "Idle time of a session": f"{SQL_LIMITS}.IDLE_SECONDS {SQL_LIMITS}.STATELESS_IDLE_SECONDS",
    "Stored SQL per session": f"{SQL_LIMITS}.MAX_STORED_STATEMENTS",
    "Entries in the Raft log": f"{SETTINGS}.max_log_entries",
    "Size of the Raft log": f"{SETTINGS}.max_log_bytes",
}
"""Maps the first words of each table row to the constants that define the row's numbers.

The constants are listed in the same order as the numbers.
"""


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


def number(match: re.Match[str], name: str) -> float:
    value = int(match["number"].replace(",", "")) * UNITS.get(match["unit"] or "", 1)
    if match["unit"] == "ms" and name.endswith("_SECONDS"):
        return value / 1000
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
