"""The lock that separates browser tests from tests that change network interfaces."""

import fcntl
import threading
from pathlib import Path

import pytest

from tests.support.network_lock import LOCK_FILE, QUEUE_FILE, changing_network, stable_network
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A private directory for the lock files."""
    monkeypatch.setattr("tests.support.network_lock.DIRECTORY", tmp_path)
    with stable_network():
        pass
    return tmp_path


def is_free(path: Path, kind: int) -> bool:
    """Return whether another process could take the lock now."""
    with path.open() as file:
        try:
            fcntl.flock(file, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


def test_shared_lock_blocks_only_exclusive_lock(directory: Path) -> None:
    with stable_network():
        assert is_free(directory / LOCK_FILE, fcntl.LOCK_SH)
        assert not is_free(directory / LOCK_FILE, fcntl.LOCK_EX)
    assert is_free(directory / LOCK_FILE, fcntl.LOCK_EX)


def test_exclusive_lock_blocks_shared_lock(directory: Path) -> None:
    with changing_network():
        assert not is_free(directory / LOCK_FILE, fcntl.LOCK_SH)
    assert is_free(directory / LOCK_FILE, fcntl.LOCK_SH)


def test_waiting_writer_blocks_new_readers(directory: Path) -> None:
    changed: list[str] = []

    def change() -> None:
        with changing_network():
            changed.append("an interface")

    waiting = threading.Thread(target=change)
    with stable_network():
        waiting.start()
        wait_until(
            lambda: not is_free(directory / QUEUE_FILE, fcntl.LOCK_EX), "the writer to block"
        )
        assert not changed
    waiting.join()
    with stable_network():
        assert changed
    assert is_free(directory / QUEUE_FILE, fcntl.LOCK_EX)
