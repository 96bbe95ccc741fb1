"""Checks that data which a user may not read never affects the user's results.

Two databases get the same random schema and rows. In the second database, the tables for which the
user `ann` has no grant are then modified. Every query and write by `ann` must still have the same
result on both databases.

Writes take the inline path on the first database if they can, and the slow path on the second.
Some writes run several times while a grant is revoked and given again, so an outdated plan would
also cause a difference. Others run in a transaction with savepoints, on top of an administrator's
transaction that has left its own savepoints open.
"""

import re
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, Final

import apsw

from raftsql.engine.files.checksum import checksum_file
from raftsql.engine.queries.reader import ConnectionCounters, RowPage
from raftsql.engine.sqlite.schema import OBJECTS_SQL, Schema
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql.engine.writes.uncommitted import ExecutedCommand
from raftsql.raft.messages import EntryKind
from raftsql.session.admission import AdmittedRequest
from raftsql.sql.access import AddUser, Grant, Revoke, Role
from raftsql.sql.classify import StatementKind
from raftsql.sql.commands import CommandKind, of_user
from raftsql_common.frames import decode_rows
from raftsql_common.stored_types import Failed, Settings, Statement
from raftsql_common.tokens import quoted
from tests.fuzz.comparison import admit
from tests.fuzz.grammar import Grammar
from tests.fuzz.rules import SAVEPOINT_NAMES, savepoint_statement
from tests.fuzz.steps import MAX_CHECKS, Execute
from tests.fuzz.workload import count_parameters
from tests.support.engine import CLOCK_MS, Harness, execute, request, rows, timeout_after
from tests.support.readers import Readers

STATEMENTS: Final = 90
ATTEMPTS: Final = 250
ROOT: Final = of_user(Settings.FOREIGN_KEYS, 1)
ANN: Final = of_user(Settings.FOREIGN_KEYS, 2)
_LOCAL: Final = re.compile(
    r"rand|uuid|current_|date|time|julian|unixepoch|fts5_locale", re.IGNORECASE
)
"""Functions whose results on a reader depend on the system clock or on random numbers."""
QUERIES: Final = (
    "SELECT {expression}, {expression} FROM {source}",
    "SELECT count(*) FROM {other}",
    "SELECT {letter} FROM {other} NATURAL FULL JOIN (SELECT {value} AS {letter})",
    "SELECT x.* FROM {other} AS x LEFT JOIN {other} AS y USING ({letter})",
    "SELECT {value} IN {other}",
    "SELECT * FROM {table} WHERE {column} IN ({keys})",
    "SELECT CASE {branches} END FROM {other}",
    "SELECT * FROM (VALUES {rows})",
    "SELECT 1 WHERE EXISTS (SELECT 1 FROM {other}, {other})",
    "WITH z AS (SELECT * FROM {other}) SELECT * FROM z ORDER BY 1",
    "SELECT * FROM {other} LIMIT (SELECT count(*) FROM {other})",
    "SELECT rowid, rank FROM {other} WHERE {other} MATCH {word}",
    "PRAGMA foreign_key_check({other})",
    "PRAGMA integrity_check({other})",
)


def run_round(directory: Path, seed: int, note: Callable[[str], None]) -> str:
    """Run one round and return a summary. Raise AssertionError if data leaks."""
    rng = Random(seed)
    grammar = Grammar(rng)
    databases = [Harness(directory / "one.db"), Harness(directory / "other.db")]
    databases[0].log.tries_inline_path = True

    def write(sql: str, settings: Settings, benches: list[Harness]) -> list[Any]:
        note(sql)
        return [
            harness.sql(sql, _values(sql), settings=settings, checks=MAX_CHECKS)
            for harness in benches
        ]

    def change_access(change: object, by: Settings = ROOT) -> None:
        for harness in databases:
            harness.apply(harness.log.append(CommandKind.ACCESS, change, settings=by))

    while len(databases[0].log.entries) < STATEMENTS:
        sql = grammar.generate("define" if len(grammar.columns) < 6 else "statement")
        if _is_admitted_write(sql):
            write(sql, Settings.FOREIGN_KEYS, databases)
            grammar.load_schema(databases[0].path)
    granted, secret = _split_tables(databases[0].path, rng)
    change_access(AddUser("root", b"", Role.ADMIN), Settings.FOREIGN_KEYS)
    change_access(AddUser("ann", b""))
    for table in granted:
        change_access(Grant("ann", _role_for(table), table))
    for table in secret:
        for sql in (
            f"DELETE FROM {quoted(table)} WHERE rowid % 2",
            f"INSERT INTO {quoted(table)}(a) VALUES (77)",
            f"UPDATE {quoted(table)} SET b = 'secret'",
        ):
            write(sql, ROOT, databases[1:])
            write("SELECT 1", ROOT, databases[:1])
    if _checksums(databases[0], granted) != _checksums(databases[1], granted) or _checksums(
        databases[0], secret
    ) == _checksums(databases[1], secret):
        return "inconclusive"  # A trigger changed a granted table, or nothing changed.
    readers = [
        Readers(harness.path, access=lambda b=harness: b.machine.access) for harness in databases
    ]
    allowed = 0
    for _ in range(ATTEMPTS):
        if rng.random() < 0.3:
            sql = grammar.generate(
                rng.choice(["insert", "update", "delete", "search", "list_write"])
            )
            if not _is_admitted_write(sql):
                continue
            runs = [write(sql, ANN, databases) for _ in range(rng.choice([1, 3]))]
            if len(runs) > 1 and granted:
                table = rng.choice(granted)
                for change in Revoke("ann", table), Grant("ann", _role_for(table), table):
                    change_access(change)
                    runs += [write(sql, ANN, databases) for _ in range(3)]
            if rng.random() < 0.5:
                texts = [rng.choice([sql, savepoint_statement(rng)]) for _ in range(8)]
                note("; ".join(texts))
                runs.append([_transaction(harness, texts) for harness in databases])
            results = [repr(each) for each in zip(*runs, strict=True)]
            assert _checksums(databases[0], granted) == _checksums(databases[1], granted), (
                f"written by {sql}"
            )
        else:
            sql = grammar.expand(rng.choice(QUERIES))
            if _admitted_kind(sql) is not StatementKind.READ or _LOCAL.search(sql):
                continue
            note(sql)
            results = [_query_result(reader, sql) for reader in readers]
        assert results[0] == results[1], (
            f"{sql}\n  {results[0]:.300}\n  {results[1]:.300}\n  has {granted}"
        )
        allowed += "may not" not in results[0]
    return f"{allowed} of {ATTEMPTS} allowed, {databases[0].log.inline_writes} inline writes"


def _transaction(harness: Harness, texts: list[str]) -> list[Any]:
    """Run statements as `ann`, behind a COMMIT that is not applied yet. Return the results."""

    def run(transaction: OrdinaryTransaction, statement: Statement | str) -> Any:
        # The inline path causes more replays. A node extends the timeout for them, so skip them.
        timeout, uncommitted = timeout_after(MAX_CHECKS), harness.machine.uncommitted
        return execute(
            transaction,
            statement,
            check=lambda: timeout() if uncommitted.is_open else None,
            tries_inline_path=harness.log.tries_inline_path,
        )

    earlier = harness.machine.begin_transaction(ROOT)
    for name in SAVEPOINT_NAMES:
        run(earlier, f"SAVEPOINT {name}")
    entries = [harness.log.commit(earlier)]
    transaction = harness.machine.begin_transaction(ANN)
    reached = run(transaction, f"RELEASE {SAVEPOINT_NAMES[0]}")
    assert isinstance(reached, Failed), "a savepoint has outlived its COMMIT"
    results = [run(transaction, Statement(sql, _values(sql))) for sql in texts]
    command = transaction.commit(request(settings=ANN), clock_ms=CLOCK_MS)
    if isinstance(command, ExecutedCommand):
        entries.append(harness.log.entry(EntryKind.COMMAND, command.payload))
    else:
        results.append(command)
        transaction.roll_back()
    harness.batch(*entries)
    return results


def _role_for(table: str) -> Role:
    return Role.WRITE if len(table) % 2 else Role.READ


def _values(sql: str) -> list[Any]:
    return list(range(count_parameters(sql)))


def _admitted_kind(sql: str) -> StatementKind:
    admitted = admit(Execute(sql))
    return admitted.kind if isinstance(admitted, AdmittedRequest) else StatementKind.REJECTED


def _is_admitted_write(sql: str) -> bool:
    kinds = StatementKind.WRITE, StatementKind.DDL, StatementKind.MAINTENANCE
    return _admitted_kind(sql) in kinds


def _split_tables(path: Path, rng: Random) -> tuple[list[str], list[str]]:
    """Randomly split the ordinary tables into tables that the user may access and secret tables."""
    kinds = Schema(rows(path, OBJECTS_SQL)).kinds
    plain = [n for n in sorted(kinds) if kinds[n] == "table" and not n.startswith("sqlite_")]
    rng.shuffle(plain)
    return plain[: len(plain) // 2], plain[len(plain) // 2 :]


def _checksums(harness: Harness, tables: list[str]) -> list[Any]:
    results = checksum_file(harness.path).tables
    return [results.get(table) for table in tables]


def _query_result(reader: Readers, sql: str) -> str:
    try:
        result = reader.read(sql, _values(sql), counters=ConnectionCounters(user=2))
    except apsw.Error as error:
        return str(error)
    return repr(decode_rows(result.rows)) if isinstance(result, RowPage) else repr(result)
