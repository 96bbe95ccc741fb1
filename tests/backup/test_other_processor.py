"""Restores of a file whose indexes were computed by a processor that rounds differently."""

import math
from collections.abc import Callable
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import Mock, patch

import apsw
import pytest

from raftsql.backup.restore import RestoreUpload, UploadRejected
from raftsql.cli import backup, restore_sources
from raftsql.cli.main import main
from raftsql.engine.files import restore
from raftsql.engine.files.snapshot import Disk, open_immutable
from raftsql.replica.files.file_store import FileStore
from raftsql.sql.classify import DeterminismMode
from raftsql_common.backup_label import BackupOrigin, add_label

ROWS = 3 * restore.MAX_INTEGRITY_ERRORS

SCHEMA = "CREATE TABLE t(x); CREATE INDEX i ON t(sin(x))"


def last_bit_differs(x: float) -> float:
    return math.nextafter(math.sin(x), math.inf)


def written_elsewhere(
    directory: Path, schema: str, sine: Callable[..., float] = last_bit_differs, then: str = ""
) -> Path:
    path = directory / "plain.db"
    with closing(apsw.Connection(str(path))) as connection:
        connection.create_scalar_function("sin", sine, 1, deterministic=True)
        connection.execute(schema)
        with connection:
            connection.executemany("INSERT INTO t(x) VALUES (?)", [(n + 1,) for n in range(ROWS)])
        connection.execute(then)
    return path


def store(path: Path) -> Path:
    """Upload a file, and return the file that the leader would distribute."""
    file_store = FileStore(path.with_name("restores"), Disk())
    upload = RestoreUpload(file_store, DeterminismMode.PINNED, lambda: False)
    upload.write(path.read_bytes())
    upload.end()
    stored = file_store.named(restore_file := upload.inspect())
    assert file_store.digest_of(stored).digest() == restore_file.digest
    assert list(stored.parent.iterdir()) == [stored]
    return stored


def assert_finds_every_row(path: Path, indexed: str) -> None:
    with closing(open_immutable(path)) as connection:
        search = f"SELECT x FROM t INDEXED BY i WHERE {indexed} = sin(?)"
        for x in range(1, ROWS + 1):
            assert connection.execute(search, (x,)).fetchall() == [(x,)]


@pytest.mark.parametrize("is_backup", [False, True], ids=["plain file", "backup"])
@pytest.mark.parametrize(
    ("schema", "indexed"),
    [(SCHEMA, "sin(x)"), ("CREATE TABLE t(x, y AS (sin(x))); CREATE INDEX i ON t(y)", "y")],
    ids=["expression", "generated column"],
)
def test_rebuilt_index_finds_every_row(
    tmp_path: Path, schema: str, indexed: str, is_backup: bool
) -> None:
    path = written_elsewhere(tmp_path, schema)
    if is_backup:
        restore.copy_with_checksums(path, path := tmp_path / "backup.db")
        add_label(path, BackupOrigin("0123456789abcdef", "main"))
    assert_finds_every_row(store(path), indexed)


def test_branch_finds_every_row(tmp_path: Path) -> None:
    restore.copy_with_checksums(written_elsewhere(tmp_path, SCHEMA), path := tmp_path / "base.db")
    with (
        patch("signal.signal"),  # The command would replace pytest's signal handlers.
        patch.object(backup, "choose_point", return_value=(Mock(), Mock(entry=1, clock_ms=0))),
        patch.object(backup, "rebuilt_backup", return_value=nullcontext(Mock(path=path))),
    ):
        assert main(["branch", str(tmp_path / "branch"), "--entry", "1", "--from", "unused"]) == 0
    assert_finds_every_row(tmp_path / "branch" / "database.db", "sin(x)")


def test_rebuilds_partial_index(tmp_path: Path) -> None:
    condition = f"sin(x) <= {math.sin(1)!r}"
    path = written_elsewhere(
        tmp_path, f"CREATE TABLE t(x); CREATE INDEX i ON t(x) WHERE {condition}"
    )
    assert restore.inspect(path)
    restore.rebuild_expression_indexes(path)
    assert not restore.inspect(path)


def test_command_leaves_imprecise_index_to_the_leader(tmp_path: Path) -> None:
    path = written_elsewhere(tmp_path, SCHEMA)
    assert restore.inspect(path)
    restore_sources._inspect(path)


def test_imprecise_entries_hide_no_other_error(tmp_path: Path) -> None:
    violate = """
        ALTER TABLE t ADD y; INSERT INTO t VALUES (0.5, 1); UPDATE t SET y = nullif(x, 0.5);
        PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = 'CREATE TABLE t(x, y NOT NULL)' WHERE name = 't'
    """
    path = written_elsewhere(tmp_path, SCHEMA, then=violate)
    assert all(problem.is_imprecise_index for problem in restore.inspect(path))
    with pytest.raises(UploadRejected, match="NULL value"):
        store(path)
    assert not list((tmp_path / "restores").iterdir())


def test_rejects_unique_index_whose_entries_become_equal(tmp_path: Path) -> None:
    schema = "CREATE TABLE t(x); CREATE UNIQUE INDEX i ON t(sin(x))"

    def exact_if_real(x: float) -> float:
        return math.sin(x) if isinstance(x, float) else last_bit_differs(x)

    path = written_elsewhere(tmp_path, schema, exact_if_real, "INSERT INTO t VALUES (1.0)")
    with pytest.raises(OSError, match=r"UNIQUE constraint failed.*--changed"):
        store(path)


def test_names_remedy_for_index_with_larger_differences(tmp_path: Path) -> None:
    path = written_elsewhere(tmp_path, SCHEMA, lambda x: math.sin(x) + 1e-9)
    with pytest.raises(UploadRejected, match=r"missing from index i.*processor.*--changed"):
        store(path)
