"""Log formats, and the messages and exit codes of fatal errors."""

import errno
import json
import logging
import os
import subprocess
import sys
from pathlib import Path

import apsw
import pytest

from raftsql.auth.authenticator import AUDIT_LOGGER
from raftsql.engine.errors import DatabaseCorrupted, StateMachineStopped
from raftsql.raft.follower import LogLost
from raftsql.server.logs import (
    FAILED,
    NEEDS_REPLACEMENT,
    ExitContext,
    LogContext,
    LogFormatter,
    configure,
    exit_code,
    exit_message,
    writer,
)
from raftsql.storage.errors import CorruptJournal, DatabaseBehind, JournalLost, JournalPoisoned


def record(message: str, *arguments: object, **attributes: object) -> logging.LogRecord:
    entry = logging.LogRecord("raftsql.x", logging.INFO, "f.py", 1, message, arguments, None)
    entry.created = 1_700_000_000.25
    for name, value in attributes.items():
        setattr(entry, name, value)
    return entry


def test_text_line_has_time_level_node_and_term() -> None:
    line = LogFormatter("text", lambda: LogContext(2, 7)).format(record("%d nodes", 3))
    assert line == "2023-11-14T22:13:20.250Z INFO     n2@7 raftsql.x: 3 nodes"


def test_logs_before_node_id_is_known() -> None:
    assert " - raftsql.x: up" in LogFormatter("text", LogContext).format(record("up"))
    assert json.loads(LogFormatter("json", LogContext).format(record("up")))["node"] is None


def test_json_line_has_all_fields() -> None:
    about = {"request": 9, "milliseconds": 12.5}
    line = LogFormatter("json", lambda: LogContext(2, 7)).format(record("slow\nline", about=about))
    assert "\n" not in line
    assert json.loads(line) == {
        "time": "2023-11-14T22:13:20.250Z", "level": "info", "logger": "raftsql.x",
        "node": 2, "term": 7, "message": "slow\nline", "request": 9, "milliseconds": 12.5,
    }  # fmt: skip


def test_text_line_includes_extra_fields() -> None:
    line = LogFormatter("text", LogContext).format(record("slow", about={"request": 9}))
    assert line.endswith("slow (request=9)")


def test_includes_traceback() -> None:
    try:
        raise ValueError("broken")
    except ValueError:
        info = sys.exc_info()
    line = LogFormatter("text", LogContext).format(record("x", exc_info=info))
    assert "ValueError: broken" in line
    entry = json.loads(LogFormatter("json", LogContext).format(record("x", exc_info=info)))
    assert "ValueError: broken" in entry["trace"]


def test_reconfigures_level_and_format(capfd: pytest.CaptureFixture[str]) -> None:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    try:
        # Start without pytest's handlers, so that `configure` cannot affect them.
        root.handlers = []
        configure("warning", "text", LogContext)
        logging.getLogger("raftsql.x").info("unheard")
        configure("info", "json", LogContext)
        logging.getLogger("raftsql.x").info("heard")
        configure("error", "json", LogContext)
        logging.getLogger(AUDIT_LOGGER).info("audited")
        writer().flush()
    finally:
        root.handlers = handlers
        root.setLevel(level)
    lines = capfd.readouterr().err.splitlines()
    assert [json.loads(line)["message"] for line in lines] == ["heard", "audited"]


def test_multiline_message_cannot_forge_log_lines() -> None:
    forged = (
        "slow: SELECT 1\n2023-11-14T22:13:20.250Z CRITICAL n1@9 raftsql.replica: stops\r\u2028x"
    )
    first, *others = LogFormatter("text", LogContext).format(record(forged)).splitlines()
    assert first.endswith("slow: SELECT 1")
    assert all(line.startswith("    ") for line in others)
    assert len(others) >= 2


@pytest.mark.parametrize("style", ["text", "json"])
def test_escapes_control_characters(style: str) -> None:
    sql = "SELECT 1 /* \x1b[2J\x1b]0;title\x07\x9b\x7f */"
    line = LogFormatter(style, LogContext).format(record(sql, about={"client": sql}))
    assert line.isprintable()
    assert line.count("\\u001b[2J") == 2


def wrapped(cause: Exception, error: type[Exception]) -> Exception:
    try:
        raise error(f"failed: {cause}") from cause
    except error as entry:
        return entry


@pytest.mark.parametrize(
    "failure",
    [
        OSError(errno.ENOSPC, "No space left on device"),
        OSError(errno.EDQUOT, "Disk quota exceeded"),
        wrapped(OSError(errno.ENOSPC, "No space left on device"), JournalPoisoned),
        wrapped(apsw.FullError("database or disk is full"), StateMachineStopped),
    ],
)
def test_full_disk_message_has_hint(failure: Exception, tmp_path: Path) -> None:
    text = exit_message(failure, ExitContext(tmp_path))
    assert text.startswith(str(failure))
    assert str(tmp_path) in text
    assert "Free some space" in text


def test_other_failures_have_no_hint(tmp_path: Path) -> None:
    failure = wrapped(OSError(errno.EIO, "Input/output error"), JournalPoisoned)
    assert exit_message(failure, ExitContext(tmp_path)) == str(failure)


@pytest.mark.parametrize(
    "failure",
    [
        PermissionError(errno.EACCES, "Permission denied", "database.db"),
        wrapped(PermissionError(errno.EACCES, "Permission denied"), JournalPoisoned),
        wrapped(apsw.ReadOnlyError("attempt to write a readonly database"), StateMachineStopped),
    ],
)
def test_permission_error_names_unwritable_file(
    failure: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unwritable = tmp_path / "database.db"
    unwritable.touch()
    monkeypatch.setattr(os, "access", lambda path, mode: path != unwritable or mode == os.F_OK)
    text = exit_message(failure, ExitContext(tmp_path))
    assert text.startswith(f"{failure}. {unwritable} is not writable")
    assert f"chown -R {os.geteuid()} '{tmp_path.resolve()}'" in text


def test_permission_error_outside_data_directory_has_no_hint(tmp_path: Path) -> None:
    failure = PermissionError(errno.EACCES, "Permission denied", "/etc/raftsql/node.key")
    assert exit_message(failure, ExitContext(tmp_path)) == str(failure)


def test_full_disk_message_survives_missing_directory(tmp_path: Path) -> None:
    failure = OSError(errno.ENOSPC, "No space left on device")
    assert "0 bytes free" in exit_message(failure, ExitContext(tmp_path / "missing"))


UNRECOVERABLE_ERRORS = [
    CorruptJournal(Path("/d/journal/1.segment"), 512, "a batch is corrupted"),
    JournalLost("the journal is missing"),
    LogLost("the leader knows entries to be stored here"),
    DatabaseBehind("the database ends at 3"),
    DatabaseCorrupted(Path("/d/database.db"), apsw.CorruptError("malformed")),
]


@pytest.mark.parametrize("failure", UNRECOVERABLE_ERRORS, ids=lambda f: type(f).__name__)
def test_unrecoverable_error_lists_replacement_commands(failure: Exception) -> None:
    assert exit_code(failure) == NEEDS_REPLACEMENT
    message = exit_message(failure, ExitContext(Path("/var/d"), 3, ["h1:4001", "h2:4001"]))
    assert message.splitlines() == [
        str(failure),
        "To replace this node (docs/operations/runbooks/corrupted-node.md):",
        "    raftsql remove 3 --url h1:4001",
        "    mv /var/d /var/d.corrupted",
        "then start it with the same settings",
    ]


def test_replacement_steps_keep_a_linked_directory_on_its_disk(tmp_path: Path) -> None:
    link, disk = tmp_path / "data", tmp_path / "disk"
    (disk / "journal").mkdir(parents=True)
    link.symlink_to(disk)
    message = exit_message(UNRECOVERABLE_ERRORS[0], ExitContext(link))
    (move,) = (line for line in message.splitlines() if line.startswith("    mv "))
    subprocess.run(move, shell=True, check=True)
    assert link.samefile(disk)
    assert not list(link.iterdir())
    assert (tmp_path / "disk.corrupted/journal").exists()


def test_replacement_steps_mention_settings_that_must_change() -> None:
    message = exit_message(
        UNRECOVERABLE_ERRORS[0], ExitContext(Path("/d"), 3, ["h:1", "h:2"], False, True)
    )
    assert "without node_id" in message
    assert message.endswith("with --join h:1,h:2")
    message = exit_message(UNRECOVERABLE_ERRORS[0], ExitContext(Path("/d"), join=False))
    assert "remove N --url HOST:PORT" in message
    assert message.endswith("and with --join HOST:PORT")


def test_recoverable_error_allows_restart() -> None:
    assert exit_code(JournalPoisoned("EIO")) == exit_code(StateMachineStopped("x")) == FAILED
