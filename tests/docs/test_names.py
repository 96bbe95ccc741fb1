"""Checks that the documentation covers every public name."""

import re

import pytest

from raftsql_driver.errors import Error
from raftsql_shell.commands import registry
from tests.docs.names import Category, categories, named, undocumented, word


@pytest.mark.slow
def test_every_public_name_is_documented() -> None:
    assert {
        category.title: missing for category in categories() if (missing := undocumented(category))
    } == {}


def test_detects_undocumented_name() -> None:
    absent, present = named(["--absent", "--unchecked"])
    assert undocumented(
        Category("Flags", [absent, present], ("reference/cli.md", "guides/driver.md"))
    ) == ["--absent"]


def test_name_does_not_match_inside_longer_name() -> None:
    assert re.search(word("--url"), "`--url URL`")
    assert not re.search(word("--url"), "--url-of-it and x--url")


def test_collects_names_in_every_category() -> None:
    names = {category.title: {item.name for item in category.names} for category in categories()}
    assert all(names.values())
    assert names["Shell commands"] == set(registry())
    assert {"Error", "OutcomeUnknown", "ResultLost"} <= names["Errors"]
    # The server's modules have internal subclasses, which applications never see.
    public = [item for item in Error.__subclasses__() if not item.__module__.startswith("raftsql.")]
    assert public
    assert {item.__name__ for item in public} <= names["Errors"]
    assert {"backup --sql", "user grant --on", "up --shell"} <= names["Command flags"]
    assert "/readyz" in names["HTTP endpoints"]
