"""The driver's pages tell of every public method, and editors know every option."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import raftsql
from raftsql_driver.conninfo import _OPTIONS, Options

DOCS = Path(__file__).parents[2] / "docs"
TEXT = "".join((DOCS / name).read_text("utf-8") for name in ("guides/driver.md", "guides/from-sqlite3.md"))


@pytest.mark.parametrize(
    "kind", [raftsql.Connection, raftsql.Cursor, raftsql.ConnectionPool], ids=lambda k: k.__name__
)
def test_every_public_method_is_shown_or_told(kind: type) -> None:
    names = [name for name in dir(kind) if not name.startswith("_") and name not in raftsql.__all__]
    missing = [name for name in names if not re.search(rf"\b{name}\b", TEXT)]
    assert missing == []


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
