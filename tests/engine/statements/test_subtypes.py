"""An index may not depend on the subtype of a value."""

import apsw
import pytest

from raftsql.engine.functions.registry import add_functions
from raftsql.sql.allowlist import DETERMINISTIC_FUNCTIONS, SUBTYPE_FUNCTIONS
from raftsql_common.stored_types import Done, Failed
from tests.support.engine import Harness

TABLE = "CREATE TABLE t(doc, owner, lazy AS (json_quote(doc)), kept AS (json_quote(doc)) STORED)"


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE INDEX i ON t(owner) WHERE json_quote(doc) LIKE '{%'",
        "CREATE INDEX i ON t(x'ff' || \"JSON_ARRAY\"(doc))",
        "CREATE INDEX i ON t(lazy)",
        "CREATE INDEX i ON t(owner) WHERE lazy > ''",
        "CREATE TABLE u(doc, a AS (subtype(doc)), b AS (a + 1) UNIQUE)",
    ],
)
def test_rejects_index_that_reads_subtype(harness: Harness, sql: str) -> None:
    harness.sql(TABLE)
    result = harness.sql(sql)
    assert isinstance(result, Failed)
    assert "corrupts the index" in result.message
    assert harness.rows("SELECT name FROM sqlite_schema WHERE tbl_name IN ('t', 'u')") == [("t",)]


@pytest.mark.parametrize("indexed", ["kept", "owner", "doc ->> 'a'", "json_extract(doc, '$')"])
def test_other_indexes_stay_consistent(harness: Harness, indexed: str) -> None:
    created = harness.script(
        TABLE, f"CREATE INDEX i ON t({indexed})", "INSERT INTO t VALUES (json('{}'), 7)"
    )
    assert isinstance(created, Done)
    assert harness.rows("PRAGMA integrity_check") == [("ok",)]


def test_lists_every_function_that_declares_reading_subtypes() -> None:
    declared = add_functions(apsw.Connection(":memory:")).execute(
        "SELECT upper(name) FROM pragma_function_list WHERE type = 's' AND flags & ?",
        (apsw.SQLITE_SUBTYPE,),
    )
    assert {name for (name,) in declared} & DETERMINISTIC_FUNCTIONS <= SUBTYPE_FUNCTIONS
