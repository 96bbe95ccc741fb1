"""Connection PRAGMAs that affect results behave as in SQLite, and identically on all replicas."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftsql.engine.queries.read_worker import CloseView, QueryRows, QueryWorker, RunQuery
from raftsql.engine.queries.reader import NO_COUNTERS
from raftsql.engine.statements.like import LIKE_IS_STORED
from raftsql_common.stored_types import Done, Failed, Settings
from tests.support.engine import Harness, dump, execute

DEFAULT = Settings.FOREIGN_KEYS
SENSITIVE = DEFAULT | Settings.CASE_SENSITIVE_LIKE


@pytest.fixture
def leader(harness: Harness, tmp_path: Path) -> Iterator[Harness]:
    """A leader for the test.

    Afterward, the leader's log is replayed in one batch and must produce the same data.
    """
    yield harness
    follower = Harness(tmp_path / "follower.db")
    follower.batch(*harness.log.entries)
    follower.machine.close()
    assert dump(follower.path) == dump(harness.path)


def query(worker: QueryWorker, sql: str, *, case_sensitive: bool) -> Any:
    response = worker.handle(RunQuery(1, sql, None, NO_COUNTERS, None, 10, True, case_sensitive))
    worker.handle(CloseView(1))
    assert response is not None
    outcome = response.outcome
    return msgspec.msgpack.decode(outcome.rows) if isinstance(outcome, QueryRows) else outcome


def test_case_sensitive_like_applies_only_to_its_command(leader: Harness) -> None:
    leader.sql("CREATE TABLE t(a)")
    for settings in (DEFAULT, DEFAULT, SENSITIVE, SENSITIVE, DEFAULT):
        leader.sql("INSERT INTO t VALUES ('a' LIKE 'A')", settings=settings)
    assert leader.rows("SELECT * FROM t") == [(1,), (1,), (0,), (0,), (1,)]
    assert isinstance(leader.sql("CREATE INDEX i ON t(a) WHERE a LIKE 'x%'"), Done)


def test_case_sensitive_like_applies_to_checks_and_triggers(leader: Harness) -> None:
    leader.script(
        "CREATE TABLE t(a CHECK (a LIKE 'a%'))",
        "CREATE TABLE seen(a)",
        "CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO seen VALUES (new.a LIKE '_b'); END",
    )
    assert isinstance(leader.sql("INSERT INTO t VALUES ('AB')", settings=SENSITIVE), Failed)
    leader.sql("INSERT INTO t VALUES ('AB')")
    leader.sql("INSERT INTO t VALUES ('aB')", settings=SENSITIVE)
    assert leader.rows("SELECT * FROM seen") == [(1,), (0,)]


def test_case_sensitive_like_after_write_to_rtree(leader: Harness) -> None:
    leader.script("CREATE TABLE t(a)", "CREATE VIRTUAL TABLE r USING rtree(id, low, high)")
    insert = "INSERT INTO t VALUES ('a' LIKE 'A')"
    leader.script("INSERT INTO r VALUES (1, 2, 3)", insert, settings=SENSITIVE)
    leader.sql(insert)
    assert leader.rows("SELECT * FROM t") == [(0,), (1,)]


def test_case_sensitive_like_keeps_guard_against_cascading_drop(leader: Harness) -> None:
    leader.script(
        "CREATE TABLE p(id INTEGER PRIMARY KEY, a CHECK (a LIKE '%'))",
        "CREATE TABLE c(p REFERENCES p ON DELETE CASCADE)",
        "INSERT INTO p VALUES (1, '')",
        "INSERT INTO c VALUES (1)",
    )
    assert isinstance(leader.sql("DROP TABLE p", settings=SENSITIVE), Failed)


@pytest.mark.parametrize(
    "definition",
    [
        "CREATE INDEX i ON t(a) WHERE a NOT LIKE 'x%'",
        "CREATE INDEX i ON t(\"like\"('x%', a))",
        "ALTER TABLE t ADD COLUMN b AS (a LIKE 'x%')",
        "CREATE TABLE u(a, b AS (a LIKE 'x%') STORED)",
    ],
)
def test_case_sensitive_like_is_rejected_with_stored_like(leader: Harness, definition: str) -> None:
    leader.sql("CREATE TABLE t(a)")
    select = "SELECT count(*) FROM t WHERE a LIKE 'x%'"
    with closing(QueryWorker(leader.path, lambda: False)) as worker:
        assert query(worker, select, case_sensitive=True) == [[0]]
        assert isinstance(leader.sql(definition, settings=SENSITIVE), Failed)
        assert isinstance(leader.sql(definition), Done)
        assert leader.sql("INSERT INTO t(a) VALUES ('X')", settings=SENSITIVE) == LIKE_IS_STORED
        assert query(worker, select, case_sensitive=True) == LIKE_IS_STORED
        assert query(worker, select, case_sensitive=False) == [[0]]
    with closing(QueryWorker(leader.path, lambda: False)) as worker:
        assert query(worker, select, case_sensitive=True) == LIKE_IS_STORED


def test_name_like_is_not_a_stored_like(leader: Harness) -> None:
    leader.script('CREATE TABLE "like"("like")', 'CREATE INDEX i ON "like"("like")')
    assert isinstance(leader.sql('INSERT INTO "like" VALUES (1)', settings=SENSITIVE), Done)


def test_worker_serves_both_like_settings(leader: Harness) -> None:
    leader.sql("CREATE VIEW v AS SELECT 'a' LIKE 'A'")
    with closing(QueryWorker(leader.path, lambda: False)) as worker:
        results = [query(worker, "SELECT * FROM v", case_sensitive=on) for on in (True, False) * 2]
    assert results == [[[0]], [[1]]] * 2


def test_changed_settings_survive_replay_of_open_transaction(leader: Harness) -> None:
    leader.script("CREATE TABLE a(x)", "CREATE TABLE b(x)", "CREATE VIEW v AS SELECT 1 FROM a, b")
    transaction = leader.machine.begin_transaction(DEFAULT)
    execute(transaction, "ALTER TABLE a RENAME TO a2")
    transaction.change_settings(DEFAULT | Settings.LEGACY_ALTER_TABLE)
    leader.machine.uncommitted.roll_back_sqlite()
    execute(transaction, "ALTER TABLE b RENAME TO b2")
    leader.commit(transaction)
    ((sql,),) = leader.rows("SELECT sql FROM sqlite_schema WHERE name = 'v'")
    assert sql.endswith('FROM "a2", b')


def test_changing_another_setting_keeps_deferred_violation(leader: Harness) -> None:
    leader.script("CREATE TABLE p(id INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p)")
    deferred = DEFAULT | Settings.DEFER_FOREIGN_KEYS
    transaction = leader.machine.begin_transaction(DEFAULT)
    transaction.change_settings(deferred)
    assert isinstance(execute(transaction, "INSERT INTO c VALUES (1)"), Done)
    transaction.change_settings(deferred | Settings.RECURSIVE_TRIGGERS)
    assert leader.machine.statements.deferred_key_error() is not None
    transaction.roll_back()


def test_like_directly_after_parameter_is_case_sensitive(leader: Harness) -> None:
    leader.sql("CREATE TABLE t(a)")
    leader.sql("INSERT INTO t VALUES (?1LIKE 'A')", ["a"], settings=SENSITIVE)
    assert leader.rows("SELECT * FROM t") == [(0,)]


@pytest.mark.parametrize("pattern", ["',' || 'a'", "')'"])
def test_finds_stored_like_before_punctuation_in_string(leader: Harness, pattern: str) -> None:
    leader.script("CREATE TABLE t(x)", f"CREATE INDEX i ON t(x) WHERE x LIKE {pattern}")
    assert leader.sql("INSERT INTO t VALUES (',A')", settings=SENSITIVE) == LIKE_IS_STORED
