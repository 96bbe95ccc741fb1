"""Logging to a pipe that nobody reads."""

import logging
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import pytest

from raftsql.auth.authenticator import AUDIT_LOGGER
from raftsql.server import log_writer
from raftsql.server.log_writer import LineKind, LogWriter
from tests.support.waiting import wait_until


@dataclass
class BlockedLog:
    writer: LogWriter
    read_end: int
    write_end: int

    def log(self, name: str, count: int) -> None:
        for number in range(count):
            self.writer.handle(logging.makeLogRecord({"name": name, "msg": f"{name} {number:03}"}))

    def read_until(self, last: bytes) -> str:
        data = b""
        while last not in data:
            data += os.read(self.read_end, 1 << 16)
        return data.lstrip(b"\0").decode()


@pytest.fixture(params=["blocking", "non-blocking"])
def blocked(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[BlockedLog]:
    monkeypatch.setattr(log_writer, "MAX_QUEUED_BYTES", {"ordinary": 100, "audit": 1000})
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)
    with suppress(BlockingIOError):
        while True:
            os.write(write_end, bytes(4096))
    os.set_blocking(write_end, request.param == "blocking")
    writer = LogWriter(write_end)
    yield BlockedLog(writer, read_end, write_end)
    os.close(read_end)
    writer.flush()
    writer.close()
    os.close(write_end)


def test_every_line_is_written_or_reported_as_dropped(blocked: BlockedLog) -> None:
    blocked.log("plain", 100)
    blocked.log(AUDIT_LOGGER, 100)
    blocked.writer.write_last("the end")
    text, dropped = blocked.read_until(b"the end\n"), blocked.writer.dropped
    assert 0 < dropped[LineKind.AUDIT] < dropped[LineKind.ORDINARY]
    assert text.count("plain") + dropped[LineKind.ORDINARY] == 100
    assert text.count(AUDIT_LOGGER) + dropped[LineKind.AUDIT] == 100
    reports = re.findall(r"dropped (\d+) lines and (\d+) audit", text)
    assert reports == [tuple(map(str, dropped.values()))]


def test_flush_waits_for_the_last_lines(
    blocked: BlockedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "FLUSH_SECONDS", 60.0)
    blocked.writer.write_last("the end")
    with ThreadPoolExecutor(1) as threads:
        flushed = threads.submit(blocked.writer.flush)
        with pytest.raises(TimeoutError):
            flushed.result(0.02)
        blocked.read_until(b"the end\n")
        flushed.result(30)


def test_flush_gives_up_if_nothing_can_be_written(
    blocked: BlockedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "FLUSH_SECONDS", 0.01)
    blocked.log("plain", 1)
    blocked.writer.flush()
    assert blocked.read_until(b"\n") == "plain 000\n"


def test_failed_write_counts_as_dropped() -> None:
    writer = LogWriter(-1)
    writer.handle(logging.makeLogRecord({"name": AUDIT_LOGGER}))
    wait_until(lambda: writer.dropped[LineKind.AUDIT] == 1, "the failure")
