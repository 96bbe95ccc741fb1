"""Transactions begun upon others whose commits are still on their way."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import BudgetExceeded
from raftsql.engine.transaction import OpenTransaction
from raftsql.raft.messages import Entry, EntryKind
from raftsql.sql.commands import CommandKind, Done, Failed, Settings, Statement
from tests.engine.conftest import Bench, dump

ON = Settings.FOREIGN_KEYS
TABLES = (
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c)",
    "CREATE TABLE u(a)",
    "CREATE TABLE child(a REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
    "CREATE VIRTUAL TABLE words USING fts5(a)",
)
LONG = (
    "WITH RECURSIVE x(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM x LIMIT 5000)"
    " INSERT INTO u SELECT sum(i) FROM x"
)


class Pipeline:
    """A leader whose transactions begin one upon another, and a follower that replays them."""

    def __init__(self, folder: Path) -> None:
        self.leader = Bench(folder / "leader.db")
        self.follower = StateMachine.open(folder / "follower.db")
        self.log = self.leader.log
        self.open: OpenTransaction | None = None
        self.proposed: list[OpenTransaction] = []
        self.may_follow = True
        self.on_the_way: list[Entry] = []
        self._seed = 0
        script = [self.log.script(*TABLES), self.log.open_session(b"n")]
        self.leader.machine.apply(script)
        self.follower.apply(script)

    def begin(self) -> OpenTransaction:
        assert self.open is None
        assert self.may_follow
        self.open = self.leader.machine.begin_transaction(ON)
        return self.open

    def run(self, sql: str, **bounds: Any) -> Done | Failed:
        assert self.open is not None
        self._seed += 1
        self.log.clock_ms += 3
        return self.open.execute(
            Statement(sql, None),
            clock_ms=self.log.clock_ms,
            seed=self._seed,
            step_limit=10_000,
            **bounds,
        )

    def propose(self, **header: Any) -> bool:
        assert self.open is not None
        entry = self.log.append(CommandKind.TRANSACTION, self.open.body(), **header)
        self.may_follow = self.open.proposed(entry.index, entry.payload)
        self.proposed.append(self.open)
        self.on_the_way.append(entry)
        self.open = None
        return self.may_follow

    def roll_back(self) -> None:
        assert self.open is not None
        self.open.roll_back()
        self.open = None

    def plain(self, kind: EntryKind, payload: bytes = b"") -> None:
        self.on_the_way.append(self.log.plain(kind, payload))
        self.may_follow = False

    def arrive(self, count: int = 1000) -> None:
        """The log commits what is on the way, or so much of it."""
        entries, self.on_the_way = self.on_the_way[:count], self.on_the_way[count:]
        if not entries:
            return
        machine = self.leader.machine
        if self._all_arrive(entries):
            count = self.proposed[-1].index - entries[0].index + 1
            self.proposed[-1].commit(entries[:count])
            machine.apply(entries[count:])
        else:
            machine.unwind(entries[-1].index)
            machine.apply(entries)
        self.proposed = [
            proposed for proposed in self.proposed if proposed.index > entries[-1].index
        ]
        self.follower.apply(entries)
        if not self.proposed and not self.on_the_way:
            self.may_follow = True

    def _all_arrive(self, entries: list[Entry]) -> bool:
        """Whether SQLite's transaction can be committed as it is."""
        if self.open is not None or not self.proposed:
            return False
        newest = self.proposed[-1]
        is_plain = len(self.proposed) == 1 or newest.is_recorded
        return is_plain and entries[-1].index >= newest.index

    def check(self) -> None:
        """Everything that was proposed is the same on both."""
        if self.open is not None:
            self.roll_back()
        self.arrive()
        assert dump(self.leader.path) == dump(self.follower.path)
        assert self.leader.machine.applied == self.follower.applied
        assert self.leader.machine.clock_ms == self.follower.clock_ms
        kept = [m.sessions.contents() for m in (self.leader.machine, self.follower)]
        assert kept[0] == kept[1]

    def close(self) -> None:
        self.leader.machine.close()
        self.follower.close()


@pytest.fixture
def pipeline(tmp_path: Path) -> Iterator[Pipeline]:
    pipeline = Pipeline(tmp_path)
    yield pipeline
    pipeline.close()


def test_the_next_transaction_sees_what_is_on_its_way(pipeline: Pipeline) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO t(b) VALUES ('a')")
    assert pipeline.propose()
    pipeline.begin()
    answer = pipeline.run("SELECT b FROM t")
    assert isinstance(answer, Done)
    assert answer.rows == [["a"]]
    assert pipeline.leader.rows("SELECT b FROM t") == [], "readers do not"
    pipeline.run("INSERT INTO t(b) VALUES ('b')")
    pipeline.propose()
    pipeline.check()
    assert pipeline.leader.rows("SELECT b FROM t") == [("a",), ("b",)]


def test_the_first_is_committed_beneath_an_open_one(pipeline: Pipeline) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO t(b, c) VALUES ('a', random())")
    pipeline.propose()
    pipeline.begin()
    pipeline.run("INSERT INTO t(b, c) VALUES ('b', random())")
    pipeline.arrive()
    assert pipeline.leader.rows("SELECT b FROM t") == [("a",)]
    answer = pipeline.run("SELECT b, last_insert_rowid() FROM t")
    assert isinstance(answer, Done)
    assert answer.rows == [["a", 2], ["b", 2]]
    pipeline.propose()
    pipeline.check()


def test_one_that_is_rolled_back_takes_nobody_with_it(pipeline: Pipeline) -> None:
    for name in "ab":
        pipeline.begin()
        pipeline.run(f"INSERT INTO t(b) VALUES ('{name}')")
        assert pipeline.propose()
    pipeline.begin()
    pipeline.run("INSERT INTO t(b) VALUES ('c')")
    pipeline.roll_back()
    pipeline.begin()
    answer = pipeline.run("SELECT b FROM t")
    assert isinstance(answer, Done)
    assert answer.rows == [["a"], ["b"]]
    pipeline.check()
    assert pipeline.leader.rows("SELECT b FROM t") == [("a",), ("b",)]


@pytest.mark.parametrize("ends", ["INSERT OR ROLLBACK INTO t VALUES (1, 1, 1)", LONG])
def test_one_that_ends_inside_sqlite_takes_nobody_with_it(pipeline: Pipeline, ends: str) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO t VALUES (1, 'a', 1)")
    assert pipeline.propose()
    open_ = pipeline.begin()
    pipeline.run("INSERT INTO t(b) VALUES ('b')")
    assert isinstance(
        open_.execute(Statement(ends, None), clock_ms=pipeline.log.clock_ms, seed=1, step_limit=9),
        Failed,
    )
    assert open_.aborted
    pipeline.roll_back()
    pipeline.begin()
    pipeline.run("INSERT INTO t(b) SELECT b || 'c' FROM t")
    pipeline.propose()
    pipeline.check()
    assert pipeline.leader.rows("SELECT b FROM t") == [("a",), ("ac",)]


def test_a_statement_that_takes_long_is_run_again_upon_the_same(pipeline: Pipeline) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO u VALUES (1)")
    pipeline.propose()
    pipeline.begin()
    pipeline.run("INSERT INTO u VALUES (2)")
    with pytest.raises(BudgetExceeded):
        pipeline.run(LONG, budget=5)
    pipeline.run(LONG)
    assert pipeline.propose() is False, "what takes long is not built upon"
    pipeline.check()
    assert pipeline.leader.rows("SELECT a FROM u") == [(1,), (2,), (12502500,)]


def test_large_values_are_not_built_upon_nor_done_again_in_a_hurry(pipeline: Pipeline) -> None:
    pipeline.begin()
    pipeline.run(f"INSERT INTO u VALUES ('{'x' * (2 << 20)}')")
    assert not pipeline.leader.machine.pipeline.is_quick
    pipeline.plain(EntryKind.NOOP)
    pipeline.arrive()
    with pytest.raises(BudgetExceeded):
        pipeline.run("SELECT 1", budget=1_000)
    answer = pipeline.run("SELECT count(*) FROM u")
    assert isinstance(answer, Done)
    assert answer.rows == [[1]]
    assert pipeline.propose() is False
    pipeline.check()


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE TABLE v(a)",
        "INSERT INTO words VALUES ('one two')",
        "SAVEPOINT s",
    ],
)
def test_what_has_to_be_left_first_is_not_built_upon(pipeline: Pipeline, sql: str) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO t(b) VALUES ('a')")
    pipeline.run(sql)
    assert pipeline.propose() is False
    pipeline.check()


def test_a_savepoint_of_another_time_keeps_nobody_from_building(pipeline: Pipeline) -> None:
    for sql in ("INSERT INTO u VALUES (1)", "INSERT INTO u VALUES (1)", "SAVEPOINT s"):
        pipeline.begin()
        pipeline.run(sql)
        pipeline.run("INSERT INTO u VALUES (1)")
        pipeline.propose()
        pipeline.arrive()
    pipeline.begin()
    pipeline.run("INSERT INTO u VALUES (1)")
    assert pipeline.propose()
    pipeline.check()


def test_what_its_session_refuses_is_not_built_upon(pipeline: Pipeline) -> None:
    header = {"session": 2, "sequence": 1}
    for expected in (True, False):
        pipeline.begin()
        pipeline.run("INSERT INTO u VALUES (1)")
        assert pipeline.propose(**header) is expected
        if not expected:
            break
    pipeline.check()
    assert pipeline.leader.rows("SELECT a FROM u") == [(1,)]


def test_a_session_that_is_full_is_so_within_a_pipeline(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql.engine.sessions.OUTSTANDING_MAX", 2)
    for sequence in (1, 2, 3):
        pipeline.begin()
        pipeline.run("INSERT INTO u VALUES (1)")
        assert pipeline.propose(session=2, sequence=sequence) is (sequence < 3)
    pipeline.check()
    assert pipeline.leader.rows("SELECT a FROM u") == [(1,), (1,)]


def _unwound_and_replayed(pipeline: Pipeline) -> None:
    """One is on its way under a session, and another upon it has been done again."""
    pipeline.begin()
    pipeline.run("INSERT INTO u VALUES (1)")
    assert pipeline.propose(session=2, sequence=1)
    pipeline.begin()
    with pytest.raises(BudgetExceeded):
        pipeline.run(LONG, budget=5)
    pipeline.run("SELECT 1")


def test_what_is_done_again_is_known_to_its_session_again(pipeline: Pipeline) -> None:
    _unwound_and_replayed(pipeline)
    pipeline.run("INSERT INTO u VALUES (2)")
    assert pipeline.propose(session=2, sequence=1) is False
    pipeline.check()
    assert pipeline.leader.rows("SELECT a FROM u") == [(1,)]


def test_what_is_done_again_may_be_committed_where_it_stands(pipeline: Pipeline) -> None:
    _unwound_and_replayed(pipeline)
    pipeline.roll_back()
    pipeline.check()


def test_a_membership_is_taken_beneath_an_open_one(pipeline: Pipeline) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO t(b) VALUES ('a')")
    pipeline.plain(EntryKind.MEMBERSHIP, b"four")
    pipeline.arrive()
    assert pipeline.leader.machine.membership == b"four"
    pipeline.propose()
    pipeline.check()
    assert pipeline.leader.rows("SELECT b FROM t") == [("a",)]


def test_a_foreign_key_left_open_is_seen_after_unwinding(pipeline: Pipeline) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO u VALUES (1)")
    pipeline.propose()
    open_ = pipeline.begin()
    pipeline.run("INSERT INTO child VALUES (99)")
    pipeline.arrive()
    assert isinstance(open_.commit_error(), Failed)
    pipeline.run("DELETE FROM child")
    assert open_.commit_error() is None
    pipeline.propose()
    pipeline.check()


def test_nothing_is_left_to_roll_back_of_a_database_that_was_let_go(pipeline: Pipeline) -> None:
    """A snapshot may have taken its place before the end of a lost lead's transaction got there."""
    open_ = pipeline.begin()
    pipeline.run("INSERT INTO u VALUES (1)")
    pipeline.leader.machine.close()
    open_.roll_back()
    assert not open_.is_open


def test_others_settings_are_not_built_upon(pipeline: Pipeline) -> None:
    pipeline.begin()
    pipeline.run("INSERT INTO u VALUES (1)")
    pipeline.propose()
    with pytest.raises(AssertionError, match="settings"):
        pipeline.leader.machine.begin_transaction(Settings(0))


ACTIONS = [
    "INSERT INTO t(b, c) VALUES (random() % 9, unixepoch('subsec'))",
    "INSERT OR REPLACE INTO t(b, c) VALUES (random() % 5, changes())",
    "INSERT OR FAIL INTO t(b) SELECT random() % 4 FROM (VALUES (1), (2), (3))",
    "INSERT OR ROLLBACK INTO t(b) VALUES (abs(random() % 3))",
    "INSERT INTO u SELECT last_insert_rowid() + changes()",
    "UPDATE t SET c = hex(randomblob(3)) WHERE b % 2",
    "DELETE FROM t WHERE a IN (SELECT a FROM t ORDER BY random() LIMIT 1)",
    "INSERT INTO words VALUES (hex(randomblob(4)))",
    "INSERT INTO child SELECT max(a) + 1 FROM t",
    "SELECT count(*), random() FROM t",
    "SAVEPOINT s",
    "ROLLBACK TO s",
    "CREATE TABLE IF NOT EXISTS v(a, b DEFAULT (random()))",
    "INSERT INTO v(a) VALUES (1)",
    "wrong",
    LONG,
    "> propose", "> propose", "> propose", "> propose of a session", "> roll back",
    "> arrive", "> arrive", "> one arrives", "> no-op",
]  # fmt: skip


def _act(pipeline: Pipeline, action: str, number: int) -> None:
    open_ = pipeline.open
    match action:
        case "> arrive":
            pipeline.arrive()
        case "> one arrives":
            pipeline.arrive(1)
        case "> no-op":
            if open_ is None:
                pipeline.plain(EntryKind.NOOP)
        case "> roll back":
            if open_ is not None:
                pipeline.roll_back()
        case "> propose" | "> propose of a session":
            if open_ is None or not open_.logged or open_.commit_error() is not None:
                return
            session = {"session": 2, "sequence": 1 + number // 3} if action != "> propose" else {}
            pipeline.propose(**session)
        case _:
            if open_ is None and not pipeline.may_follow:
                return
            if open_ is None:
                pipeline.begin()
            try:
                pipeline.run(action, budget=8)
            except BudgetExceeded:
                pipeline.run(action)


@pytest.mark.long
@settings(max_examples=150, deadline=None, suppress_health_check=list(HealthCheck))
@given(actions=st.lists(st.sampled_from(ACTIONS), min_size=5, max_size=40))
def test_any_pipeline_comes_to_what_its_log_comes_to(
    tmp_path_factory: pytest.TempPathFactory, actions: list[str]
) -> None:
    pipeline = Pipeline(tmp_path_factory.mktemp("chain"))
    for number, action in enumerate(actions):
        _act(pipeline, action, number)
    pipeline.check()
    pipeline.close()
