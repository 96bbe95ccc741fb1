"""`.import`: parsing, type inference, chunking and error reports."""

import os
import threading
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql_shell.formats import DisplayOptions, formatted
from raftsql_shell.table_import import (
    CHUNK_CHARACTERS,
    CHUNK_ROWS,
    ImportOptions,
    altered_by_affinity,
    infer_type,
    open_source,
)
from tests.shell.conftest import CapturingShell
from tests.shell.fake import ShellServer


@pytest.fixture
def table(server: ShellServer, shell: CapturingShell) -> CapturingShell:
    shell.type("CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT);")
    return shell


def load(shell: CapturingShell, path: Path, content: str | bytes, options: str = "") -> str:
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return shell.type(f".import '{path}' t {options}")


def rows(server: ShellServer) -> list[tuple[object, ...]]:
    return [tuple(row) for row in server.query("SELECT a, b FROM t ORDER BY a")]


def test_parses_quotes_newlines_and_empty_fields(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    content = '1,"two\nlines"\r\n2,"a ""quote"", and a comma"\r\n\r\n3,\r\n'
    assert load(table, tmp_path / "t.csv", content).startswith("3 rows imported")
    expected = [(1, "two\nlines"), (2, 'a "quote", and a comma'), (3, None)]
    assert rows(server) == expected


def test_empty_text_option_keeps_empty_strings(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    load(table, tmp_path / "t.csv", "1,\n", "--empty-text")
    assert rows(server) == [(1, "")]


@pytest.mark.parametrize(
    ("name", "content", "last"),
    [("t.csv", '1,NA\n2,\n3,NAN\n4,"NA"\n', "NA"), ("t.tsv", "1\tNA\n2\t\\N\n3\tNAN\n4\t\n", "")],
)
def test_null_option_adds_a_marker(
    server: ShellServer, table: CapturingShell, tmp_path: Path, name: str, content: str, last: str
) -> None:
    load(table, tmp_path / name, content, "--null NA")
    assert rows(server) == [(1, None), (2, None), (3, "NAN"), (4, last)]


def test_null_marker_does_not_make_new_column_text(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    load(shell, tmp_path / "t.csv", "a,b\n1,NA\n2,5\n", "--null NA")
    assert rows(server) == [(1, None), (2, 5)]


@pytest.mark.parametrize("kind", ["csv", "tsv", "jsonl"])
def test_export_and_import_preserve_blobs(
    server: ShellServer, shell: CapturingShell, tmp_path: Path, kind: str
) -> None:
    shell.type("CREATE TABLE t(a INTEGER, b blob);")
    shell.type("INSERT INTO t VALUES (1, x'00ff'), (2, x''), (3, NULL), (4, x'1234');")
    before = rows(server)
    shell.type(f".mode {kind}")
    exported = shell.type("SELECT b, a FROM t;")
    shell.type("DELETE FROM t;")
    load(shell, tmp_path / f"t.{kind}", exported)
    assert rows(server) == before


@pytest.mark.parametrize("text", ["hello", "abc", "00 ff", "0x00", "é0"])
def test_stops_at_blob_that_is_not_hexadecimal(
    server: ShellServer, shell: CapturingShell, tmp_path: Path, text: str
) -> None:
    shell.type("CREATE TABLE t(a INTEGER, b BLOB);")
    assert "line 2" in load(shell, tmp_path / "t.csv", f"1,\\x00FF\n2,{text}\n")
    assert rows(server) == [(1, b"\x00\xff")]


def test_header_columns_may_be_in_any_order(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    load(table, tmp_path / "t.csv", "\ufeffB,a\nx,1\n")
    assert rows(server) == [(1, "x")]


def test_rejects_unknown_column_in_header(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    output = load(table, tmp_path / "t.csv", "a,c\n1,x\n", "--header yes")
    assert "table t has no column c" in output
    assert rows(server) == []


def test_rejects_duplicate_column_in_header(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    output = load(table, tmp_path / "t.csv", "a,b,A\n1,x,2\n")
    assert "duplicate column in the header: a" in output
    assert rows(server) == []


def test_ragged_row_stops_import_and_reports_row_count(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    output = load(table, tmp_path / "t.csv", "1,x\n2,y\n3\n4,z\n")
    assert "t.csv, line 3: expected 2 fields, found 1" in output
    assert "2 earlier rows imported" in output
    assert rows(server) == [(1, "x"), (2, "y")]


def test_ragged_rows_can_be_filled_or_skipped(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    content = "1,x\n2\n3,y,extra\n"
    assert "2 rows padded" in load(table, tmp_path / "t.csv", content, "--ragged fill")
    assert rows(server) == [(1, "x"), (2, None), (3, "y")]
    table.type("DELETE FROM t;")
    assert "2 rows skipped" in load(table, tmp_path / "t.csv", content, "--ragged skip")
    assert rows(server) == [(1, "x")]


def test_failed_atomic_import_leaves_no_rows(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    output = load(table, tmp_path / "t.csv", "1,x\n2\n", "--atomic")
    assert "nothing was imported" in output
    assert rows(server) == []
    assert not table.client.connection.in_transaction


def test_reports_line_of_invalid_bytes(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    output = load(table, tmp_path / "t.csv", b"1,x\n2,\xff\xfe\n3,z\n")
    assert "t.csv, line 2: byte 0xff is not UTF-8; stopped with 1 earlier row imported" in output
    output = load(table, tmp_path / "u.csv", b"5,x\n6,\0\n")
    assert "line 2: a NUL byte" in output
    assert rows(server) == [(1, "x"), (5, "x")]


def test_reports_line_of_unterminated_quote(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    output = load(table, tmp_path / "t.csv", '1,x\n2,"never\nclosed\n')
    assert "line 2: unterminated" in output
    assert rows(server) == [(1, "x")]


def test_reports_line_range_of_constraint_violation(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    output = load(table, tmp_path / "t.csv", "1,x\n2,y\n2,z\n")
    assert "t.csv, lines 1 to 3: UNIQUE constraint failed: t.a" in output
    assert " 0 earlier rows imported" in output
    assert rows(server) == []


def test_tsv_escapes_round_trip_through_database(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    written = '1\ttab\\tand\\nnewline \\\\ "quote"\n2\t\\N\n3\t\n'
    load(table, tmp_path / "t.tsv", written)
    assert rows(server) == [(1, 'tab\tand\nnewline \\ "quote"'), (2, None), (3, "")]
    table.options.mode, table.options.headers = "tsv", False
    assert table.type("SELECT * FROM t ORDER BY a;") == written


def test_jsonl_maps_keys_to_columns(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    content = '{"b": "x", "a": 1}\n{"a": 2}\n\n{"b": {"c": [1]}, "a": 3}\n{"a": true, "z": 1}\n'
    output = load(table, tmp_path / "t.jsonl", content)
    assert "line 5: expected 2 fields, found 3" in output
    assert rows(server) == [(1, "x"), (2, None), (3, '{"c": [1]}')]
    assert "line 1: invalid JSON" in load(table, tmp_path / "u.jsonl", "{")
    assert "expected a JSON object" in load(table, tmp_path / "u.jsonl", "[1]")


def test_reports_line_of_unusable_json_object(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    depth = 1_000_000  # Only the stack's size limits JSON, not the recursion limit.
    content = '{"a": 1}\n{"a": ' + "[" * depth + "]" * depth + "}\n"
    output = load(shell, tmp_path / "t.jsonl", content)
    assert "t.jsonl, line 2: the JSON is nested too deeply" in output
    assert "line 1: the first object is empty" in load(
        shell, tmp_path / "t.jsonl", '{}\n{"a": 1}\n'
    )


def test_creates_table_with_inferred_types(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    content = "id,price,code,note\n1,1.5,007,\n2,3,008,x\n"
    assert "table t created" in load(shell, tmp_path / "t.csv", content)
    assert shell.type(".schema t") == (
        "CREATE TABLE t(id INTEGER, price REAL, code TEXT, note TEXT);\n"
    )
    stored = server.query("SELECT id, price, code, note FROM t")
    assert [tuple(row) for row in stored] == [(1, 1.5, "007", None), (2, 3.0, "008", "x")]


def test_rejects_lossy_numeric_conversion_after_sample(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    content = "code\n" + "7\n" * 1_500 + "007\n8\n"
    output = load(shell, tmp_path / "t.csv", content)
    assert "line 1502: '007' would be converted" in output
    assert "1,500 earlier rows imported" in output
    assert server.query("SELECT count(*), sum(code) FROM t") == [(1_500, 10_500)]


def test_rejects_lossy_numeric_conversion_in_padded_row(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    content = "code,b\n" + "7,x\n" * 1_000 + "007\n"
    output = load(shell, tmp_path / "t.csv", content, "--ragged fill")
    assert "line 1002: '007' would be converted" in output


def test_suggests_and_accepts_other_separator(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    content = "a;b\n1;x\n"
    assert "--separator ';'" in load(shell, tmp_path / "t.csv", content)
    output = load(shell, tmp_path / "t.csv", content, "--separator ';'")
    assert output.startswith("1 row imported")
    assert rows(server) == [(1, "x")]
    assert "unknown option" in load(shell, tmp_path / "t.csv", content, "--separator ';;'")


def test_rejects_empty_file_and_unknown_extension(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    assert "has no header" in load(shell, tmp_path / "t.csv", "")
    assert "cannot determine the format" in load(shell, tmp_path / "t.dat", "1")


def test_imports_from_named_pipe(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    pipe = tmp_path / "t.csv"
    os.mkfifo(pipe)
    writer = threading.Thread(target=pipe.write_text, args=("1,x\n",))
    writer.start()
    assert table.type(f".import '{pipe}' t").startswith("1 row imported")
    writer.join()
    assert rows(server) == [(1, "x")]


def test_sends_large_file_in_chunks(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    content = "".join(f"{k},{'x' * 100}\n" for k in range(12_000))
    assert load(table, tmp_path / "t.csv", content).startswith("12,000 rows imported")
    assert server.query("SELECT count(*), sum(length(b)) FROM t") == [(12_000, 1_200_000)]
    assert server.seen["Run"] > 2


def test_interrupted_import_reports_row_count(
    server: ShellServer, table: CapturingShell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = table.client.connection
    load_chunk, chunks = connection.executemany, iter(range(9))

    def interrupted(sql: str, rows: list[list[object]]) -> object:
        if next(chunks) == 1:
            raise KeyboardInterrupt
        return load_chunk(sql, rows)

    monkeypatch.setattr(connection, "executemany", interrupted)
    with pytest.raises(KeyboardInterrupt):
        load(table, tmp_path / "t.csv", "".join(f"{k},x\n" for k in range(12_000)))
    assert "5,000 rows imported before the interrupt" in table.captured.getvalue()
    assert len(rows(server)) == 5_000


PLAIN_CSV = DisplayOptions("csv", headers=False)
PLAIN_TSV = DisplayOptions("tsv", headers=False)
TEXTS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"))
ROWS = st.lists(st.tuples(TEXTS, st.one_of(st.none(), TEXTS)), max_size=6)


def read(content: str, kind: str) -> list[tuple[int, list[Any]]]:
    return list(open_source(BytesIO(content.encode()), kind, ImportOptions())[1])


@given(ROWS)
def test_tsv_round_trip_preserves_values(rows: list[tuple[str, str | None]]) -> None:
    text = "".join(formatted(["a", "b"], iter([rows] if rows else []), PLAIN_TSV))
    assert [tuple(row) for _, row in read(text, "tsv")] == rows


@given(ROWS)
def test_csv_round_trip_preserves_values(rows: list[tuple[str, str | None]]) -> None:
    text = "".join(formatted(["a", "b"], iter([rows] if rows else []), PLAIN_CSV))
    assert [tuple(row) for _, row in read(text, "csv")] == rows


@pytest.mark.parametrize("headers", [True, False])
@pytest.mark.parametrize("columns", ["a", "a, b"])
@pytest.mark.parametrize("mode", ["csv", "tsv"])
def test_export_and_import_distinguish_empty_string_from_null(
    server: ShellServer,
    shell: CapturingShell,
    tmp_path: Path,
    mode: str,
    columns: str,
    headers: bool,
) -> None:
    values = """(NULL, ''), ('', NULL), ('"",', ''), ('', ''), (NULL, NULL)"""
    shell.type(f"CREATE TABLE original(a, b); INSERT INTO original VALUES {values};")
    shell.type(f"CREATE TABLE t({columns});")
    shell.options.mode, shell.options.headers = mode, headers
    load(shell, tmp_path / f"t.{mode}", shell.type(f"SELECT {columns} FROM original;"))
    assert server.query("SELECT * FROM t") == server.query(f"SELECT {columns} FROM original")


def test_import_skips_blank_lines_before_header(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    load(shell, tmp_path / "t.csv", "\n\na\n1\n\n2\n")
    assert server.query("SELECT a FROM t") == [(1,), (None,), (2,)]


@pytest.mark.parametrize(
    ("in_transaction", "duplicate_line", "loaded"),
    [(False, 900, 0), (False, 5_900, 5_000), (True, 900, 899), (True, 5_900, 5_899)],
)
def test_failed_import_reports_true_row_count(
    server: ShellServer,
    table: CapturingShell,
    tmp_path: Path,
    in_transaction: bool,
    duplicate_line: int,
    loaded: int,
) -> None:
    content = "".join(f"{1 if line == duplicate_line else line},x\n" for line in range(1, 6_001))
    if in_transaction:
        table.type("BEGIN;")
    output = load(table, tmp_path / "t.csv", content)
    table.client.connection.commit()
    assert len(rows(server)) == loaded
    assert f"with {loaded:,} earlier rows" in output
    assert (f"line {loaded + 1}:" if in_transaction else f"lines {loaded + 1} to ") in output


def test_import_reports_no_rows_if_its_transaction_is_lost(
    server: ShellServer, table: CapturingShell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = table.client.connection
    executemany = connection.executemany

    def disconnect_afterwards(sql: str, rows: list[list[object]]) -> None:
        executemany(sql, rows)
        server.break_streams()

    monkeypatch.setattr(connection, "executemany", disconnect_afterwards)
    table.type("BEGIN;")
    output = load(table, tmp_path / "t.csv", "".join(f"{k},x\n" for k in range(6_000)))
    assert rows(server) == []
    assert "nothing was imported" in output


def test_rows_carry_their_starting_line_number() -> None:
    assert [line for line, row in read('1,"a\nb"\n\n2,c\n', "csv") if row] == [1, 4]


def test_detects_strings_altered_by_numeric_affinity() -> None:
    changed = ["007", "+49", " 5", "12345678901234567890", "-01", "12E4", "12345678901234567.89"]
    numbers = ["7", "0", "-7", "1.5", "1e-05", "1.2e+20", 7, None, 1.5]
    unchanged = [*numbers, "", "x", "nan", "1_000", "0x10"]
    assert [value for value in [*changed, *unchanged] if altered_by_affinity(value)] == changed
    assert [value for value in unchanged if altered_by_affinity(value, quoted=True)] == numbers[:6]


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        (["9.50", "10.00", "3"], "REAL"), (["1.0", "2.25", "0.30000000000000004"], "REAL"),
        (["3.9", "3.10", "3.11"], "TEXT"), (["12E4", "34E5"], "TEXT"), (["1e-05", "2"], "REAL"),
        (["4.099999999999999645e+00", "0.10000000000000001"], "REAL"),
        (["3.141592653589793238"], "TEXT"),
        (["1.5", "9007199254740993.0"], "TEXT"), (["1", "2"], "INTEGER"),
    ],
)  # fmt: skip
def test_infers_numeric_type_only_if_lossless(values: list[str], kind: str) -> None:
    assert infer_type(values) == kind
    assert infer_type(values, quoted=True) == "TEXT"


def test_chunk_fits_in_one_log_entry() -> None:
    from raftsql_driver.sql import conversion

    assert CHUNK_ROWS <= conversion.MAX_CHUNK_ROWS
    assert CHUNK_CHARACTERS <= conversion.MAX_CHUNK_BYTES


def test_rejects_atomic_import_inside_transaction(
    server: ShellServer, table: CapturingShell, tmp_path: Path
) -> None:
    table.type("BEGIN;")
    output = load(table, tmp_path / "t.csv", "1,x\n", "--atomic")
    assert "cannot use --atomic" in output
    assert load(table, tmp_path / "t.csv", "1,x\n").startswith("1 row imported")
    table.type("ROLLBACK;")
    assert rows(server) == []
