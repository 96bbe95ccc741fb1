"""Client-side classification and splitting of SQL statements."""

from contextlib import closing, suppress
from sqlite3 import complete_statement
from time import process_time

import apsw
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftsql_common.stored_types import Settings
from raftsql_driver.errors import NotSupportedError, ProgrammingError
from raftsql_driver.sql import statements
from raftsql_driver.sql.statements import Control, split, statement_traits, with_setting


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 1",
        "  select 1",
        "-- why\nSELECT 1",
        "/* a /* b */ ;\n VALUES(1)",
        "EXPLAIN DELETE FROM t",
        "PRAGMA table_info(t)",
        "PRAGMA user_version",
        "pragma main.index_list('x y')",
        "WITH x AS (SELECT 1) SELECT * FROM x",
        "with x(a) AS (VALUES('DELETE it''s')) /* INSERT */ SELECT a -- UPDATE\nFROM x",
        'WITH "insert" AS (SELECT replace(1, 2, 3)) SELECT [delete] FROM `update`',
    ],
)
def test_definite_reads_are_retryable(sql: str) -> None:
    assert statement_traits(sql).reads


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO t VALUES(1)",
        "WITH x AS (SELECT 1) DELETE FROM t",
        "WITH x AS (SELECT 1) INSERT/**/INTO t SELECT * FROM x",
        "WITH x AS (SELECT '--') REPLACE INTO t SELECT * FROM x",
        "WITH x AS (SELECT '\n UPDATE t SET a = 1",
        "-- SELECT\nDELETE FROM t",
        "/* SELECT */ UPDATE t SET a=1",
        "PRAGMA user_version = 5",
        "PRAGMA user_version(5)",
        "SELECTED",
        "CREATE TABLE t(a)",
        "",
        "-- only a comment",
        "'SELECT 1'",
    ],
)
def test_other_statements_are_treated_as_writes(sql: str) -> None:
    assert not statement_traits(sql).reads


@pytest.mark.parametrize(
    ("sql", "control", "argument"),
    [
        ("BEGIN", Control.BEGIN, ""),
        ("begin transaction;", Control.BEGIN, ""),
        (" BEGIN /* now */ IMMEDIATE -- go", Control.BEGIN, "IMMEDIATE"),
        ("BEGIN EXCLUSIVE TRANSACTION", Control.BEGIN, "EXCLUSIVE"),
        ("COMMIT", Control.COMMIT, ""),
        ("END TRANSACTION ; ;", Control.COMMIT, ""),
        ("ROLLBACK", Control.ROLLBACK, ""),
        ("rollback transaction", Control.ROLLBACK, ""),
        ("SAVEPOINT a", Control.SAVEPOINT, "a"),
        ('SAVEPOINT"a ""b"', Control.SAVEPOINT, 'a "b'),
        ("SAVEPOINT [a b]", Control.SAVEPOINT, "a b"),
        ("RELEASE a", Control.RELEASE, "a"),
        ("RELEASE SAVEPOINT 'a'", Control.RELEASE, "a"),
        ("ROLLBACK TO a", Control.ROLLBACK_TO, "a"),
        ("ROLLBACK TRANSACTION TO SAVEPOINT `a`", Control.ROLLBACK_TO, "a"),
        ("RELEASE savepoint_1", Control.RELEASE, "savepoint_1"),
        ("RELEASE SAVEPOINT savepoint1", Control.RELEASE, "savepoint1"),
        ("RELEASE savepoint", Control.RELEASE, "savepoint"),
        ("ROLLBACK TO savepoint$1", Control.ROLLBACK_TO, "savepoint$1"),
        ("SAVEPOINT a--why", Control.SAVEPOINT, "a"),
        ("BEGIN IMMEDIATE TRANSACTION mine", Control.BEGIN, "IMMEDIATE"),
        ("COMMIT TRANSACTION mine", Control.COMMIT, ""),
        ("ROLLBACK TRANSACTION mine", Control.ROLLBACK, ""),
        ("ROLLBACK TRANSACTION mine TO a", Control.ROLLBACK_TO, "a"),
        ("PRAGMA foreign_keys", Control.SETTING, "foreign_keys"),
        ("ROLLBACK /* the last row */ TO a", Control.ROLLBACK_TO, "a"),
        ("COMMIT AND CHAIN", Control.NONE, ""),
        ("BEGIN IMMEDIATELY", Control.NONE, ""),
        ("PRAGMA page_size=5", Control.NONE, ""),
        ("PRAGMA foreign_keys = ON OFF", Control.NONE, ""),
        ("PRAGMA foreign_keys =", Control.NONE, ""),
    ],
)
def test_recognizes_transaction_control(sql: str, control: Control, argument: str) -> None:
    text = statement_traits(sql)
    assert (text.control, text.argument) == (control, argument)


@pytest.mark.parametrize(
    ("sql", "name", "value"),
    [
        ("PRAGMA foreign_keys", "foreign_keys", None),
        ("PRAGMA foreign_keys = ON;", "foreign_keys", "on"),
        ("pragma main.foreign_keys=off", "foreign_keys", "off"),
        ("PRAGMA defer_foreign_keys(1)", "defer_foreign_keys", "1"),
        ("PRAGMA recursive_triggers ( 'yes' )", "recursive_triggers", "yes"),
        ("PRAGMA cache_size = -2048", "cache_size", "-2048"),
    ],
)
def test_recognizes_connection_settings(sql: str, name: str, value: str | None) -> None:
    text = statement_traits(sql)
    assert (text.control, text.argument, text.value) == (Control.SETTING, name, value)


def test_settings_change_independently() -> None:
    assert with_setting(1, "foreign_keys", "off") == 0
    assert with_setting(1, "recursive_triggers", "1") == 5
    assert with_setting(5, "foreign_keys", "nonsense") == 4


@pytest.mark.parametrize(
    "value",
    [
        "0",
        "00",
        "1",
        "2",
        "+1",
        "-1",
        "256",
        "2147483648",
        "1.5",
        "on",
        "ON",
        "'on'",
        "yes",
        "true",
        "full",
        "maybe",
    ],
)
def test_boolean_settings_parse_like_sqlite(value: str) -> None:
    sql = f"PRAGMA foreign_keys = {value}"
    with closing(apsw.Connection(":memory:")) as sqlite:  # Older versions of SQLite differ.
        for before in (0, 1):
            sqlite.execute(f"PRAGMA foreign_keys = {before}")
            sqlite.execute(sql)
            text = statement_traits(sql)
            assert text.value is not None
            after = with_setting(before, text.argument, text.value)
            assert (after & Settings.FOREIGN_KEYS,) == sqlite.execute(
                "PRAGMA foreign_keys"
            ).fetchone()


def test_only_dml_counts_rows() -> None:
    counting = ["INSERT", "UPDATE", "DELETE", "REPLACE", "WITH x AS (SELECT 1) DELETE FROM t"]
    assert all(statement_traits(word).counts for word in counting)
    assert not any(statement_traits(word).counts for word in ["CREATE", "SELECT", "DROP", "PRAGMA"])


def test_splits_script_like_sqlite() -> None:
    script = """
        CREATE TABLE t(a); -- one; two
        INSERT INTO t VALUES(';');
        CREATE TRIGGER x AFTER INSERT ON t BEGIN
            DELETE FROM t WHERE a = 'x;y'; SELECT 1;
        END;
        /* ; */ SELECT 1
    """
    assert [statement_traits(sql).keyword for sql in split(script)] == [
        "CREATE",
        "INSERT",
        "CREATE",
        "SELECT",
    ]


def test_empty_script_has_no_statements() -> None:
    assert split(" ; -- nothing\n ;; /* at all */") == []


@given(st.text(alphabet=" \n;'\"-/*ABEGINCOMMITSELECT()=[]`", max_size=40))
def test_classifies_arbitrary_text(sql: str) -> None:
    if len(split(sql)) <= 1:
        statement_traits(sql)


@pytest.mark.parametrize("sql", ["\\d t", "@foo", "1", "(SELECT 1)", "-- x\n;$y"])
def test_text_without_leading_keyword_is_sent_to_server(sql: str) -> None:
    """If the driver treated such text as an empty statement, invalid SQL would appear to
    succeed.
    """
    assert statement_traits(sql).keyword


@pytest.mark.parametrize("sql", ["", " ;; ", "-- only a comment", "/* and another"])
def test_recognizes_empty_statement(sql: str) -> None:
    assert statement_traits(sql).keyword == ""


TRIGGER = "CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT 1;"
FRAGMENTS = st.sampled_from(
    [TRIGGER, " END;", "EXPLAIN ", "SELECT 1", *";;'\"`[] xé\n", "--", "/*", "*/", "''"]
)


def reference_split(script: str) -> list[str]:
    """Split a script by calling SQLite at every semicolon, as a reference implementation."""
    statements, start = [], 0
    for end, letter in enumerate(script, 1):
        if letter == ";" and complete_statement(script[start:end]):
            statements.append(script[start:end])
            start = end
    statements.append(script[start:])
    # SQLite treats a trailing "/*" as a comment only if a space follows it.
    return [sql.strip() for sql in statements if statement_traits(sql).keyword]


@pytest.mark.parametrize(
    "tail", ["for update", "FOR UPDATE OF t", 'For Update OF "a b", main.[c]', "FOR\nUPDATE -- now"]
)
def test_for_update_acquires_write_lock_for_any_tables(tail: str) -> None:
    text = statement_traits(f"SELECT a FROM t {tail}")
    assert (text.locks, text.end) == (True, len("SELECT a FROM t "))


@pytest.mark.parametrize("tail", ["OF t WHERE a", ") AS t"])
def test_nested_lock_clause_is_sent_to_server(tail: str) -> None:
    assert not statement_traits(f"SELECT a FROM (SELECT a FROM t FOR UPDATE {tail}").locks


@pytest.mark.parametrize("tail", ["NOWAIT", "OF t SKIP LOCKED"])
def test_unsupported_row_lock_error_suggests_alternative(tail: str) -> None:
    with pytest.raises(NotSupportedError, match=r"RETURNING"):
        statement_traits(f"SELECT a FROM t FOR UPDATE {tail}")


@given(st.lists(FRAGMENTS, max_size=30).map("".join))
@example(f"EXPLAIN ]{TRIGGER}{TRIGGER}")
def test_split_matches_reference_implementation(script: str) -> None:
    expected = reference_split(script)
    assert all(
        sql.rstrip("; \n") in whole for sql, whole in zip(split(script), expected, strict=True)
    )


def test_splitting_many_semicolons_is_not_quadratic() -> None:
    """A splitter that called SQLite at each semicolon would scan a megabyte 80,000 times."""
    script = f"INSERT INTO t VALUES('{'color: red; ' * 200_000}'); SELECT 1"
    assert [len(sql) for sql in split(script)] == [len(script) - len(" SELECT 1"), 8]


@pytest.mark.parametrize(
    ("before", "many", "suffix"),
    [("BEGIN", "/**/", "x"), ("PRAGMA a", " ", "!"), ("PRAGMA a(", " ", ""), ("WITH", "[", "")],
)
def test_classifying_long_statement_does_not_hang(before: str, many: str, suffix: str) -> None:
    """The console classifies untrusted input, so no input may cause excessive backtracking."""
    assert statement_traits(f"{before}{many * 100_000}{suffix}").control is Control.NONE


def test_long_statements_are_not_cached() -> None:
    cached = statements.cached_traits.cache_info().currsize
    long = f"SELECT '{'x' * statements.MAX_CACHED_LENGTH}'"
    assert statement_traits(long).reads
    assert statements.cached_traits.cache_info().currsize == cached


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "SELECT 1 " + "FOR /*" * 50_000 + "update",
        "SELECT 1 " + "FOR UPDATE OF [" * 20_000 + "update",
        "CREATE TRIGGER a BEGIN " + ";" * 300_000,
        "WITH a AS (SELECT " + "a," * 300_000,
        "PRAGMA a=" + "a," * 300_000,
        "SELECT ';' " + "a," * 300_000 + "FOR UPDATE",
        ";" * 300_000,
        " " * 300_000,
    ],
    ids=lambda text: text[:30],
)
def test_long_statement_is_scanned_once(text: str) -> None:
    """Nodes classify statements from HTTP clients, so quadratic time would block a node."""
    started = process_time()
    with suppress(ProgrammingError):
        statement_traits(text)
    assert process_time() - started < 5


def test_trigger_statement_ends_after_end_keyword() -> None:
    trigger = (
        "CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT 1; "
        "SELECT CASE 1 WHEN 1 THEN 2 END; /* ; */ END"
    )
    assert split(f"{trigger} /* x */; SELECT 2; CREATE ; x") == [
        f"{trigger} /* x */;", "SELECT 2;", "CREATE ;", "x",
    ]  # fmt: skip
