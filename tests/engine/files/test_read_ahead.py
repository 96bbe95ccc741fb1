"""The checks of a closed file read it in large blocks, and still find every damaged page."""

import errno
import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import apsw
import pytest

from raftsql.backup.files import find_file_corruption
from raftsql.engine.files import read_ahead, restore, snapshot

PAGE_BYTES = 4096
PAGES = 2_000

type Check = Callable[[Path], object]
each_check = pytest.mark.parametrize(
    "check",
    [partial(restore.inspect, expired=lambda: False), find_file_corruption],
    ids=["restore", "verify"],
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return a file with checksums, whose rows fill one page each."""
    with closing(apsw.Connection(str(tmp_path / "plain"))) as connection:
        connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, body)")
        with connection:
            connection.executemany("INSERT INTO t(body) VALUES (?)", [("x" * 3_000,)] * PAGES)
    restore.copy_with_checksums(tmp_path / "plain", tmp_path / "backup")
    return tmp_path / "backup"


@pytest.fixture
def pread(monkeypatch: pytest.MonkeyPatch) -> Mock:
    pread = Mock(wraps=os.pread)
    monkeypatch.setattr(read_ahead, "os", Mock(pread=pread))
    return pread


@each_check
def test_check_fetches_all_pages_in_few_requests(path: Path, pread: Mock, check: Check) -> None:
    assert not check(path)
    fetched = {
        page
        for (_, amount, offset), _ in pread.call_args_list
        for page in range(offset // PAGE_BYTES, (offset + amount) // PAGE_BYTES)
    }
    assert fetched >= set(range(PAGES))
    assert pread.call_count < PAGES / 8


def test_scattered_lookups_read_single_pages(path: Path, pread: Mock) -> None:
    with closing(snapshot.open_immutable(path, reads_ahead=True)) as connection:
        for number in range(200):
            connection.execute(
                "SELECT body FROM t WHERE id = ?", (number * 701 % PAGES,)
            ).fetchall()
    assert max(call.args[1] for call in pread.call_args_list) == PAGE_BYTES


@each_check
@pytest.mark.parametrize("page", [1, 255, 256, 1_000, PAGES])
def test_check_finds_one_changed_bit(path: Path, check: Check, page: int) -> None:
    content = bytearray(path.read_bytes())
    content[page * PAGE_BYTES + 2_000] ^= 1
    path.write_bytes(content)
    assert "checksum" in str(check(path))


@each_check
def test_failure_to_read_ahead_changes_no_result(path: Path, pread: Mock, check: Check) -> None:
    pread.side_effect = OSError(errno.EIO, "an unused page is unreadable")
    assert not check(path)


@each_check
def test_ctrl_c_during_a_read_is_not_reported_as_damage(
    path: Path, pread: Mock, check: Check
) -> None:
    check(path)
    for reads in range(0, pread.call_count, 7):
        pread.side_effect = [*[b""] * reads, KeyboardInterrupt, *[b""] * PAGES]
        with pytest.raises(KeyboardInterrupt):
            check(path)
