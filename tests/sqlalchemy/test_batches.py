"""The number of statements in a flush, and the IDs that its objects get."""

from typing import Any
from unittest.mock import Mock

import apsw
import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import Engine, event, func, insert, select, text
from sqlalchemy.dialects import sqlite
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.orm.exc import FlushError

from raftsql_driver.orm import insert_batches
from raftsql_driver.sqlalchemy.dialect import RaftsqlDialect

pytestmark = pytest.mark.e2e

TABLE = "CREATE TABLE note (id INTEGER PRIMARY KEY, body UNIQUE, at)"

BODIES = [str(n * 37 % 50) for n in range(50)]


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)
    body: Mapped[str]
    at: Mapped[str] = mapped_column(default=func.now())


def create(engine: Engine, *definitions: str) -> list[str]:
    """Create the schema, and return a list that collects the engine's later statements."""
    with engine.begin() as connection:
        for sql in definitions:
            connection.exec_driver_sql(sql)
    sent: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: sent.append(arguments[2]))
    return sent


def flush(session: Session, notes: list[Note]) -> dict[str, int]:
    session.add_all(notes)
    session.flush()
    return {note.body: note.id for note in notes}


def stored(session: Session) -> dict[str, int]:
    return {row.body: row.id for row in session.execute(select(Note.body, Note.id)) if row.body}


@pytest.mark.parametrize("values", [{}, {"at": "today"}], ids=["expressions", "parameters"])
@pytest.mark.parametrize("level", ["READ COMMITTED", "CONCURRENT"])
@pytest.mark.parametrize(
    "schema",
    [
        [TABLE],
        [TABLE, "CREATE TRIGGER t AFTER INSERT ON note BEGIN INSERT INTO note(at) VALUES (1); END"],
        ["CREATE TABLE note (id INT PRIMARY KEY DEFAULT (random()), body, at)"],
        ["CREATE TABLE note (id INTEGER PRIMARY KEY DEFAULT (random()), body, at) WITHOUT ROWID"],
    ],
    ids=["rowid", "trigger", "random key", "without rowid"],
)
def test_flush_is_one_statement_and_gives_each_object_its_id(
    engine: Engine, schema: list[str], level: str, values: dict[str, str]
) -> None:
    sent = create(engine, *schema)
    with Session(engine.execution_options(isolation_level=level)) as session:
        ids = flush(session, [Note(body=body, **values) for body in BODIES])
        assert len(sent) == 1
        session.commit()
        assert stored(session) == ids


def test_flush_mixes_explicit_and_generated_ids(engine: Engine) -> None:
    create(engine, TABLE)
    keys = [None, None, 90, 70, 80, None, None, -5, None]
    with Session(engine) as session:
        ids = flush(session, [Note(id=key, body=str(n)) for n, key in enumerate(keys)])
        assert stored(session) == ids


def test_interleaved_concurrent_flushes_get_their_own_ids(engine: Engine) -> None:
    create(engine, TABLE)
    concurrent = engine.execution_options(isolation_level="CONCURRENT")
    ids: dict[str, int] = {}
    with Session(concurrent) as one, Session(concurrent) as other:
        for turn, session in enumerate([one, other, one]):
            ids |= flush(session, [Note(body=f"{turn} {body}") for body in BODIES])
        other.commit()
        one.commit()
        assert stored(one) == ids


def test_flush_fails_if_row_is_skipped(engine: Engine) -> None:
    create(engine, TABLE.replace("UNIQUE", "UNIQUE ON CONFLICT IGNORE"))
    with Session(engine) as session, pytest.raises(FlushError):
        flush(session, [Note(body=body) for body in "aab"])


@pytest.mark.parametrize(
    "upsert",
    [
        sqlite.insert(Note).on_conflict_do_update(index_elements=["body"], set_={"at": "again"}),
        insert(Note).prefix_with("OR REPLACE"),
    ],
)
def test_upsert_returns_ids_in_order_of_rows(engine: Engine, upsert: Any) -> None:
    create(engine, TABLE, "INSERT INTO note (body) VALUES ('d'), ('b')")
    with Session(engine) as session:
        statement = upsert.returning(Note.id, sort_by_parameter_order=True)
        ids = session.scalars(statement, [{"body": body} for body in "abcd"]).all()
        assert stored(session) == dict(zip("abcd", ids, strict=True))


def test_subquery_sees_earlier_rows(engine: Engine) -> None:
    create(engine, TABLE)
    numbered = insert(Note).values(at=select(func.count(Note.id)).limit(1).scalar_subquery())
    with engine.begin() as connection:
        statement = numbered.returning(Note.at, sort_by_parameter_order=True)
        rows = connection.scalars(statement, [{"body": body} for body in "abc"])
        assert list(map(int, rows)) == [0, 1, 2]


def test_large_flush_is_split(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(insert_batches, "MAX_INSERT_BYTES", 900)
    sent = create(engine, TABLE)
    with Session(engine) as session:
        ids = flush(session, [Note(body=body.ljust(100)) for body in BODIES])
        assert len(sent) == 5
        assert stored(session) == ids


def test_query_with_limit_is_compiled_once() -> None:
    sql = str(select(Note).limit(1).compile(dialect=RaftsqlDialect()))
    connection = apsw.Connection(":memory:")
    connection.execute(TABLE)
    connection.authorizer = authorizer = Mock(return_value=apsw.SQLITE_OK)
    connection.execute(sql, (1, 0))
    authorizer.reset_mock()
    connection.execute(sql, (2, 5))
    authorizer.assert_not_called()


def test_flush_with_many_calls_in_sql_defaults_is_split(engine: Engine) -> None:
    class Invitation(Base):
        __tablename__ = "invitation"
        id: Mapped[int] = mapped_column(primary_key=True)
        token: Mapped[str] = mapped_column(default=text(" || ".join(["hex(randomblob(1))"] * 11)))

    sent = create(engine, "CREATE TABLE invitation (id INTEGER PRIMARY KEY, token)")
    invitations = [Invitation() for _ in range(1000)]
    with Session(engine) as session:
        session.add_all(invitations)
        session.flush()
        assert [each.id for each in invitations] == list(range(1, 1001))
    assert len(sent) < 5
