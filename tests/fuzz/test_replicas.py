"""The `replicas` fuzzer passes on the real code, and finds and shrinks injected bugs."""

from collections import Counter
from pathlib import Path

import pytest

from raftsql.engine.errors import Diverged
from raftsql.engine.sqlite.connection import PinnedEnvironment
from raftsql.engine.statements.runner import Statements
from raftsql.engine.writes.writer import Writer
from raftsql_common.stored_types import Settings
from tests.fuzz import replicas
from tests.fuzz.replicas import Reproduction, run_round, run_steps, shrink
from tests.fuzz.steps import (
    Begin,
    Commit,
    Elect,
    Execute,
    ExecuteMany,
    Replicate,
    Script,
    Step,
    Toggle,
)
from tests.support.marks import nightly
from tests.support.overlap import MIN_RUNS, OVERLAPPED, POSTPONED_STATEMENTS, assert_overlap_reached

CREATE = Execute("CREATE TABLE t(a PRIMARY KEY, b REFERENCES t)")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *nightly(2)])
def test_round_passes(tmp_path: Path, seed: int) -> None:
    run_round(tmp_path, seed, lambda _: None)


@pytest.mark.slow
def test_rounds_overlap_and_postpone_statements(tmp_path: Path) -> None:
    """A round postpones only a few, and any change of the grammar changes what a seed does."""
    counts = Counter[str]()
    for seed in range(2, 2 + MIN_RUNS):
        (directory := tmp_path / str(seed)).mkdir()
        counts += run_round(directory, seed, lambda _: None)
        if counts[OVERLAPPED] and counts[POSTPONED_STATEMENTS]:
            break
    assert_overlap_reached(counts)


@pytest.mark.parametrize("end", ["; -- comment", ";\f", ";\ufeff", "; \v"])
def test_statement_with_surplus_parameter_changes_nothing(end: str) -> None:
    insert = f"INSERT INTO t(a) VALUES (?){end}"
    steps = Execute(insert, [1, 2]), ExecuteMany(insert, [[1], [2], [3], [4, 5]])
    run_steps([CREATE, Begin(), *steps, Execute(f"CREATE TABLE u(a){end}", [1]), Commit()])


@pytest.mark.parametrize("update", ["UPDATE", "UPDATE OR FAIL", "UPDATE /* fail */"])
def test_failed_update_of_virtual_table_keeps_rows_only_with_or_fail(update: str) -> None:
    run_steps(
        [
            Execute("CREATE TABLE t(a, b, c UNIQUE ON CONFLICT FAIL)"),
            Execute("CREATE VIRTUAL TABLE r USING rtree(a, b, c)"),
            Execute("INSERT INTO t(a, b) VALUES (1, 0), (2, 0)"),
            Execute("INSERT INTO r VALUES (1, 1, 2), (2, 1, 2)"),
            Execute(f"{update} r SET a = t.b FROM t WHERE t.a = r.a"),
        ]
    )


def test_statistics_may_be_in_other_order_than_in_plain_sqlite() -> None:
    setup = (
        "CREATE TABLE t0(a PRIMARY KEY)",
        "CREATE VIRTUAL TABLE t3 USING fts5(a)",
        "CREATE VIEW t15 AS SELECT * FROM t3",
        "INSERT INTO t3 VALUES (5)",
    )
    run_steps([*map(Execute, setup), Begin(), Execute("DROP TABLE t0"), Execute("ANALYZE")])


@pytest.mark.parametrize("comment", ["/* documented */", "-- removed\n"])
def test_script_keeps_closed_comment_before_semicolon(comment: str) -> None:
    run_steps([CREATE, Script([f"ALTER TABLE t ADD COLUMN c {comment};"])])


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("query", ["SELECT * FROM v", "SELECT hex(x), 1 FROM v UNION SELECT 1, 2"])
def test_query_sees_change_to_view_without_tables(query: str, in_transaction: bool) -> None:
    """SQLite doesn't check the schema's version for such a query."""
    steps: list[Step] = [Begin()] if in_transaction else []
    for value in 1, 2:
        create = Execute(f"CREATE VIEW v AS SELECT x FROM (SELECT {value} AS x)")
        for change in create, Execute("DROP VIEW v"):
            steps += change, Replicate(), Execute(query), Execute(query)
    run_steps(steps)


@pytest.mark.parametrize("add", ["ADD", "ADD COLUMN"])
def test_accepts_rejection_of_circular_generated_column(add: str) -> None:
    run_steps([CREATE, Execute(f"ALTER TABLE t {add} d AS (d)")])


def test_reference_ignores_changes_of_implicit_delete() -> None:
    insert = Execute("INSERT INTO t(a) VALUES (1)")
    child = Execute("CREATE TABLE child(a REFERENCES t)")
    run_steps(
        [CREATE, child, insert, Begin(), Execute("DROP TABLE t"), Execute("SELECT changes()")]
    )


@pytest.mark.parametrize("is_explicit", [False, True])
@pytest.mark.parametrize("in_script", [False, True])
def test_implicit_delete_fires_triggers_only_with_explicit_foreign_keys(
    in_script: bool, is_explicit: bool
) -> None:
    script = Script(["DELETE FROM log;", "DROP TABLE t;", "INSERT INTO v VALUES (7);"])
    run_steps(
        [
            Execute("CREATE TABLE t(a PRIMARY KEY, b REFERENCES t ON DELETE CASCADE)"),
            Execute("CREATE TABLE log(a)"),
            Execute("CREATE VIEW v AS SELECT 1"),
            Execute(
                "CREATE TRIGGER i INSTEAD OF INSERT ON v BEGIN INSERT INTO log VALUES (0); END"
            ),
            Execute("CREATE TRIGGER d AFTER DELETE ON t BEGIN INSERT INTO log VALUES (old.a); END"),
            Execute("INSERT INTO t VALUES (1, NULL), (2, 1)"),
            *[Toggle("EXPLICIT_FOREIGN_KEYS")] * is_explicit,
            script if in_script else Execute("DROP TABLE t"),
        ]
    )


def test_accepts_rollback_after_autoincrement_is_exhausted() -> None:
    run_steps(
        [
            Execute("CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT, b NOT NULL)"),
            Execute("INSERT INTO sqlite_sequence VALUES ('t', 9223372036854775807)"),
            Begin(),
            Execute("INSERT INTO t(b) VALUES (1), (2)"),
        ]
    )


def test_changes_after_binding_error_counts_last_row_that_ran() -> None:
    run_steps(
        [
            CREATE,
            Execute("INSERT INTO t(a) VALUES (1), (2), (3)"),
            Begin(),
            ExecuteMany("DELETE FROM t WHERE a <= ?", [[1], [3], [4, 5]]),
            Execute("SELECT changes()"),
        ]
    )


def test_reference_defers_foreign_keys_after_connecting_virtual_table() -> None:
    run_steps(
        [
            Execute("CREATE TABLE child(a REFERENCES parent(a))"),
            Execute("CREATE TABLE parent(a)"),
            Execute("CREATE VIRTUAL TABLE f USING fts5(a)"),
            Toggle("DEFER_FOREIGN_KEYS"),
            Execute("INSERT INTO parent VALUES ((SELECT count(a) FROM f))"),
        ]
    )


def test_failed_rebuild_keeps_full_text_index() -> None:
    run_steps(
        [
            Execute("CREATE VIRTUAL TABLE f USING fts5(a, content = missing)"),
            Execute("INSERT INTO f VALUES ('x'), ('y')"),
            Begin(),
            Execute("INSERT INTO f(f) VALUES ('rebuild')"),
            Execute("INSERT INTO f(f, rowid, a) VALUES ('delete', 1, 'x')"),
            Execute("SELECT rowid FROM f('y')"),
            Commit(),
        ]
    )


def ignore_settings(patch: pytest.MonkeyPatch) -> None:
    """Inject a bug that is the same on all nodes, so that only plain SQLite can reveal it."""
    use_settings = Writer.use_settings
    patch.setattr(Writer, "use_settings", lambda self, _: use_settings(self, Settings.FOREIGN_KEYS))


def test_detects_difference_from_sqlite(monkeypatch: pytest.MonkeyPatch) -> None:
    needed: list[Step] = [CREATE, Toggle("FOREIGN_KEYS"), Execute("INSERT INTO t VALUES (1, 2)")]
    steps = [needed[0], Replicate(), needed[1], Begin(), needed[2], Commit(), Elect(1, kept=1)]
    run_steps(steps)
    ignore_settings(monkeypatch)
    with pytest.raises(AssertionError, match="differs from SQLite") as failure:
        run_steps(steps)
    assert shrink(steps, failure.value)[0] == needed


def test_detects_divergence(monkeypatch: pytest.MonkeyPatch) -> None:
    pin = PinnedEnvironment.set
    pinned_first: list[PinnedEnvironment] = []

    def pin_on_leader_only(self: PinnedEnvironment, clock_ms: int, seed: int) -> None:
        pinned_first.append(self)
        pin(self, clock_ms, seed if self is pinned_first[0] else 0)

    monkeypatch.setattr(PinnedEnvironment, "set", pin_on_leader_only)
    with pytest.raises(Diverged):
        run_steps([CREATE, Execute("INSERT INTO t(a) VALUES (random()) RETURNING a")])


@pytest.mark.slow
def test_random_steps_find_injected_bug(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas, "MAX_SHRINK_SECONDS", 0)
    monkeypatch.setattr(Statements, "must_undo", lambda *_: True)  # Errors abort transactions.
    with pytest.raises(Reproduction, match="ended on one side"):
        run_round(tmp_path, 1, lambda _: None)
