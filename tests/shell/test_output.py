"""Tests for the shell's output redirection, pipes and paging."""

import os
from collections.abc import Iterator
from io import StringIO
from pathlib import Path

import pytest

from raftsql_driver.errors import TimedOut
from raftsql_shell import output as outputs
from raftsql_shell.output import CommandError, Output, OutputClosed


class ClosedPipe(StringIO):
    """A stream whose reader has closed the pipe."""

    def write(self, text: str) -> int:
        raise BrokenPipeError


def test_writes_to_stdout_unless_redirected(tmp_path: Path) -> None:
    standard = StringIO()
    output = Output(standard)
    output.write(["a", "b\n"])
    output.redirect(str(tmp_path / "file"))
    with output.one_result():
        output.write(["in the file\n"])
    output.restore()
    output.write(["c\n"])
    assert standard.getvalue() == "ab\nc\n"
    assert (tmp_path / "file").read_text() == "in the file\n"


def test_once_ends_after_failed_command(tmp_path: Path) -> None:
    output = Output(StringIO())
    output.redirect(str(tmp_path / "file"), once=True)
    with pytest.raises(CommandError), output.one_result():
        raise CommandError("no")
    assert not output.redirected


def test_closed_stdout_raises_output_closed() -> None:
    with pytest.raises(OutputClosed):
        Output(ClosedPipe()).write(["a"])


def test_reports_failure_of_output_program() -> None:
    """If the shell ignored the program's failure, a nightly dump could be empty for months before
    anyone noticed.
    """
    output, messages = Output(StringIO()), list[str]()
    output.report = messages.append
    output.redirect("|cat >/no/such/folder/file 2>/dev/null")
    output.write(["a"])
    output.restore()
    assert "the result may be lost" in messages[0]


def test_database_timeout_is_not_treated_as_write_error(tmp_path: Path) -> None:
    def rows() -> Iterator[str]:
        yield "a"
        raise TimedOut("too slow")

    output = Output(StringIO())
    output.redirect(str(tmp_path / "file"))
    with pytest.raises(TimedOut):
        output.write(rows())
    assert output.redirected
    output.restore()


def test_program_that_stops_reading_ends_only_current_result() -> None:
    standard = StringIO()
    output = Output(standard)
    output.redirect("|true")

    def chunks() -> Iterator[str]:
        while output.redirected:
            yield "x" * 65536

    output.write(chunks())
    output.write(["after\n"])
    assert standard.getvalue() == "after\n"


def test_short_output_bypasses_pager(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LINES", "10")
    monkeypatch.setenv("COLUMNS", "80")
    outputs.write_paged(["line\n"] * 8, "false")
    assert capsys.readouterr().out == "line\n" * 8


def test_long_output_goes_to_pager_in_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LINES", "10")
    monkeypatch.setenv("COLUMNS", "80")
    outputs.write_paged(["line\n"] * 12, f"cat > '{tmp_path}/paged'")
    assert (tmp_path / "paged").read_text() == "line\n" * 12


def test_closes_generator_when_reader_disconnects() -> None:
    closed = []

    def chunks() -> Iterator[str]:
        try:
            yield "a"
            yield "b"
        finally:
            closed.append(True)

    with pytest.raises(OutputClosed) as raised:
        Output(ClosedPipe()).write(chunks())
    assert closed == [True], raised


def test_once_survives_command_without_output(tmp_path: Path) -> None:
    """`.once` must still apply to the next statement if a command such as `.mode csv` or a second
    `.once` comes first.
    """
    standard = StringIO()
    output = Output(standard)
    output.redirect(str(tmp_path / "mistyped"), once=True)
    with output.one_result():
        output.redirect(str(tmp_path / "file"), once=True)
    with output.one_result():
        pass
    for text in ("in the file\n", "after\n"):
        with output.one_result():
            output.write([text])
    assert (tmp_path / "file").read_text() == "in the file\n"
    assert standard.getvalue() == "after\n"


def test_ctrl_c_is_ignored_while_output_program_keeps_running(tmp_path: Path) -> None:
    """If the shell stopped waiting on Ctrl-C, a pager that keeps running would share the terminal
    with the shell's next prompt.
    """
    output = Output(StringIO())
    path = tmp_path / "read"
    output.redirect(f"|trap '' INT; cat > '{path}'; kill -INT $PPID; echo more >> '{path}'")
    output.write(["a\n"])
    output.restore()
    assert path.read_text() == "a\nmore\n"
    output.redirect("|cat; kill -INT $$")
    with pytest.raises(KeyboardInterrupt):
        output.restore()


@pytest.mark.parametrize("reported", [(0, 0), (0, 40), (120, 0)])
def test_uses_default_size_if_terminal_reports_zero(
    monkeypatch: pytest.MonkeyPatch, reported: tuple[int, int]
) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.delenv("LINES", raising=False)
    monkeypatch.setattr("os.get_terminal_size", lambda _=1: os.terminal_size(reported))
    size = outputs.screen_size()
    assert size.columns > 0
    assert size.lines > 0
