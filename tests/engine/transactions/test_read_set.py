"""Conflict detection: which concurrent writes change the results that a transaction has read."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from raftsql.engine.errors import NeedsWriterThread
from raftsql.engine.queries.reader import ConnectionCounters, RowPage
from raftsql.engine.transactions import read_set
from raftsql.engine.transactions.read_set import RecordedRead, tables_written
from raftsql.raft.messages import Entry
from raftsql.sql.commands import Counters
from raftsql_common.stored_types import Failed, Settings, Statement
from tests.engine.test_unexpected_errors import BROKEN, QUERY, break_index
from tests.support.engine import Harness, execute, inline_path, timeout_after
from tests.support.marks import sample
from tests.support.readers import Readers
from tests.support.write_paths import BOTH_PATHS, only_path

pytestmark = BOTH_PATHS

ON = Settings.FOREIGN_KEYS

TABLES = (
    "CREATE TABLE parent(id INTEGER PRIMARY KEY, n)",
    "CREATE TABLE child(parent REFERENCES parent ON DELETE CASCADE ON UPDATE SET NULL, n)",
    "CREATE TABLE noted(what)",
    "CREATE TRIGGER notes AFTER DELETE ON child BEGIN INSERT INTO noted VALUES (old.n); END",
    "CREATE TABLE other(id INTEGER PRIMARY KEY, n)",
    "CREATE VIEW seen AS SELECT 1 AS one, n FROM parent",
    "CREATE VIEW joined AS SELECT parent.id FROM parent NATURAL JOIN child",
    "CREATE TABLE numbered(id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "CREATE VIRTUAL TABLE words USING fts5(n, content='other', content_rowid='id')",
    "INSERT INTO parent VALUES (1, 1), (2, 2), (3, 3)",
    "INSERT INTO child VALUES (1, 10), (2, 20)",
    "INSERT INTO other VALUES (1, 'a'), (2, 'b')",
)

READS = (
    "SELECT * FROM parent",
    "SELECT n FROM parent WHERE id = ?",
    "SELECT count(*) FROM child",
    "SELECT 1 FROM child LIMIT 1",
    "SELECT * FROM noted",
    "SELECT n FROM other WHERE id = ?",
    "SELECT one FROM seen WHERE n = ?",
    "SELECT count(*) FROM joined",
    "SELECT * FROM parent NATURAL JOIN child",
    "SELECT seq FROM sqlite_sequence",
    "SELECT max(id) FROM numbered",
    "SELECT n FROM words WHERE rowid = ?",
    "SELECT ? IN (SELECT n FROM parent)",
    "SELECT name FROM pragma_table_info('other')",
    "PRAGMA table_info(noted)",
    "PRAGMA foreign_key_check",
    "SELECT json_extract(n, '$') FROM other WHERE id = ?",
    "SELECT * FROM later",
)

WRITES = (
    "INSERT INTO parent(n) VALUES (?)",
    "UPDATE parent SET n = ?1 WHERE id = ?1",
    "UPDATE parent SET id = id + 10 WHERE id = ?",
    "DELETE FROM parent WHERE id = ?",
    "REPLACE INTO parent VALUES (?1, ?1)",
    "INSERT INTO child VALUES (NULL, ?)",
    "DELETE FROM child WHERE n = ?",
    "UPDATE other SET n = 'x' WHERE id = ?",
    "INSERT INTO other(n) VALUES (?)",
    "INSERT INTO numbered VALUES (NULL)",
    "INSERT INTO noted SELECT n FROM other WHERE id = ?",
    "UPDATE noted SET what = what WHERE what > ?",
    "ALTER TABLE other ADD COLUMN m",
    "ALTER TABLE other DROP COLUMN m",
    "CREATE TABLE later(n)",
    "DROP TABLE later",
    "DROP VIEW seen",
    "CREATE VIEW seen AS SELECT 2 AS one, n FROM other",
)


class ReadingClient:
    """A client that reads from a read view while other clients write."""

    def __init__(self, directory: Path) -> None:
        self.harness = Harness(directory / "a.db")
        self.harness.script(*TABLES)
        self.readers = Readers(self.harness.path)
        self.view = self.readers.open_read_view()

    def read(self, sql: str, parameters: Any = None, **more: Any) -> RowPage | Failed:
        return self.readers.read(sql, parameters, view=self.view, **more)

    def refresh(self) -> None:
        """Replace the read view with a new one."""
        self.view.close()
        self.view = self.readers.open_read_view()

    def entries(self) -> list[Entry]:
        return self.harness.log.entries[self.view.position.index :]

    def changed(self, **more: Any) -> RecordedRead | None:
        """Take the write lock, and return the first read whose result has changed."""
        transaction = self.harness.machine.begin_transaction(more.get("settings", ON))
        check = timeout_after(more.get("checks", 10_000))
        entries = more.pop("entries", self.entries())
        reads, clock_ms = self.view.read_set, self.harness.log.clock_ms
        try:
            with suppress(NeedsWriterThread):
                inline = inline_path(self.harness.machine, transaction.settings)
                return transaction.find_changed_read_inline(inline, reads, entries, clock_ms, 1)
            return transaction.find_changed_read(
                reads, entries, clock_ms=clock_ms, seed=1, check=check
            )
        finally:
            transaction.roll_back()

    def close(self) -> None:
        self.readers.close()
        self.harness.machine.close()


@pytest.fixture
def client(tmp_path: Path) -> Iterator[ReadingClient]:
    client = ReadingClient(tmp_path)
    yield client
    client.close()


@pytest.mark.parametrize("seed", sample(range(3)))
@pytest.mark.parametrize("compares", [True, False])
def test_detects_every_changed_result(
    client: ReadingClient, monkeypatch: pytest.MonkeyPatch, seed: int, compares: bool
) -> None:
    """Comparing query results must report exactly the reads whose results changed.

    The fallback that compares table names may also report false conflicts.
    """
    writes = WRITES
    if not compares:
        monkeypatch.setattr(read_set, "MAX_RECORDED_READS", 0)
        writes = [sql for sql in WRITES if sql.split()[0] not in ("ALTER", "CREATE", "DROP")]
    rng = Random(seed)
    same = true_conflicts = false_conflicts = 0
    for _ in range(120):
        client.refresh()
        texts = rng.choices(READS, k=3)
        queries = [(sql, [rng.randrange(1, 5)] * sql.count("?")) for sql in texts]
        before = [contents(client.read(*query)) for query in queries]
        for _ in range(rng.randrange(1, 4)):
            sql = rng.choice(writes)
            client.harness.sql(sql, [rng.randrange(1, 30)] if "?" in sql else None)
        now = [contents(client.readers.read(*query)) for query in queries]
        changed = client.changed()
        differ = [sql for sql, old, new in zip(texts, before, now, strict=True) if old != new]
        if compares:
            assert (changed and changed.sql) in (differ or [None]), (
                f"{queries}: {before}, now {now}"
            )
        assert changed is not None or not differ, f"{queries}: {before}, now {now}"
        same += changed is None
        true_conflicts += bool(differ)
        false_conflicts += changed is not None and not differ
    assert min(same, true_conflicts) > (20 if compares else 5)
    assert not (false_conflicts and compares)


def contents(page: RowPage | Failed) -> Any:
    if isinstance(page, Failed):
        return page.message
    return page.columns, msgspec.msgpack.decode(page.rows)


def test_compares_only_fetched_pages(client: ReadingClient) -> None:
    numbers = "SELECT id FROM parent ORDER BY id"
    page = client.read(numbers, page_rows=1)
    assert isinstance(page, RowPage)
    assert page.more is not None
    client.harness.sql("UPDATE parent SET n = 7 WHERE id = 3")
    changed = client.changed()
    assert changed is not None, "the open cursor could still return stale rows"
    second = client.readers.next_page(page.more, 1)
    assert isinstance(second, RowPage)
    assert second.more is not None
    second.more.close()
    assert client.changed() is None
    client.harness.sql("DELETE FROM parent WHERE id = 3")
    assert client.changed() is not None, "the client saw that a third row exists"
    client.harness.sql("INSERT INTO parent VALUES (4, 4)")
    assert client.changed() is None
    client.harness.sql("DELETE FROM parent WHERE id = 2")
    assert client.changed() is not None


def test_compares_all_pages_of_result(client: ReadingClient) -> None:
    client.harness.many("INSERT INTO other(n) VALUES (?)", [[f"row {n}"] for n in range(500)])
    client.refresh()
    for max_rows in (1, 14, 15, 16, 499, 502, 503):
        page = client.read("SELECT * FROM other", page_rows=max_rows)
        while isinstance(page, RowPage) and page.more is not None:
            page = client.readers.next_page(page.more, max_rows)
    client.harness.sql("UPDATE other SET n = n")
    assert client.changed() is None
    client.harness.sql("UPDATE other SET n = 'another' WHERE id = 400")
    assert client.changed() is not None


def test_random_and_clock_queries_conflict_only_on_their_tables(client: ReadingClient) -> None:
    client.read("SELECT random(), strftime('%f'), julianday()")
    client.read("SELECT random(), n FROM parent")
    client.read("SELECT sqlite_version(), total_changes()")
    client.read("PRAGMA journal_mode")
    client.read("EXPLAIN SELECT * FROM parent")
    client.harness.sql("INSERT INTO other(n) VALUES (1)")
    assert client.changed() is None
    client.harness.sql("INSERT INTO parent(n) VALUES (1)")
    changed = client.changed()
    assert changed is not None
    assert changed.sql == "SELECT random(), n FROM parent"


def test_clock_query_with_unchanged_result_does_not_conflict(client: ReadingClient) -> None:
    client.read("SELECT n FROM parent WHERE n < unixepoch()")
    client.harness.sql("INSERT INTO parent(n) VALUES (9e99)")
    assert client.changed() is None


def test_query_using_counters_is_not_repeated(
    client: ReadingClient,
) -> None:
    """Repeating the query on the writer connection would use another client's
    last_insert_rowid(), and would therefore read the wrong row."""
    sql = "SELECT n FROM parent WHERE id = last_insert_rowid()"
    page = client.read(sql, counters=ConnectionCounters(last_insert_rowid=4))
    assert isinstance(page, RowPage)
    assert page.length == 0
    client.harness.sql("INSERT INTO parent VALUES (4, 4)")
    assert client.changed() is not None


@pytest.mark.parametrize(
    "limit", ["MAX_RECORDED_READS", "MAX_RECORDED_BYTES", "MAX_COMPARED_ROWS", "MAX_COMPARED_BYTES"]
)
def test_falls_back_to_tables_beyond_each_limit(
    client: ReadingClient, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(read_set, limit, 50)
    for number in range(60):
        client.read("SELECT * FROM parent WHERE id = ?", [number % 3 + 1])
    client.harness.sql("UPDATE other SET n = 1")
    assert client.changed(checks=20) is None
    client.harness.sql("UPDATE parent SET n = n")
    assert client.changed(checks=20) is not None


@pytest.mark.parametrize("limit", ["MAX_COMPARED_ROWS", "MAX_COMPARED_BYTES"])
def test_reads_of_unaffected_tables_do_not_count_toward_limits(
    client: ReadingClient, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(read_set, limit, 50)
    for number in range(60):
        client.read("SELECT * FROM parent WHERE id = ?", [number % 3 + 1])
    client.read("SELECT n FROM other WHERE id = ?", [1])
    client.harness.sql("UPDATE other SET n = 'x' WHERE id = 2")
    assert client.changed() is None
    client.harness.sql("UPDATE other SET n = 'x' WHERE id = 1")
    assert client.changed() is not None


def test_any_write_conflicts_when_read_set_overflows(
    client: ReadingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_set, "MAX_RECORDED_BYTES", 100)
    for number in range(10):
        client.read(f"SELECT * FROM parent WHERE id = {number}")
    assert len(list(client.view.read_set)) < 10
    client.harness.sql("UPDATE other SET n = 1")
    assert client.changed() is not None


def test_falls_back_to_tables_when_repeated_read_times_out(
    client: ReadingClient,
) -> None:
    counting = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 100000)"
    client.read(f"{counting} SELECT max(i), (SELECT max(n) FROM parent) FROM c")
    client.harness.sql("UPDATE other SET n = 1")
    assert client.changed(checks=20) is None
    client.harness.sql("UPDATE parent SET n = n")
    assert client.changed(checks=20) is not None


def test_unknown_entries_count_as_writing_every_table(client: ReadingClient) -> None:
    client.read("SELECT * FROM parent")
    assert client.changed(entries=None) is None
    client.harness.sql("INSERT INTO parent(n) VALUES (1)")
    assert client.changed(entries=None) is not None


def test_detects_write_of_trigger_that_was_dropped_twice(client: ReadingClient) -> None:
    """The second DROP does nothing, but the same text has changed the schema before."""
    client.read("SELECT count(*) FROM noted")
    client.harness.sql("DELETE FROM child WHERE n = ?", [10])
    for _ in range(2):
        client.harness.sql("DROP TRIGGER IF EXISTS notes")
    client.harness.sql("DELETE FROM child WHERE n = ?", [20])
    assert client.changed() is not None


@only_path("slow")
def test_detects_write_of_another_leader(client: ReadingClient) -> None:
    client.read("SELECT count(*) FROM noted")
    client.harness.apply(client.harness.log.sql("DELETE FROM child"))
    assert client.changed() is not None


@only_path("slow")
def test_foreign_key_check_depends_on_parent_table(client: ReadingClient) -> None:
    client.read("PRAGMA foreign_key_check(child)")
    client.harness.sql("UPDATE parent SET n = 7", settings=Settings(0))
    assert client.changed(settings=Settings(0)) is None
    client.harness.sql("DELETE FROM parent", settings=Settings(0))
    assert client.changed(settings=Settings(0)) is not None


def test_tables_written_covers_every_request_kind(client: ReadingClient) -> None:
    harness = client.harness
    insert, delete = "INSERT INTO other(n) VALUES (?)", "DELETE FROM child WHERE n = ?"
    harness.many(insert, [["a"], ["b"]])
    harness.script("INSERT INTO numbered VALUES (NULL)", "UPDATE parent SET n = 1")
    harness.sql(insert, ["c"], counters=Counters(1, 1, 1))
    transaction = harness.machine.begin_transaction(ON)
    for sql in ("SAVEPOINT s", delete, "RELEASE s"):
        parameters = [1] if "?" in sql else None
        execute(transaction, Statement(sql, parameters))
    harness.commit(transaction)
    cache = harness.machine.statements.compiler.cache
    *_, many, script, with_counters, committed = harness.log.entries
    assert tables_written([script], cache, ON) == {"numbered", "parent"}
    assert tables_written([many], cache, ON) == {"other"}
    assert tables_written([with_counters], cache, ON) == {"other"}
    assert tables_written([committed], cache, ON) == {"child", "noted"}
    assert tables_written([many, committed], cache, ON) == {"other", "child", "noted"}
    assert tables_written([many], cache, Settings(0)) is None, "the settings differ"
    assert tables_written([harness.log.entries[0]], cache, ON) is None, (
        "the entry changed the schema"
    )


def test_corruption_error_in_repeated_read_does_not_affect_writes(client: ReadingClient) -> None:
    harness = client.harness
    harness.script(*BROKEN)
    break_index(harness.path)
    client.refresh()
    assert isinstance(client.read(QUERY), Failed)
    transaction = harness.machine.begin_transaction(ON)
    transaction.find_changed_read(
        client.view.read_set, None, clock_ms=0, seed=1, check=timeout_after()
    )
    assert not isinstance(execute(transaction, "INSERT INTO other(n) VALUES (1)"), Failed)
