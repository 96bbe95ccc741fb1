"""A directory that an operator has moved aside no longer belongs to its database."""

from pathlib import Path

from raftsql.cli.recover import _other_directories
from raftsql.databases.supervisor import remove_directories

ID = "0123456789abcdef"


def create(parent: Path, *names: str) -> None:
    for name in names:
        (parent / name).mkdir(parents=True)
        (parent / name / "identity").touch()


def test_drop_keeps_moved_directory(tmp_path: Path) -> None:
    create(tmp_path, ID, f"{ID}.copy", f"{ID}.corrupted")
    remove_directories(tmp_path, {ID}, set())
    assert list(tmp_path.iterdir()) == [tmp_path / f"{ID}.corrupted"]


def test_abandoned_database_is_moved_aside(tmp_path: Path) -> None:
    create(tmp_path, ID, f"{ID}.copy")
    remove_directories(tmp_path, set(), {ID})
    assert list(tmp_path.glob("*/*")) == [tmp_path / f"{ID}.abandoned" / "identity"]


def test_recover_ignores_moved_directory(tmp_path: Path) -> None:
    create(tmp_path / "databases", ID, f"{ID}.corrupted", f"{ID}-old")
    assert _other_directories(tmp_path) == [tmp_path / "databases" / ID]
