"""Runs steps on a replica set and on plain SQLite, and checks that they behave the same.

raftsql runs each request first. If raftsql rejects the request with an explanation, or the request
times out, plain SQLite skips it. Otherwise both must have the same result. The data of each node is
compared with plain SQLite's data at the same log index, and with the other nodes.
"""

import zlib
from contextlib import closing
from pathlib import Path
from typing import Final, assert_never

import apsw

from raftsql.engine.changes import RETENTION_MS
from raftsql.engine.files import checksum
from raftsql.engine.files.restore import HARMLESS_INTEGRITY_ERRORS
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.messages import EntryKind
from raftsql.session.admission import Admission, AdmittedRequest
from raftsql.sql.classify import StatementKind, leading_word
from raftsql.sql.commands import CommandKind, encode
from raftsql.sql.request_checks import StatementCache
from raftsql_common.frames import Run
from raftsql_common.sqlite_config import DB_CONFIG, READER_CONFIG
from raftsql_common.stored_types import (
    STATEMENT_SETTINGS,
    Done,
    ErrorCode,
    Failed,
    Many,
    Settings,
    Statement,
    Work,
)
from raftsql_common.tokens import Control, quoted, tokenize
from tests.fuzz import steps
from tests.fuzz.reference import Environment, Outcome, Reference, image_of
from tests.fuzz.replica_set import NODES, Node, ReplicaSet
from tests.fuzz.steps import MAX_CHECKS, Execute, ExecuteMany, Request, Script, Step

EXPLANATIONS: Final = (
    "statement timeout",
    "result too large",
    "cannot drop table",
    "should this be a string literal",
    "executemany() supports only",
    " is not allowed",
    "PRAGMA case_sensitive_like cannot be used",
)
"""Parts of the messages with which raftsql rejects valid SQL, besides NONDETERMINISTIC errors."""

HARMLESS: Final = (*HARMLESS_INTEGRITY_ERRORS, "CHECK constraint", "NULL value in")
"""Prefixes of the integrity check errors to ignore, because ordinary SQL causes them in plain
SQLite too."""

ABORTING_CODES: Final = (apsw.SQLITE_CORRUPT, apsw.SQLITE_FULL, apsw.SQLITE_LOCKED)
"""The errors after which raftsql rolls a transaction back, although SQLite doesn't."""

_SAVEPOINTS: Final = (Control.SAVEPOINT, Control.RELEASE, Control.ROLLBACK_TO)

_admission: Final = Admission(StatementCache())


def admit(request: Request) -> AdmittedRequest | Failed:
    """Validate a request, as a node does when it receives the request from a client."""
    match request:
        case Execute(sql, parameters):
            run = Run(1, Work.EXECUTE, encode(Statement(sql, parameters)))
        case ExecuteMany(sql, rows):
            run = Run(1, Work.MANY, encode(Many(sql, rows)))
        case Script(statements):
            run = Run(1, Work.SCRIPT, encode([Statement("\n".join(statements))]))
    return _admission.admit(run)


class Comparison:
    """One client of a replica set. `run` and `finish` raise an exception if a check fails."""

    def __init__(self, directory: Path) -> None:
        self._replicas = ReplicaSet(directory)
        self.counts = self._replicas.counts
        self._settings = Settings.FOREIGN_KEYS
        self._environment = Environment()
        self._images = [image_of(self._replicas.leader.path)]
        """Plain SQLite's database after each log entry, by log index."""
        self._transaction: Reference | None = None
        """Plain SQLite's counterpart of the leader's open transaction."""

    @property
    def in_transaction(self) -> bool:
        return self._transaction is not None

    @property
    def size_bytes(self) -> int:
        return len(self._images[-1])

    @property
    def schema_version(self) -> bytes:
        """The schema cookie in the header of the latest image."""
        return self._images[-1][40:44]

    def open_reference(self, index: int = -1) -> Reference:
        """Connect to plain SQLite's database as of a log index. The default is the last one."""
        return Reference(self._images[index], self._environment, self._settings)

    def close(self) -> None:
        self._replicas.close()
        if self._transaction is not None:
            self._transaction.close()

    def run(self, step: Step) -> None:
        replicas = self._replicas
        match step:
            case Execute() | ExecuteMany() | Script():
                self._request(step, MAX_CHECKS)
            case steps.Timeout(request, checks):
                self._request(request, checks)
            case steps.Begin():
                self._begin()
            case steps.Commit():
                self._commit()
            case steps.Rollback():
                replicas.roll_back()
            case steps.Toggle(name):
                if not self.in_transaction or Settings[name] in STATEMENT_SETTINGS:
                    self._settings ^= Settings[name]
            case steps.Watch(is_on):
                self._watch(is_on)
            case steps.Replicate():
                replicas.replicate()
            case steps.CatchUp(node, batch):
                replicas.catch_up(node, batch)
            case steps.Restart(node):
                replicas.restart(node)
            case steps.Elect(node, kept):
                replicas.elect(node, kept)
            case steps.Verify():
                self._verify()
            case _:
                assert_never(step)
        self._follow_log()

    def finish(self) -> None:
        """Apply the whole log on all nodes, and check their data."""
        self.run(steps.Commit())
        self.run(steps.Rollback())
        self.run(steps.Replicate())
        for node, batch in zip(range(NODES), (2, 1, 1_000), strict=True):
            self.run(steps.CatchUp(node, batch))
        self._verify()
        for node in self._replicas.nodes:
            errors = integrity_errors(node.path)
            assert not errors, f"the integrity check fails: {errors}"

    def _follow_log(self) -> None:
        """Give each log entry an image, and end plain SQLite's transaction with the leader's."""
        count = len(self._replicas.log.entries) + 1
        if count > 1 and self._replicas.log.entries[-1].kind is EntryKind.NOOP:
            del self._images[count - 1 :]  # A leader change may have dropped entries.
        self._images += self._images[-1:] * (count - len(self._images))
        if self._transaction is not None and self._replicas.transaction is None:
            self._transaction.close()
            self._transaction = None

    def _watch(self, is_on: bool) -> None:
        if self.in_transaction:
            return
        if is_on:
            self._replicas.command(CommandKind.WATCH, None)
        else:
            self._replicas.log.clock_ms += RETENTION_MS + 1
            self._replicas.command(CommandKind.EXPIRE_SESSIONS, 0)

    # Requests.

    def _request(self, request: Request, checks: int) -> None:
        # The seed doesn't depend on other steps, so that shrinking keeps the random values.
        seed = zlib.crc32(repr(request).encode())
        self._replicas.log.clock_ms += 700
        self._environment.set(self._replicas.log.clock_ms, seed)
        admitted = admit(request)
        if isinstance(admitted, Failed):
            self.counts["rejected"] += 1
        elif admitted.kind in (StatementKind.EMPTY, StatementKind.SETTING):
            pass  # These never reach the engine.
        elif admitted.kind is StatementKind.TRANSACTION:
            if self.in_transaction and admitted.info.control in _SAVEPOINTS:
                self._execute(request, admitted, seed, checks)
        elif self.in_transaction:
            if not isinstance(request, Script):
                self._execute(request, admitted, seed, checks)
        elif admitted.kind is StatementKind.READ:
            self._query(request, admitted, seed)
        elif admitted.statements:
            self._write(request, admitted, seed, checks)

    def _write(self, request: Request, admitted: AdmittedRequest, seed: int, checks: int) -> None:
        statement = admitted.statements[0]
        is_vacuum = isinstance(request, Execute) and leading_word(statement.sql) == "VACUUM"
        if is_vacuum:
            actual = self._replicas.vacuum(self._settings)
        else:
            actual = self._replicas.write(admitted, self._settings, seed, checks)
        if not self._count(request, actual, is_undone=True):
            return
        with closing(self.open_reference()) as reference:
            expected = reference.write(request)
            if reference.is_undefined:
                self._adopt_leader_data()
                return
            if not is_vacuum:  # Unlike SQLite, raftsql keeps the rowids.
                self._images.append(reference.image)
        if isinstance(actual, Done) and not actual.last_insert_rowid:  # Only an INSERT reports it.
            expected.last_insert_rowid = 0
        _compare(request, actual, expected)

    def _query(self, request: Request, admitted: AdmittedRequest, seed: int) -> None:
        (statement,) = admitted.statements
        assert isinstance(statement, Statement)
        for node in self._replicas.nodes:
            with closing(self.open_reference(node.applied)) as reference:
                for option, setting in READER_CONFIG.items() - DB_CONFIG.items():
                    reference.connection.config(option, setting)
                self._environment.set(self._replicas.log.clock_ms, seed)
                expected = reference.run(request)
            if expected.code == apsw.SQLITE_INTERRUPT:
                continue  # The reader has no timeout.
            actual = node.query(statement, self._settings)
            # Readers use the system's clock and random numbers.
            if self._count(request, actual, is_undone=False) and not (
                self._environment.was_used or _is_explain(request)
            ):
                expected.last_insert_rowid = 0
                _compare(request, actual, expected)

    def _begin(self) -> None:
        if not self.in_transaction:
            self._replicas.begin(self._settings)
            self._transaction = self.open_reference()
            self._transaction.connection.execute("BEGIN IMMEDIATE")

    def _execute(self, request: Request, admitted: AdmittedRequest, seed: int, checks: int) -> None:
        reference = self._transaction
        assert reference is not None
        actual = self._replicas.execute(admitted.statements[0], self._settings, seed, checks)
        has_ended = self._replicas.transaction is None
        reference.use_settings(self._settings)
        if not self._count(request, actual, is_undone=has_ended):
            reference.has_undefined_counters = True  # The statement may have run for a while.
            return
        if _is_explain(request):
            return
        # A failed rebuild leaves a partial full-text index in SQLite. raftsql restores the old one.
        is_undone = isinstance(actual, Failed) and _is_rebuild(request)
        expected = reference.run_and_undo(request) if is_undone else reference.run(request)
        if reference.is_undefined:
            return
        if reference.has_undefined_counters and isinstance(actual, Done):
            expected.last_insert_rowid = actual.last_insert_rowid
        if isinstance(request, ExecuteMany):
            expected.rows = []
        _compare(request, actual, expected)
        if isinstance(request, ExecuteMany) and expected.failed_in_callback:
            assert has_ended, f"the transaction has survived an error in a function: {actual}"
        elif expected.code & 0xFF not in ABORTING_CODES:
            assert has_ended != reference.connection.in_transaction, (
                f"the transaction has ended on one side only: {actual}"
            )

    def _commit(self) -> None:
        reference, request = self._transaction, Execute("COMMIT")
        if reference is None:
            return
        actual = self._replicas.commit()
        if reference.is_undefined:
            if isinstance(actual, Done):
                self._adopt_leader_data()
        elif self._count(request, actual, is_undone=self._replicas.transaction is None):
            _compare(request, actual, Outcome((ran := reference.run(request)).code, ran.message))
            if isinstance(actual, Done):
                self._images.append(reference.image)

    def _adopt_leader_data(self) -> None:
        """Use the leader's data for the last entry, because plain SQLite's data is undefined.

        The nodes are still compared with each other.
        """
        self._replicas.replicate()
        self._images.append(image_of(self._replicas.leader.path))

    def _count(self, request: Request, result: Done | Failed, *, is_undone: bool) -> bool:
        """Count a result. Return False if raftsql has rejected the request with an explanation."""
        if isinstance(result, Done):
            self.counts["succeeded"] += 1
            return True
        is_rejected = (
            result.error_code is ErrorCode.NONDETERMINISTIC
            or any(part in result.message for part in EXPLANATIONS)
            or _is_circular(request, result)
            # raftsql undoes a write whose rows it can't return.
            or (is_undone and "not valid UTF-8" in result.message)
        )
        self.counts["rejected" if is_rejected else "failed"] += 1
        return not is_rejected

    # Data.

    def _verify(self) -> None:
        nodes = self._replicas.nodes
        for number, node in enumerate(nodes):
            if equal := [other for other in nodes[:number] if other.applied == node.applied]:
                assert_equal(equal[0].path, node.path)
        for node in {node.applied: node for node in nodes}.values():
            self._compare_data(node)

    def _compare_data(self, node: Node) -> None:
        with (
            closing(self.open_reference(node.applied)) as reference,
            closing(open_connection(node.path, ConnectionKind.SERVICE)) as connection,
        ):
            sides = connection, reference.connection
            for side in sides:
                side.execute("BEGIN")
            difference = checksum.compare(*map(checksum.compute, sides))
            # FTS5 stores a segment number in _docsize, which depends on the time of each flush.
            tables = [name for name in difference.tables if not name.endswith("_docsize")]
            if "sqlite_stat1" in tables:  # Its order depends on when the schema was last loaded.
                actual, expected = (_rows(side, "sqlite_stat1") for side in sides)
                if sorted(actual, key=repr) == sorted(expected, key=repr):
                    tables.remove("sqlite_stat1")
            if difference.schema or tables:
                table = "sqlite_schema" if difference.schema else tables[0]
                actual, expected = (_rows(side, table) for side in sides)
                raise AssertionError(
                    f"the data differs from SQLite's: {table}\n"
                    f"only in raftsql: {[row for row in actual if row not in expected]!r:.400}\n"
                    f"only in SQLite:  {[row for row in expected if row not in actual]!r:.400}"
                )


def _is_explain(request: Request) -> bool:
    """Return whether a request is an EXPLAIN, whose outcome depends on the connection."""
    return isinstance(request, Execute) and leading_word(request.sql) == "EXPLAIN"


def _is_rebuild(request: Request) -> bool:
    return isinstance(request, Execute) and "'rebuild'" in request.sql


def _is_circular(request: Request, failed: Failed) -> bool:
    """Return whether raftsql has refused to add a generated column that depends on itself.

    SQLite adds the column, and then can't read it.
    """
    name = failed.message.removeprefix("no such column: ").upper()
    sql = "\n".join(request.statements) if isinstance(request, Script) else request.sql
    return f"ADD {name} AS" in " ".join(t.key for t in tokenize(sql) if t.key != "COLUMN")


def _compare(request: Request, actual: Done | Failed, expected: Outcome) -> None:
    """Check raftsql's result against plain SQLite's."""
    if isinstance(actual, Failed):
        code = apsw.SQLITE_MISUSE if actual.code == apsw.SQLITE_RANGE else actual.code
        differs = "" if code == expected.code else "error"
    elif expected.code:
        differs = "success"
    elif isinstance(request, Script):
        differs = ""  # A script returns no rows.
    elif actual.changes not in (-1, expected.changes):
        differs = "row count"
    elif actual.last_insert_rowid != expected.last_insert_rowid:
        differs = "last rowid"
    elif expected.is_local:
        differs = ""
    elif repr(actual.rows or []) != repr(expected.rows):
        differs = "result"
    else:
        names = [column.name for column in actual.columns or ()]
        differs = "description" if expected.rows and names != expected.columns else ""
    assert not differs, (
        f"the {differs} differs from SQLite's:\n"
        f"raftsql: {actual!r:.400}\n"
        f"SQLite:  {expected!r:.400}"
    )


def _rows(connection: apsw.Connection, table: str) -> list[object]:
    """Return the rows of a table for a failure report, or the error that reading them raises."""
    try:
        return list(connection.execute(f"SELECT * FROM {quoted(table)}"))
    except (apsw.Error, UnicodeError) as error:
        return [error]


def assert_equal(left: Path, right: Path) -> None:
    """Compare the checksums of two databases, as `raftsql verify` does."""
    difference = checksum.compare(
        checksum.checksum_file(left, cluster=True), checksum.checksum_file(right, cluster=True)
    )
    assert not difference, f"replicas differ: {difference}"


def integrity_errors(path: Path) -> list[str]:
    """Return the errors that SQLite's integrity check finds in a file."""
    with closing(open_connection(path, ConnectionKind.SERVICE)) as connection:
        try:
            actual = [str(row[0]) for row in connection.execute("PRAGMA integrity_check(20)")]
        except apsw.SQLError, UnicodeError:
            return []  # The check has evaluated an expression of the schema that fails.
    return [item for item in actual if item != "ok" and not item.startswith(HARMLESS)]
