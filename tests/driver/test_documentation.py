"""The driver's pages tell of every public method, and editors know every option."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest

import raftsql
from raftsql_driver.conninfo import _OPTIONS, Options

REFERENCE = Path(__file__).parents[2] / "docs" / "reference" / "python.md"


def test_reference_covers_every_public_name() -> None:
    documented = re.findall(r"(?m)^(?:::: |`)raftsql\.(\w+)", REFERENCE.read_text("utf-8"))
    assert sorted(documented) == sorted(raftsql.__all__)


@pytest.mark.parametrize(
    "name", [name for name in raftsql.__all__ if isinstance(getattr(raftsql, name), type)]
)
def test_public_methods_have_docstrings(name: str) -> None:
    members = inspect.getmembers_static(getattr(raftsql, name))
    undocumented = [
        member
        for member, value in members
        if not member.startswith("_")
        and (inspect.isfunction(value) or isinstance(value, property))
        and not value.__doc__
    ]
    assert undocumented == []


@pytest.mark.parametrize("option", _OPTIONS)
def test_every_option_is_a_keyword_that_editors_and_help_know(option: str) -> None:
    assert option in Options.__annotations__
    assert re.search(rf"\b{option}\b", raftsql.connect.__doc__ or "")


def test_the_blocking_and_the_asyncio_classes_have_the_same_names() -> None:
    for sync, aio in [
        (raftsql.Connection, raftsql.AsyncConnection),
        (raftsql.Cursor, raftsql.AsyncCursor),
        (raftsql.ConnectionPool, raftsql.AsyncConnectionPool),
    ]:
        public = [{n for n in dir(kind) if not n.startswith("_")} for kind in (sync, aio)]
        some = {"connect", "set_isolation_level", "iterdump", "execute_fetchall"}
        assert public[0] ^ public[1] <= some
