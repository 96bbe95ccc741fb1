"""The pages tell of every public name, and have the numbers that were measured."""

from __future__ import annotations

import re

from raftsql.cli import main
from raftsql_driver.errors import Error
from raftsql_shell.commands import registry
from raftsql_shell.program import EPILOG
from tests.docs.names import Kind, kinds, named, untold, word
from tools import gencomparison


def test_every_public_name_is_told_on_a_page() -> None:
    assert {kind.title: missing for kind in kinds() if (missing := untold(kind))} == {}


def test_a_name_that_no_page_tells_would_be_noticed() -> None:
    absent, present = named(["--absent", "--unchecked"])
    assert untold(Kind("Flags", [absent, present], ("reference/cli.md", "guides/driver.md"))) == ["--absent"]


def test_a_name_within_a_longer_one_does_not_count() -> None:
    assert re.search(word("--url"), "`--url URL`")
    assert not re.search(word("--url"), "--url-of-it and x--url")


def test_no_kind_of_name_is_forgotten() -> None:
    found = {kind.title: {one.name for one in kind.names} for kind in kinds()}
    assert all(found.values())
    assert found["Commands of the shell"] == set(registry())
    assert {"Error", "OutcomeUnknown", "AnswerLost"} <= found["Errors"]
    assert {one.__name__ for one in Error.__subclasses__()} <= found["Errors"]
    assert {"backup --sql", "user grant --on", "up --shell"} <= found["Flags of commands"]
    assert "/readyz" in found["Pages over HTTP"]


def test_ratios_are_those_that_were_measured() -> None:
    """`make configuration` takes them from docs/reference/benchmarks.md."""
    assert gencomparison.written() == gencomparison.PAGE.read_text(encoding="utf-8")


def test_the_shells_help_names_all_other_commands() -> None:
    _, _, told = EPILOG.partition("Other commands of raftsql:")
    assert [name for name in main.COMMANDS if not re.search(rf"\b{name}\b", told)] == []
