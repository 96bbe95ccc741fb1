"""Each PRAGMA and function of the SQLite we ship with is judged."""

from __future__ import annotations

from pathlib import Path

import apsw
import pytest

from raftsql.engine.connection import add_functions
from raftsql.sql import allowlist
from raftsql.sql.admission import statement_info
from raftsql.sql.classify import SettingChange, SettingHeld, StatementKind

READS = (
    allowlist.SCHEMA_PRAGMAS,
    allowlist.LOCAL_PRAGMAS,
    allowlist.GET_PRAGMAS,
    allowlist.SETTING_PRAGMAS,
    allowlist.REFUSED_PRAGMAS,
    allowlist.HINTS,
)


def known() -> set[str]:
    connection = apsw.Connection(":memory:")
    return {name.upper() for (name,) in connection.execute("SELECT name FROM pragma_pragma_list")}


def test_each_pragma_is_in_exactly_one_list_of_reads() -> None:
    for name in known():
        assert sum(name in each for each in READS) == 1, name


def test_no_pragma_is_both_a_write_and_refused_to_set() -> None:
    assert not set(allowlist.WRITE_PRAGMAS) & set(allowlist.REFUSED_TO_SET)


def test_no_list_names_a_pragma_that_sqlite_does_not_have() -> None:
    assert {name for each in READS for name in each} <= known()


@pytest.mark.parametrize("name", sorted(allowlist.FULFILLED_PRAGMAS))
def test_a_wish_that_is_fulfilled_answers_with_what_holds(name: str, tmp_path: Path) -> None:
    """As many rows as SQLite answers with."""
    wish = allowlist.FULFILLED_PRAGMAS[name].values.split()
    text = f"PRAGMA {name} = '{wish[-1] if wish else '-2000'}'"
    decided = statement_info(text)
    assert decided.kind is StatementKind.SETTING
    assert isinstance(decided.setting, SettingHeld)
    rows = apsw.Connection(str(tmp_path / "plain.db")).execute(text).fetchall()
    assert len(rows) == (decided.setting.row is not None)


@pytest.mark.parametrize("text", ["PRAGMA optimize", "PRAGMA optimize(0x10002)"])
def test_a_hint_is_taken_and_promises_nothing(text: str) -> None:
    decided = statement_info(text)
    assert decided.kind is StatementKind.SETTING
    assert decided.setting == SettingHeld("optimize", None)


@pytest.mark.parametrize(
    "text",
    [
        "journal_mode = delete",
        "legacy_alter_table = on",
        "query_only = on",
        "encoding = 'UTF-16'",
        "locking_mode = exclusive",
        "synchronous = banana",
        "cache_size = many",
    ],
)
def test_a_wish_that_would_not_come_true_is_refused(text: str) -> None:
    assert statement_info(f"PRAGMA {text}").kind is StatementKind.REFUSED


VALUES = ["1", "0", "2", "10", "on", "OFF", "yes", "no", "TRUE", "false"]
NUMBERS = ["255", "256", "2147483647", "2147483648", "4294967297", "1" * 5000, "0" * 5000 + "1"]


@pytest.mark.parametrize("value", VALUES + NUMBERS, ids=lambda value: value[-12:])
@pytest.mark.parametrize("shape", ["PRAGMA {} = {}", "PRAGMA main.{}({})", "pragma '{}'='{}'"])
@pytest.mark.parametrize("name", ["foreign_keys", "defer_foreign_keys", "recursive_triggers"])
def test_a_setting_is_on_exactly_when_sqlite_says_so(name: str, shape: str, value: str) -> None:
    connection = apsw.Connection(":memory:")
    text = shape.format(name, value)
    connection.execute(text)
    ((expected,),) = connection.execute(f"PRAGMA {name}")
    decided = statement_info(text)
    assert decided.kind is StatementKind.SETTING
    assert isinstance(decided.setting, SettingChange)
    assert decided.setting.value is bool(expected)
    assert decided.setting.setting is allowlist.SETTING_PRAGMAS[name.upper()]


def test_asking_for_a_setting_changes_nothing() -> None:
    decided = statement_info("PRAGMA foreign_keys")
    assert decided.kind is StatementKind.SETTING
    assert isinstance(decided.setting, SettingChange)
    assert decided.setting.value is None


def test_a_read_pragma_leaves_the_database_as_it_was() -> None:
    for name in sorted(allowlist.SCHEMA_PRAGMAS | allowlist.LOCAL_PRAGMAS | allowlist.GET_PRAGMAS):
        connection = apsw.Connection(":memory:")
        before = connection.total_changes(), connection.data_version()
        connection.execute(f"PRAGMA {name}").fetchall()
        assert (connection.total_changes(), connection.data_version()) == before


TABLE_FUNCTIONS = {"JSON_EACH", "JSON_TREE"}
"""Read as tables, created by nobody: the same rows everywhere, and in no list."""


OF_THE_STORAGE = {"VERIFY_CHECKSUM"}
"""Comes with the checksums in pages where those are loaded, and is refused for not being listed."""


OF_READERS = {"RAFTSQL_POSITION"}
"""Only what runs on a reader has it."""


def names(column: str) -> set[str]:
    connection = add_functions(apsw.Connection(":memory:"))
    return {name.upper() for (name,) in connection.execute(f"SELECT name FROM {column}")}


def test_each_function_is_in_exactly_one_list() -> None:
    lists = (
        allowlist.DETERMINISTIC_FUNCTIONS,
        allowlist.PINNED_FUNCTIONS,
        allowlist.LOCAL_FUNCTIONS,
        allowlist.FORBIDDEN_FUNCTIONS,
    )
    for name in names("pragma_function_list") - OF_THE_STORAGE:
        assert sum(name in each for each in lists) == 1, name


def test_no_list_names_a_function_that_sqlite_does_not_have() -> None:
    listed = (
        allowlist.DETERMINISTIC_FUNCTIONS | allowlist.PINNED_FUNCTIONS | allowlist.REFUSED_FUNCTIONS
    )
    assert listed <= names("pragma_function_list") | OF_READERS


def test_each_module_is_judged() -> None:
    judged = (
        allowlist.REPLICATED_MODULES
        | set(allowlist.LOCAL_MODULES)
        | set(allowlist.FORBIDDEN_MODULES)
    )
    found = {name for name in names("pragma_module_list") if not name.startswith("PRAGMA_")}
    assert found - TABLE_FUNCTIONS <= judged


def test_a_pure_module_is_one_that_sqlite_has() -> None:
    assert names("pragma_module_list") >= allowlist.REPLICATED_MODULES


def test_order_matters_only_to_known_functions() -> None:
    assert allowlist.ORDER_DEPENDENT_AGGREGATES <= allowlist.DETERMINISTIC_FUNCTIONS


def test_a_clock_function_is_no_chance_function() -> None:
    assert not set(allowlist.CLOCK_FUNCTIONS) & allowlist.RANDOM_FUNCTIONS
