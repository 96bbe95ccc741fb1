"""The fallbacks in `raftsql_common.platform`."""

import errno
import fcntl
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile
from unittest.mock import Mock

import pytest

from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql_common import platform
from raftsql_common.platform import POLLIN, POLLOUT, SelectPoller
from tests.support.waiting import wait_until


@pytest.fixture
def descriptor(tmp_path: Path) -> Iterator[int]:
    with (tmp_path / "file").open("w+b") as file:
        yield file.fileno()


def record_syncs(monkeypatch: pytest.MonkeyPatch, error: int) -> list[str]:
    """Add an F_FULLFSYNC that fails with `error`, unless that is 0. Return the list of calls."""
    calls = []

    def full_sync(descriptor: int, command: int) -> None:
        assert command == 51
        calls.append("full")
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    return calls


def test_tcp_silence_is_unknown_if_an_emulator_truncates_the_information() -> None:
    assert platform.tcp_silence(Mock(getsockopt=lambda *_: bytes(4))) is None


def test_write_back_reports_errors() -> None:
    reader, writer = os.pipe()
    with open(reader), open(writer), pytest.raises(OSError, match=r"seek|Invalid"):
        platform.write_back(reader, 0, 4096)


@pytest.mark.parametrize("has_function", [False, True])
def test_write_back_syncs_whole_file_without_sync_file_range(
    monkeypatch: pytest.MonkeyPatch, descriptor: int, has_function: bool
) -> None:
    def unsupported(*_: int) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    os.write(descriptor, bytes(100))
    calls = record_syncs(monkeypatch, 0)
    function = unsupported if has_function else None
    monkeypatch.setattr(platform, "_find_sync_file_range", lambda: function)
    assert platform.write_back(descriptor, 0, 10) == 100
    assert calls == ["full"]


@pytest.mark.parametrize("sync", [platform.sync, platform.sync_data])
@pytest.mark.parametrize(("error", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"])])
def test_sync_uses_fsync_only_without_full_sync(
    monkeypatch: pytest.MonkeyPatch, sync: Callable[[int], None], error: int, expected: list[str]
) -> None:
    calls = record_syncs(monkeypatch, error)
    sync(0)
    assert calls == expected


def test_failed_full_sync_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = record_syncs(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        platform.sync_data(0)
    assert calls == ["full"]


def test_sqlite_uses_full_sync(tmp_path: Path) -> None:
    with closing(open_connection(tmp_path / "database", ConnectionKind.WRITER)) as connection:
        assert connection.pragma("fullfsync") == 1


def test_preallocate_fallback_extends_but_never_truncates(
    monkeypatch: pytest.MonkeyPatch, descriptor: int
) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    os.write(descriptor, b"ab")
    platform.preallocate(descriptor, 4)
    platform.preallocate(descriptor, 1)
    assert os.pread(descriptor, 10, 0) == b"ab\0\0"


def test_select_poller_reports_ready_and_closed_sockets() -> None:
    poller = SelectPoller()
    assert poller.poll(1) == []
    ours, theirs = socket.socketpair()
    with ours, theirs:
        poller.register(ours.fileno(), POLLIN)
        assert poller.poll(1) == []
        theirs.send(b"x")
        assert poller.poll(10_000) == [(ours.fileno(), POLLIN)]
        poller.register(ours.fileno(), POLLOUT)
        assert poller.poll(10_000) == [(ours.fileno(), POLLOUT)]
    assert poller.poll(10_000)


def test_sent_socket_is_closed_after_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "SENT_SOCKET_SECONDS", 0.01)
    sock = socket.socket()
    platform.close_sent_socket(sock)
    wait_until(lambda: sock.fileno() == -1, "the socket to close")


@pytest.mark.parametrize(("is_windows", "path"), [(True, r"C:\new#1"), (False, "C:new#1")])
def test_backslash_is_an_escape_except_on_windows(
    monkeypatch: pytest.MonkeyPatch, is_windows: bool, path: str
) -> None:
    monkeypatch.setattr(platform, "IS_WINDOWS", is_windows)
    assert platform.split_words(r'C:\new#1 "a b"') == [path, "a b"]


@pytest.fixture
def on_disk() -> Iterator[int]:
    """Return a file's descriptor. The usual temporary directory may be in memory."""
    with TemporaryFile(dir="/var/tmp") as file:
        yield file.fileno()


@pytest.mark.parametrize("python_has_flag", [True, False])
def test_notices_a_page_that_is_not_cached(
    monkeypatch: pytest.MonkeyPatch, on_disk: int, python_has_flag: bool
) -> None:
    descriptor = on_disk
    if not python_has_flag:
        monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    os.pwrite(descriptor, b"x" * 8192, 0)
    os.fsync(descriptor)
    assert platform.is_cached(descriptor, 0, 8192)
    if (read := platform._find_read_without_waiting()) is None:
        pytest.skip("this system can't tell what is cached")
    try:
        assert read(descriptor, 8000, 4096) == 192
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        pytest.skip("this file system can't tell what is cached")

    def misses() -> bool:  # A fast disk may finish the read before the probe returns.
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        return not platform.is_cached(descriptor, 0, 8192)

    wait_until(misses, "a miss")


@pytest.mark.parametrize(
    ("outcome", "is_cached"),
    [
        (4096, True),
        (100, False),
        (OSError(errno.EAGAIN, "would block"), False),
        (OSError(errno.ENOTSUP, "not supported"), True),
    ],
)
def test_page_counts_as_cached_unless_the_system_denies_it(
    monkeypatch: pytest.MonkeyPatch, descriptor: int, outcome: int | OSError, is_cached: bool
) -> None:
    monkeypatch.setattr(os, "RWF_NOWAIT", 8, raising=False)
    monkeypatch.setattr(os, "preadv", Mock(side_effect=[outcome]))
    assert platform.is_cached(descriptor, 0, 4096) is is_cached
    monkeypatch.delattr(os, "RWF_NOWAIT")
    monkeypatch.setattr(platform, "_find_read_without_waiting", lambda: Mock(side_effect=[outcome]))
    assert platform.is_cached(descriptor, 0, 4096) is is_cached
    monkeypatch.setattr(platform, "_find_read_without_waiting", lambda: None)
    assert platform.is_cached(descriptor, 0, 4096)
