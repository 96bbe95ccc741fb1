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
CONSTANTS = {
    "Statement timeout": f"{SETTINGS}.statement_timeout_ms",
    "Transaction timeout": f"{SETTINGS}.transaction_timeout_ms",
    "Idle transaction timeout": f"{SETTINGS}.idle_transaction_timeout_ms",
    "Maximum timeout": f"{SETTINGS}.max_timeout_ms",
    "Idle time of a transaction that blocks no writer": (
        "raftsql.replica.write_queue.scheduler.UNCONTENDED_IDLE_MS"
    ),
    "Size of a WAL that": "raftsql.replica.checkpoints.rules.LARGE_WAL_BYTES",
    "Duration of a periodic verification": "raftsql.server.verification.VERIFY_TIMEOUT_SECONDS",
    "Size of a local result": "raftsql_driver.local.replica.MAX_RESULT_BYTES",
    "Time since the local node": "raftsql_driver.local.replica.MAX_AGE_SECONDS",
    "Time to wait for the local node": "raftsql_driver.local.reads.CATCH_UP_MS",
    "Size of a string": "raftsql.sql.request_checks.MAX_LENGTH",
    "Size of a statement or script": "raftsql_driver.state.MAX_BODY_BYTES",
    "Parameters per statement": "raftsql.sql.request_checks.MAX_PARAMETERS",
    "Size of a transaction": "raftsql_common.request_options.MAX_TRANSACTION_BYTES",
    "Results compared for": (
        "raftsql.engine.transactions.read_set.MAX_RECORDED_READS "
        "raftsql.engine.transactions.read_set.MAX_COMPARED_ROWS "
        "raftsql.engine.transactions.read_set.MAX_COMPARED_BYTES"
    ),
    "Size of a `RETURNING` result": "raftsql.engine.statements.runner.MAX_ROWS_BYTES",
    "Memory that SQLite allocates": "raftsql.engine.statements.interrupt.MAX_MEMORY_BYTES",
    "Concurrent reads in workers": f"{SETTINGS}.max_read_workers",
    "Memory per worker": f"{SETTINGS}.max_read_memory_bytes",
    "Partly fetched results and read-only transactions": (
        "raftsql.replica.reads.worker_pool.MAX_HELD"
    ),
    "Workers with open snapshots": "raftsql.replica.reads.memory_budget.MAX_WORKERS",
    "Sessions per database": "raftsql.engine.writes.sessions.MAX_SESSIONS",
    "Idempotency keys per database": "raftsql.engine.writes.sessions.MAX_SESSIONS",
    "Lifetime of an idle session": (
        "raftsql_driver.failover.session.KEEP_MS raftsql.engine.writes.sessions.MAX_KEEP_MS"
    ),
    "Size of one stored result": "raftsql.engine.writes.sessions.MAX_STORED_RESULT_BYTES",
    "Stored results per database": "raftsql.engine.writes.sessions.MAX_RETAINED_BYTES",
    "Memory for all users": "raftsql.limits.quota.NODE_BYTES",
    "Connections per node": "raftsql.net.listener.RESERVED_FILE_DESCRIPTORS",
    "Unauthenticated connections per node": "raftsql.limits.budget.MAX_ADMITTED",
    "Time to authenticate": "raftsql.limits.budget.TIMEOUT_SECONDS",
    "Lifetime of a login token": (
        "raftsql.auth.authenticator.TOKEN_SECONDS raftsql.auth.authenticator.MAX_LOGIN_SECONDS"
    ),
    "Size of the HTTP request headers": "raftsql.server.web.MAX_HEADER_BYTES",
    "Idle time between HTTP requests": "raftsql.server.web.KEEP_ALIVE_SECONDS",
    "Time that a client may leave a response unread": (
        "raftsql.net.http_connections.SEND_TIMEOUT_SECONDS"
    ),
    "Size of a SQL request": f"{SQL_LIMITS}.MAX_REQUEST_BYTES {SQL_LIMITS}.MAX_STATEMENTS",
    "Size of a read's result, unless": f"{SQL_LIMITS}.MAX_RESULT_BYTES",
    "Idle time of a session": f"{SQL_LIMITS}.IDLE_SECONDS {SQL_LIMITS}.STATELESS_IDLE_SECONDS",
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
