"""Blocks behave as in psycopg, and `with connection:` as in sqlite3, with the listed exceptions.

psycopg's outcomes are recorded by `comparison.reference`. sqlite3 runs here.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

import raftsql
from raftsql_driver.redirect import connection as redirected
from tests.driver.blocks.comparison import frameworks
from tests.driver.blocks.comparison.drivers import Driver, Outcome
from tests.driver.blocks.comparison.programs import PSYCOPG_PROGRAMS, SQLITE3_PROGRAMS, Program
from tests.driver.blocks.comparison.reference import recorded
from tests.driver.fake import FakeServer
from tests.support.nodes import Nodes

FAILS: Final = Outcome(raises=True, rows=[])

REPORTS_LOSS: Final = FAILS, "the other driver silently loses a write that has returned"

CANNOT_WAIT: Final = FAILS, "a closed generator can't wait for the rollback of its savepoint"

CANNOT_KNOW: Final = FAILS, "a closed generator can't tell whether its consumer has failed or left"

PSYCOPG_DIFFERENCES: Final = {
    "write_after_async_break": REPORTS_LOSS,
    "write_after_nested_async_break": REPORTS_LOSS,
    "commit_after_async_break": REPORTS_LOSS,
    "consumer_writes_and_breaks": REPORTS_LOSS,
    "consumer_writes_and_breaks_from_nested_reader": REPORTS_LOSS,
    "break_from_nested_open_batch": CANNOT_WAIT,
    "nested_generator_writes_through_greenlet": CANNOT_WAIT,
    "consumer_writes_and_fails": CANNOT_KNOW,
    "writer_finishes_in_other_thread": (FAILS, "`check_same_thread` is on, as in sqlite3"),
    "pipeline_of_generator_fails": (Outcome(False, []), "a failed pipeline discards its queue"),
    "reader_outlives_loan": (Outcome(False, []), "no block contains a write"),
    "consumer_zips_readers": (Outcome(False, [1]), "no block contains a write until the last one"),
}
"""The driver's outcome and the reason for it, where it differs from psycopg's."""

SQLITE3_DIFFERENCES: Final = {
    "consumer_breaks_from_nested_reader": REPORTS_LOSS,
    "consumer_writes_and_breaks": REPORTS_LOSS,
    "consumer_writes_and_breaks_from_nested_reader": REPORTS_LOSS,
    "consumer_writes_and_fails": CANNOT_KNOW,
}
"""The same for the redirect and sqlite3."""


def cases(programs: dict[str, Program]) -> list[Any]:
    """Return each program with its kind of node. The fake one can't overlap transactions."""
    return [
        pytest.param(name, "real_url", marks=pytest.mark.e2e, id=name)
        if program.__module__ == frameworks.__name__
        else pytest.param(name, "fake_url", id=name)
        for name, program in programs.items()
    ]


def check(outcome: Outcome, reference: Outcome, difference: tuple[Outcome, str] | None) -> None:
    if difference is None:
        assert outcome == reference
    else:
        assert outcome == difference[0] != reference


@pytest.mark.parametrize("name", PSYCOPG_DIFFERENCES)
def test_difference_keeps_no_write_that_psycopg_has_undone(name: str) -> None:
    """If only psycopg raises, the rest of the program may store further rows."""
    (raises, rows), reference = PSYCOPG_DIFFERENCES[name][0], recorded("psycopg", name)
    assert set(rows) <= set(reference.rows) or (reference.raises and not raises)


@pytest.fixture
def fake_url(server: FakeServer) -> str:
    server.query("CREATE TABLE t(a)")
    return server.url


@pytest.fixture(scope="module")
def real_url() -> Iterator[str]:
    for framework in "fastapi", "flask", "gevent", "sqlalchemy":
        pytest.importorskip(framework)
    with Nodes(1) as nodes:
        with closing(raftsql.connect(nodes.url)) as connection:
            connection.execute("CREATE TABLE t(a)")
        yield nodes.url


@pytest.fixture
def url(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize(("name", "url"), cases(PSYCOPG_PROGRAMS), indirect=["url"])
def test_driver_matches_psycopg(name: str, url: str) -> None:
    outcome = Driver(raftsql, url, pools=raftsql).run(PSYCOPG_PROGRAMS[name])
    check(outcome, recorded("psycopg", name), PSYCOPG_DIFFERENCES.get(name))


def run_on_sqlite3(directory: Path, name: str) -> Outcome:
    with closing(sqlite3.connect(path := directory / "plain.db")) as connection:
        connection.execute("CREATE TABLE t(a)")
    return Driver(sqlite3, str(path)).run(SQLITE3_PROGRAMS[name])


@pytest.mark.parametrize(("name", "url"), cases(SQLITE3_PROGRAMS), indirect=["url"])
def test_redirect_matches_sqlite3(url: str, tmp_path: Path, name: str) -> None:
    connect = partial(redirected.connect, redirected.RedirectTarget(url))
    module = SimpleNamespace(**vars(sqlite3) | {"connect": connect})
    outcome = Driver(module, str(tmp_path / "app.db")).run(SQLITE3_PROGRAMS[name])
    check(outcome, run_on_sqlite3(tmp_path, name), SQLITE3_DIFFERENCES.get(name))


@pytest.mark.parametrize("name", sorted(SQLITE3_PROGRAMS.keys() - PSYCOPG_PROGRAMS.keys()))
def test_with_connection_matches_sqlite3(fake_url: str, tmp_path: Path, name: str) -> None:
    outcome = Driver(raftsql, fake_url).run(SQLITE3_PROGRAMS[name])
    check(outcome, run_on_sqlite3(tmp_path, name), SQLITE3_DIFFERENCES.get(name))
