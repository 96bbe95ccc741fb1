"""The allowlist classifies every PRAGMA, function and module of the bundled SQLite."""

from pathlib import Path

import apsw
import pytest

from raftsql.engine.functions.registry import add_functions
from raftsql.sql import allowlist
from raftsql.sql.classify import FixedSetting, SettingChange, StatementKind
from raftsql.sql.request_checks import statement_info

READS = (
    allowlist.SCHEMA_PRAGMAS,
    allowlist.LOCAL_PRAGMAS,
    allowlist.GET_PRAGMAS,
    allowlist.SETTING_PRAGMAS,
    allowlist.REJECTED_PRAGMAS,
    allowlist.IGNORED_PRAGMAS,
)


def known() -> set[str]:
    connection = apsw.Connection(":memory:")
    return {name.upper() for (name,) in connection.execute("SELECT name FROM pragma_pragma_list")}


def test_each_pragma_is_in_exactly_one_list() -> None:
    for name in known():
        assert sum(name in group for group in READS) == 1, name


def test_no_pragma_is_both_writable_and_read_only() -> None:
    assert not set(allowlist.WRITE_PRAGMAS) & set(allowlist.READ_ONLY_PRAGMAS)


def test_every_listed_pragma_exists() -> None:
    assert {name for group in READS for name in group} <= known()


@pytest.mark.parametrize("name", sorted(allowlist.NO_OP_PRAGMAS))
def test_no_op_pragma_returns_same_row_count_as_sqlite(name: str, tmp_path: Path) -> None:
    values = allowlist.NO_OP_PRAGMAS[name].values.split()
    text = f"PRAGMA {name} = '{values[-1] if values else '-2000'}'"
    info = statement_info(text)
    assert info.kind is StatementKind.SETTING
    assert isinstance(info.setting, FixedSetting)
    rows = apsw.Connection(str(tmp_path / "plain.db")).execute(text).fetchall()
    assert len(rows) == bool(info.setting.row)


@pytest.mark.parametrize(
    "text",
    [*allowlist.IGNORED_PRAGMAS, "main.wal_checkpoint(TRUNCATE)", "incremental_vacuum(5)"],
)
def test_ignored_pragma_returns_same_columns_as_sqlite(text: str) -> None:
    info = statement_info(f"PRAGMA {text}")
    assert info.kind is StatementKind.SETTING
    assert isinstance(info.setting, FixedSetting)
    cursor = apsw.Connection(":memory:").execute(f"PRAGMA {text}")
    columns = [name for _ in cursor for name, _ in cursor.get_description()]
    assert list(info.setting.row) == columns


@pytest.mark.parametrize("mode", ["DELETE", "truncate", "PERSIST", "MEMORY", "OFF", "WAL"])
def test_journal_mode_answers_with_mode_in_effect(mode: str) -> None:
    setting = statement_info(f"PRAGMA journal_mode = {mode}").setting
    assert isinstance(setting, FixedSetting)
    assert setting.row == {"journal_mode": "wal"}


@pytest.mark.parametrize("name", ["automatic_index", "secure_delete"])
def test_accepts_turning_off_harmless_setting(name: str) -> None:
    assert isinstance(statement_info(f"PRAGMA {name} = OFF").setting, FixedSetting)


@pytest.mark.parametrize(
    "text", ["auto_vacuum = 1", "auto_vacuum = incremental", "page_size = 8192", "fullfsync = on"]
)
def test_ignores_pragma_that_only_tunes_storage(text: str) -> None:
    assert isinstance(statement_info(f"PRAGMA {text}").setting, FixedSetting)


@pytest.mark.parametrize(
    "text",
    [
        "secure_delete = on",
        "reverse_unordered_selects = on",
        "query_only = on",
        "encoding = 'UTF-16'",
        "locking_mode = exclusive",
        "synchronous = banana",
        "cache_size = many",
    ],
)
def test_rejects_pragma_value_that_would_have_effect(text: str) -> None:
    assert statement_info(f"PRAGMA {text}").kind is StatementKind.REJECTED


VALUES = ["1", "0", "2", "10", "on", "OFF", "yes", "no", "TRUE", "false"]
NUMBERS = ["255", "256", "2147483647", "2147483648", "4294967297", "1" * 5000, "0" * 5000 + "1"]


@pytest.mark.parametrize("value", VALUES + NUMBERS, ids=lambda value: value[-12:])
@pytest.mark.parametrize("shape", ["PRAGMA {} = {}", "PRAGMA main.{}({})", "pragma '{}'='{}'"])
@pytest.mark.parametrize("name", ["foreign_keys", "defer_foreign_keys", "recursive_triggers"])
def test_parses_boolean_setting_like_sqlite(name: str, shape: str, value: str) -> None:
    connection = apsw.Connection(":memory:")
    text = shape.format(name, value)
    connection.execute(text)
    ((expected,),) = connection.execute(f"PRAGMA {name}")
    info = statement_info(text)
    assert info.kind is StatementKind.SETTING
    assert isinstance(info.setting, SettingChange)
    assert info.setting.value is bool(expected)
    assert info.setting.setting is allowlist.SETTING_PRAGMAS[name.upper()]


def test_setting_pragma_without_value_only_reads() -> None:
    info = statement_info("PRAGMA foreign_keys")
    assert info.kind is StatementKind.SETTING
    assert isinstance(info.setting, SettingChange)
    assert info.setting.value is None


def test_read_pragmas_do_not_modify_database() -> None:
    for name in sorted(allowlist.SCHEMA_PRAGMAS | allowlist.LOCAL_PRAGMAS | allowlist.GET_PRAGMAS):
        connection = apsw.Connection(":memory:")
        before = connection.total_changes(), connection.data_version()
        connection.execute(f"PRAGMA {name}").fetchall()
        assert (connection.total_changes(), connection.data_version()) == before


TABLE_FUNCTIONS = {"JSON_EACH", "JSON_TREE"}
"""Deterministic table-valued functions.

The allowlist omits them, because they are used without CREATE VIRTUAL TABLE.
"""


VFS_FUNCTIONS = {"VERIFY_CHECKSUM"}
"""Functions of the checksum VFS.

The allowlist omits these functions, so writes cannot call them.
"""


READER_FUNCTIONS = {"RAFTSQL_POSITION"}
"""Functions that exist only on reader connections."""


def names(column: str) -> set[str]:
    connection = add_functions(apsw.Connection(":memory:"))
    return {name.upper() for (name,) in connection.execute(f"SELECT name FROM {column}")}


def test_each_function_is_in_exactly_one_list() -> None:
    lists = (
        allowlist.DETERMINISTIC_FUNCTIONS,
        allowlist.PINNED_FUNCTIONS,
        allowlist.INEXACT_FUNCTIONS,
        allowlist.TYPED_VECTOR_FUNCTIONS,
        allowlist.LOCAL_FUNCTIONS,
        allowlist.FORBIDDEN_FUNCTIONS,
    )
    for name in names("pragma_function_list") - VFS_FUNCTIONS:
        assert sum(name in group for group in lists) == 1, name


def test_every_listed_function_exists() -> None:
    listed = (
        allowlist.DETERMINISTIC_FUNCTIONS
        | allowlist.PINNED_FUNCTIONS
        | allowlist.INEXACT_FUNCTIONS
        | allowlist.TYPED_VECTOR_FUNCTIONS
        | allowlist.REJECTED_FUNCTIONS
    )
    assert listed <= names("pragma_function_list") | READER_FUNCTIONS


def test_every_module_is_listed() -> None:
    listed = (
        allowlist.REPLICATED_MODULES
        | set(allowlist.LOCAL_MODULES)
        | set(allowlist.FORBIDDEN_MODULES)
    )
    modules = {name for name in names("pragma_module_list") if not name.startswith("PRAGMA_")}
    assert modules - TABLE_FUNCTIONS <= listed


def test_every_replicated_module_exists() -> None:
    assert names("pragma_module_list") >= allowlist.REPLICATED_MODULES


def test_order_dependent_functions_are_allowed_functions() -> None:
    assert allowlist.ORDER_DEPENDENT_AGGREGATES <= allowlist.DETERMINISTIC_FUNCTIONS


def test_clock_and_random_functions_are_disjoint() -> None:
    assert not set(allowlist.CLOCK_FUNCTIONS) & allowlist.RANDOM_FUNCTIONS
