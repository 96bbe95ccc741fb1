"""Checks that the API reference and docstrings cover every public name and option."""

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
def test_every_option_is_typed_and_documented(option: str) -> None:
    assert option in Options.__annotations__
    assert re.search(rf"\b{option}\b", raftsql.connect.__doc__ or "")


def test_blocking_and_async_classes_have_same_members() -> None:
    for sync, aio in [
        (raftsql.Connection, raftsql.AsyncConnection),
        (raftsql.Cursor, raftsql.AsyncCursor),
        (raftsql.ConnectionPool, raftsql.AsyncConnectionPool),
    ]:
        public = [{n for n in dir(kind) if not n.startswith("_")} for kind in (sync, aio)]
        exceptions = {"connect", "set_isolation_level", "iterdump", "backup", "execute_fetchall"}
        assert public[0] ^ public[1] <= exceptions
