"""What a line of the log says, for people and for machines, and the last line of a node."""

from __future__ import annotations

import errno
import json
import logging
import os
import sys
from pathlib import Path

import apsw
import pytest

from raftsql.engine.errors import DatabaseDamaged, Diverged, MachineStopped
from raftsql.raft.follower import LogLost
from raftsql.replica.stores import DatabaseBehind
from raftsql.server.logs import (
    FAILED,
    TO_BE_REPLACED,
    ExitContext,
    LogContext,
    LogFormatter,
    configure,
    exit_code,
    exit_message,
)
from raftsql.storage.errors import CorruptJournal, JournalLost, JournalPoisoned


def record(message: str, *arguments: object, **more: object) -> logging.LogRecord:
    found = logging.LogRecord("raftsql.x", logging.INFO, "f.py", 1, message, arguments, None)
    found.created = 1_700_000_000.25
    for name, value in more.items():
        setattr(found, name, value)
    return found


def test_a_line_says_when_who_in_which_term_and_what() -> None:
    line = LogFormatter("text", lambda: LogContext(2, 7)).format(record("%d are here", 3))
    assert line == "2023-11-14T22:13:20.250Z INFO     n2@7 raftsql.x: 3 are here"


def test_a_node_without_a_number_yet_still_logs() -> None:
    assert " - raftsql.x: up" in LogFormatter("text", LogContext).format(record("up"))
    assert json.loads(LogFormatter("json", LogContext).format(record("up")))["node"] is None


def test_json_has_a_field_for_each_thing() -> None:
    about = {"request": 9, "milliseconds": 12.5}
    line = LogFormatter("json", lambda: LogContext(2, 7)).format(record("slow\nline", about=about))
    assert "\n" not in line
    assert json.loads(line) == {
        "time": "2023-11-14T22:13:20.250Z", "level": "info", "logger": "raftsql.x",
        "node": 2, "term": 7, "message": "slow\nline", "request": 9, "milliseconds": 12.5,
    }  # fmt: skip


def test_what_a_line_is_about_is_in_the_text_too() -> None:
    line = LogFormatter("text", LogContext).format(record("slow", about={"request": 9}))
    assert line.endswith("slow (request=9)")


def test_a_traceback_is_kept() -> None:
    try:
        raise ValueError("broken")
    except ValueError:
        info = sys.exc_info()
    line = LogFormatter("text", LogContext).format(record("x", exc_info=info))
    assert "ValueError: broken" in line
    found = json.loads(LogFormatter("json", LogContext).format(record("x", exc_info=info)))
    assert "ValueError: broken" in found["trace"]


def test_the_style_can_be_changed_while_running(capsys: pytest.CaptureFixture[str]) -> None:
    root = logging.getLogger()
    kept, level = root.handlers[:], root.level
    try:
        # Elsewhere than the tests' own handlers, which `configure` would close.
        root.handlers = []
        configure("warning", "text", LogContext)
        logging.getLogger("raftsql.x").info("unheard")
        configure("info", "json", LogContext)
        logging.getLogger("raftsql.x").info("heard")
    finally:
        root.handlers = kept
        root.setLevel(level)
    assert json.loads(capsys.readouterr().err)["message"] == "heard"


def test_lines_within_a_message_can_not_pass_for_lines_of_the_log() -> None:
    forged = (
        "slow: SELECT 1\n2023-11-14T22:13:20.250Z CRITICAL n1@9 raftsql.replica: stops\r\u2028x"
    )
    first, *others = LogFormatter("text", LogContext).format(record(forged)).splitlines()
    assert first.endswith("slow: SELECT 1")
    assert all(line.startswith("    ") for line in others)
    assert len(others) >= 2


def translated(cause: Exception, error: type[Exception]) -> Exception:
    try:
        raise error(f"failed: {cause}") from cause
    except error as found:
        return found


@pytest.mark.parametrize(
    "failure",
    [
        OSError(errno.ENOSPC, "No space left on device"),
        OSError(errno.EDQUOT, "Disk quota exceeded"),
        translated(OSError(errno.ENOSPC, "No space left on device"), JournalPoisoned),
        translated(apsw.FullError("database or disk is full"), MachineStopped),
    ],
)
def test_a_full_disk_is_told_with_what_to_do(failure: Exception, tmp_path: Path) -> None:
    text = exit_message(failure, ExitContext(tmp_path))
    assert text.startswith(str(failure))
    assert str(tmp_path) in text
    assert "make room, and start this node again" in text


def test_other_failures_are_told_as_they_are(tmp_path: Path) -> None:
    failure = translated(OSError(errno.EIO, "Input/output error"), JournalPoisoned)
    assert exit_message(failure, ExitContext(tmp_path)) == str(failure)


@pytest.mark.parametrize(
    "failure",
    [
        PermissionError(errno.EACCES, "Permission denied", "database.db"),
        translated(PermissionError(errno.EACCES, "Permission denied"), JournalPoisoned),
        translated(apsw.ReadOnlyError("attempt to write a readonly database"), MachineStopped),
    ],
)
def test_a_file_of_another_user_is_named_with_what_to_do(
    failure: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = tmp_path / "database.db"
    theirs.touch()
    monkeypatch.setattr(os, "access", lambda path, how: path != theirs or how == os.F_OK)
    text = exit_message(failure, ExitContext(tmp_path))
    assert text.startswith(f"{failure}. {theirs} can't be written by the user who runs this node")
    assert f"chown -R {os.geteuid()} {tmp_path}" in text


def test_what_was_refused_elsewhere_is_no_matter_of_the_data_directory(tmp_path: Path) -> None:
    failure = PermissionError(errno.EACCES, "Permission denied", "/etc/raftsql/node.key")
    assert exit_message(failure, ExitContext(tmp_path)) == str(failure)


def test_a_folder_that_is_gone_does_not_hide_the_reason(tmp_path: Path) -> None:
    failure = OSError(errno.ENOSPC, "No space left on device")
    assert "0 bytes are free" in exit_message(failure, ExitContext(tmp_path / "gone"))


BEYOND_REPAIR = [
    CorruptJournal(Path("/d/journal/1.segment"), 512, "a batch is damaged"),
    JournalLost("the journal is gone"),
    LogLost("the leader knows entries to be stored here"),
    DatabaseBehind("the database ends at 3"),
    DatabaseDamaged(Path("/d/database.db"), apsw.CorruptError("malformed")),
    Diverged("3 rows here, 4 there"),
]


@pytest.mark.parametrize("failure", BEYOND_REPAIR, ids=lambda f: type(f).__name__)
def test_a_node_beyond_repair_names_the_commands_that_replace_it(failure: Exception) -> None:
    assert exit_code(failure) == TO_BE_REPLACED
    said = exit_message(failure, ExitContext(Path("/var/d"), 3, ["h1:4001", "h2:4001"]))
    assert said.splitlines() == [
        str(failure),
        "To replace this node (docs/operations/runbooks/corrupted-node.md):",
        "    raftsql remove 3 --url h1:4001",
        "    mv /var/d /var/d.damaged",
        "then start it with the settings it had",
    ]


def test_settings_with_which_an_emptied_node_could_not_join_are_named() -> None:
    said = exit_message(BEYOND_REPAIR[0], ExitContext(Path("/d"), 3, ["h:1", "h:2"], False, True))
    assert said.endswith(
        "but without node_id: a number is not given twice, and with --join h:1,h:2"
    )
    said = exit_message(BEYOND_REPAIR[0], ExitContext(Path("/d"), join=False))
    assert "remove N --url HOST:PORT" in said
    assert said.endswith("and with --join HOST:PORT")


def test_what_another_start_may_mend_has_another_exit_code() -> None:
    assert exit_code(JournalPoisoned("EIO")) == exit_code(MachineStopped("x")) == FAILED
