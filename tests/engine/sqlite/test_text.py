"""Tests for TEXT values that are not valid UTF-8."""

import codecs

import apsw
import pytest

from raftsql.sql.commands import CommandKind
from raftsql_common.exact_rows import exact_rows
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings, Statement
from tests.engine.test_changes import newest
from tests.support.engine import Harness, execute

INVALID = "CAST(x'61ff' AS TEXT)"


def test_engine_keeps_default_codec_error_handler() -> None:
    assert codecs.lookup_error("strict") is codecs.strict_errors


@pytest.mark.parametrize(
    "sql",
    [
        f"INSERT INTO t VALUES ('valid'), ({INVALID}) RETURNING a",
        f"INSERT INTO t VALUES ('valid'), (md5({INVALID}))",
        f"INSERT INTO t VALUES ('valid'), (json_extract('1', {INVALID}))",  # In the error message.
    ],
)
def test_write_that_decodes_invalid_text_is_rolled_back(harness: Harness, sql: str) -> None:
    harness.sql("CREATE TABLE t(a)")
    failed = harness.sql(sql)
    assert isinstance(failed, Failed)
    assert (failed.error_code, failed.code) == (ErrorCode.SQL, apsw.SQLITE_ERROR)
    assert isinstance(harness.sql("INSERT INTO t VALUES ('next')"), Done)
    assert harness.rows("SELECT a FROM t") == [("next",)]


def test_failed_query_does_not_abort_transaction(harness: Harness) -> None:
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    query = Statement(f"SELECT {INVALID}")
    failed = execute(transaction, query)
    assert isinstance(failed, Failed)
    assert not failed.ended
    transaction.roll_back()


def test_watch_reports_lost_changes(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    harness.apply(harness.log.append(CommandKind.WATCH, None))
    assert isinstance(harness.sql(f"INSERT INTO t VALUES ({INVALID})"), Done)
    assert [change[:2] for change in newest(harness)] == [["lost", "t"]]
    assert harness.rows("SELECT hex(a) FROM t") == [("61FF",)]


def test_exact_rows_returns_each_row_once_with_its_type() -> None:
    connection = apsw.Connection(":memory:")
    later = ["", b"", "é\0x", b"t\0\xff", 1, 1.0, None]
    connection.execute(f"CREATE TABLE t(a); INSERT INTO t VALUES ('first'), ({INVALID})")
    connection.executemany("INSERT INTO t VALUES (?)", [[value] for value in later])
    found = [value for (value,) in exact_rows(connection.execute, "t", ["a"])]
    assert repr(found) == repr(["first", "a\udcff", *later])


def test_blob_literal_is_not_decoded_as_text(harness: Harness) -> None:
    """Statements with blob literals that are not valid UTF-8 succeed.

    The engine runs EXPLAIN on these statements. EXPLAIN returns the blob literal as text that is
    not valid UTF-8.
    """
    harness.sql("CREATE TABLE t(a)")
    for _ in range(3):
        assert isinstance(harness.sql("INSERT INTO t VALUES (x'ff')"), Done)
    assert isinstance(harness.sql("ALTER TABLE t ADD b AS (a = x'fe')"), Done)
