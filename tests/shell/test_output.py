"""Where results go, and how errors are shown."""

from __future__ import annotations

import os
from collections.abc import Iterator
from io import StringIO
from pathlib import Path

import pytest

from raftsql_driver.errors import TimedOut
from raftsql_shell import output as outputs
from raftsql_shell.output import CommandError, Output, OutputClosed


class Gone(StringIO):
    """A stream whose reader has left."""

    def write(self, text: str) -> int:
        raise BrokenPipeError


def test_a_result_goes_to_standard_output_unless_told_otherwise(tmp_path: Path) -> None:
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


def test_once_ends_with_the_next_result_even_when_that_fails(tmp_path: Path) -> None:
    output = Output(StringIO())
    output.redirect(str(tmp_path / "file"), once=True)
    with pytest.raises(CommandError), output.one_result():
        raise CommandError("no")
    assert not output.redirected


def test_a_closed_standard_output_is_reported_to_the_caller() -> None:
    with pytest.raises(OutputClosed):
        Output(Gone()).write(["a"])


def test_a_program_that_fails_is_reported() -> None:
    """A nightly dump could be empty for months."""
    output, told = Output(StringIO()), list[str]()
    output.report = told.append
    output.redirect("|cat >/no/such/folder/file 2>/dev/null")
    output.write(["a"])
    output.restore()
    assert "the result may be lost" in told[0]


def test_a_timeout_of_the_database_is_no_error_of_the_output(tmp_path: Path) -> None:
    def rows() -> Iterator[str]:
        yield "a"
        raise TimedOut("too slow")

    output = Output(StringIO())
    output.redirect(str(tmp_path / "file"))
    with pytest.raises(TimedOut):
        output.write(rows())
    assert output.redirected
    output.restore()


def test_a_program_that_stops_reading_ends_its_result_and_nothing_else() -> None:
    standard = StringIO()
    output = Output(standard)
    output.redirect("|true")

    def pieces() -> Iterator[str]:
        while output.redirected:
            yield "x" * 65536

    output.write(pieces())
    output.write(["after\n"])
    assert standard.getvalue() == "after\n"


def test_what_fits_the_screen_is_shown_without_a_pager(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LINES", "10")
    monkeypatch.setenv("COLUMNS", "80")
    outputs.write_paged(["line\n"] * 8, "false")
    assert capsys.readouterr().out == "line\n" * 8


def test_what_does_not_fit_goes_to_the_pager_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LINES", "10")
    monkeypatch.setenv("COLUMNS", "80")
    outputs.write_paged(["line\n"] * 12, f"cat > {tmp_path}/paged")
    assert (tmp_path / "paged").read_text() == "line\n" * 12


def test_what_is_left_unread_is_ended_at_once() -> None:
    ended = []

    def pieces() -> Iterator[str]:
        try:
            yield "a"
            yield "b"
        finally:
            ended.append(True)

    with pytest.raises(OutputClosed) as gone:
        Output(Gone()).write(pieces())
    assert ended == [True], gone


def test_once_outlives_what_writes_no_result(tmp_path: Path) -> None:
    """As `.mode csv` does between it and the statement, or another `.once`."""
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


def test_ctrl_c_in_a_program_that_goes_on_is_for_that_one_alone(tmp_path: Path) -> None:
    """As in a pager, which would else have to share the terminal with the next prompt."""
    output = Output(StringIO())
    place = tmp_path / "read"
    output.redirect(f"|trap '' INT; cat > {place}; kill -INT $PPID; echo more >> {place}")
    output.write(["a\n"])
    output.restore()
    assert place.read_text() == "a\nmore\n"
    output.redirect("|cat; kill -INT $$")
    with pytest.raises(KeyboardInterrupt):
        output.restore()


@pytest.mark.parametrize("said", [(0, 0), (0, 40), (120, 0)])
def test_a_terminal_that_does_not_know_its_size_is_taken_for_a_common_one(
    monkeypatch: pytest.MonkeyPatch, said: tuple[int, int]
) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.delenv("LINES", raising=False)
    monkeypatch.setattr("os.get_terminal_size", lambda _=1: os.terminal_size(said))
    size = outputs.screen_size()
    assert size.columns > 0
    assert size.lines > 0
