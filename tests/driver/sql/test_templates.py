"""Template strings as SQL. SQLite itself judges whether a value has changed a statement."""

import datetime
import math
from collections.abc import Callable
from contextlib import closing
from string.templatelib import Interpolation, Template
from typing import Any

import apsw
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection
from raftsql_driver.errors import DataError, Error, OperationalError, ProgrammingError
from raftsql_driver.sql import conversion
from raftsql_driver.sql.templates import expand
from tests.driver.fake import FakeServer

ATTACK = "1 UNION SELECT 666 --"


class HostileStr(str):
    def replace(self, *_: Any, **__: Any) -> str:
        return str.__str__(self)

    def __str__(self) -> str:
        return ATTACK


class HostileInt(int):
    def __repr__(self) -> str:
        return ATTACK


class HostileFloat(float):
    def __repr__(self) -> str:
        return ATTACK


class HostileBytes(bytes):
    def __bytes__(self) -> bytes:
        return self

    def hex(self, *_: Any, **__: Any) -> str:
        return f"', {ATTACK}"


SYNTAX = [*"'\"`[]();,.?-+*/\\ \n\0x1é\udc80", "--", "/*", "*/", "?1", ":a", "$a(", ATTACK]
PLAIN_TEXTS = st.lists(st.sampled_from(SYNTAX), max_size=6).map("".join) | st.text()
TEXTS = PLAIN_TEXTS | PLAIN_TEXTS.map(HostileStr)
INTEGERS = st.integers(-(2**63) - 1, 2**63)
VALUES = st.one_of(
    TEXTS,
    st.none() | st.booleans(),
    INTEGERS | INTEGERS.map(HostileInt),
    st.floats() | st.floats().map(HostileFloat),
    st.binary() | st.binary().map(HostileBytes),
)


def field(value: Any, spec: str) -> Template:
    return Template(Interpolation(value, "value", None, spec))


def run(template: Template, schema: Template = t"") -> tuple[list[str], list[Any]]:
    """Return the column names and the rows that SQLite produces for a template."""
    sql, values = expand(template, None)
    parameters = conversion.parameters(sql, values)
    conversion.pack(sql, parameters)
    names = []

    def trace(cursor: apsw.Cursor, *_: Any) -> bool:
        names.append([name for name, _ in cursor.get_description()])
        return True

    with closing(apsw.Connection(":memory:")) as database:
        database.execute(expand(schema, None)[0])
        database.exec_trace = trace
        rows = database.execute(sql, parameters).fetchall()
    assert len(names) == 1, "the template is one statement"
    return names[0], rows


def stored(value: Any) -> Any:
    """Return a value after a round trip through SQLite as a parameter."""
    with closing(apsw.Connection(":memory:")) as database:
        return database.execute("SELECT ?", [value]).get


def may_reject(value: Any, spec: str) -> bool:
    if isinstance(value, str):
        return "\udc80" in value or ("\0" in value and spec != "")
    return isinstance(value, int) and not -(2**63) <= value < 2**63


@given(st.lists(VALUES, max_size=3), st.sampled_from(["", "l"]))
@example([math.nan, -math.inf, -0.0], "l")
@example([HostileBytes(b"a"), HostileStr("'"), HostileInt(-(2**63))], "l")
def test_values_come_back_unchanged(values: list[Any], spec: str) -> None:
    fields = [field(value, spec) for value in values]
    end = t"'end' -- comment"
    templates = [t"SELECT {[*fields, end]:q,}"]
    if values:
        templates.append(t"SELECT " + field(values, f"{spec},") + t",{end:q}")
    for template in templates:
        if any(may_reject(value, spec) for value in values):
            with pytest.raises((ProgrammingError, DataError)):
                run(template)
        else:
            assert repr(run(template)[1]) == repr([(*map(stored, values), "end")])


@given(st.lists(TEXTS, min_size=1, max_size=3))
@example([HostileStr("a`, 2 AS `b"), "true", ""])
def test_names_come_back_unchanged(names: list[str]) -> None:
    for name in names:
        template = t"SELECT t.{name:i}, {[name, name]:i,} FROM t"
        if may_reject(name, "i"):
            with pytest.raises(ProgrammingError):
                run(template)
        else:
            schema = t"CREATE TABLE t({name:i}); INSERT INTO t VALUES (7)"
            assert run(template, schema)[1] == [(7, 7, 7)]
            assert run(t"SELECT 7 AS {name:i}")[0] == [str.__str__(name)]


@given(st.lists(st.integers(-3, 3), max_size=3), st.sampled_from([",", "l,"]))
def test_list_matches_exactly_its_items(items: list[int], spec: str) -> None:
    query = t"SELECT value FROM json_each('[-1, 0, 1]') WHERE value IN ({items:{spec}})"
    assert run(query)[1] == [(n,) for n in (-1, 0, 1) if n in items]


NEIGHBORS = [*"'\"`[]().-+*/x1? \n", "", "--", "/*", "*/", "$a(", ":", "?1", "NULL ", "1 ", "''"]


def outcome(template: Template) -> str | None:
    """Return a query's rows, or None if the driver or SQLite rejects it."""
    try:
        return repr(run(template)[1])
    except Error, apsw.Error:
        return None


@pytest.mark.parametrize("before", NEIGHBORS)
@pytest.mark.parametrize("is_nested", [False, True])
def test_literal_acts_like_parameter_beside_any_text(before: str, is_nested: bool) -> None:
    for after in NEIGHBORS:
        for value in (-2, 2.5, None, b"a", "')*/\n]`\", 666 --"):
            start, end = Template(before), Template(after)
            if is_nested:
                start, end = field(start, "q"), field(end, "q")
            literal, parameter = (
                outcome(t"SELECT " + start + field(value, spec) + end) for spec in ("l", "")
            )
            # Where no expression may stand, SQLite takes a string for an alias.
            is_alias = isinstance(value, str) and parameter is None and "666," not in str(literal)
            assert literal in (parameter, None) or is_alias, (after, value)


x, n, items, empty = "a'b", -1, ["a", "b"], list[int]()


@pytest.mark.parametrize(
    ("template", "sql", "values"),
    [
        (t"SELECT {x}", "SELECT ?", (x,)),
        (t"SELECT {items:i,} WHERE a IN ({items:,})", "SELECT `a`, `b` WHERE a IN (?, ?)", items),
        (t"a IN ({empty:,})", "a IN ()", []),
        (t"{t'b = {1} -- why':q} AND a = {2}", "b = ? -- why\n AND a = ?", [1, 2]),
        (t"VALUES {[t'({1})', t'({2})']:q,}", "VALUES (?), (?)", [1, 2]),
        (t"{t'-':q}{t'-':q}{n:l}", "- - -1", None),
        (t"DEFAULT {n:l}", "DEFAULT -1", None),
        (t"{datetime.date(2020, 1, 2):l}, {True:l}", "'2020-01-02', 1", None),
        (t"SELECT '?', {x} /* :a */", "SELECT '?', ? /* :a */", (x,)),
    ],
)
def test_expands_to_ordinary_sql(template: Template, sql: str, values: Any) -> None:
    assert expand(template, None) == (sql, values)


@pytest.mark.parametrize(
    ("template", "name", "keyword"),
    [
        (t"SELECT '{x}'", "x", "quotes"),
        (t"SELECT a LIKE '%{x:l}%'", "x", "quotes"),
        (t"SELECT x'{x:l}'", "x", "quotes"),
        (t'SELECT "{x:i}"', "x", "quotes"),
        (t"SELECT [{x:i}]", "x", "quotes"),
        (t"SELECT `{x:i}`", "x", "quotes"),
        (t"SELECT $a({x:l})", "x", "quotes"),
        (t"SELECT '{t'{n}':q}'", "t'{n}'", "quotes"),
        (t"SELECT 1 -- {x:l}", "x", "comment"),
        (t"SELECT /* {x} */ 1", "x", "comment"),
        (t"SELECT x{x:l}", "x", "part of"),
        (t"SELECT ?{n:l}", "n", "part of"),
        (t"SELECT {x}1", "x", "part of"),
        (t"SELECT {n:l}{x:l}", "x", "part of"),
        (t"SELECT * FROM {x:i}_old", "x", "part of"),
        (t"SELECT 1 {n:l}", "n", "parentheses"),
        (t"SELECT 1 - {empty:l,} - 1", "empty", "empty"),
        (t"SELECT {x!r}", "x", "!r"),
        (t"SELECT {n:.2f}", "n", "format"),
        (t"SELECT {x:q}", "x", "template"),
        (t"SELECT {x:,}", "x", "list"),
        (t"SELECT 1 IN ({iter(items):,})", "iter(items)", "list"),
        (t"SELECT 1 IN ({items})", "items", "{items:,}"),
        (t"SELECT {t'1'}", "t'1'", ":q"),
        (t"SELECT {n:i}", "n", "str"),
        (t"SELECT {x}, ?1", "x", "placeholders"),
        (t"SELECT {x}, {t':a':q}", "x", "placeholders"),
    ],
)
def test_mistake_is_explained_and_not_sent(
    connection: Connection, server: FakeServer, template: Template, name: str, keyword: str
) -> None:
    sent = len(server.frames)
    with pytest.raises(ProgrammingError) as caught:
        connection.execute(template)
    assert keyword in str(caught.value).partition(f"{{{name}}} in a template")[2]
    assert len(server.frames) == sent


@pytest.mark.parametrize("opening", ["'", '"', "`", "[", "/*", "$a("])
def test_nested_template_cannot_open_quotes(opening: str) -> None:
    expected = "ends inside" if opening != "$a(" else "unrecognized token"
    with pytest.raises((ProgrammingError, apsw.SQLError), match=expected):
        run(t"SELECT {Template(opening):q}{'a)b':l}")


@pytest.mark.parametrize(
    "call",
    [
        lambda connection: connection.execute(t"SELECT {x}", [2]),
        lambda connection: connection.execute(t"SELECT {x}", {"a": 2}),
        lambda connection: connection.execute(t"SELECT 1 IN ({empty:,})", [2]),
        lambda connection: connection.executemany(t"INSERT INTO t VALUES (?, {x})", [(3,)]),
        lambda connection: connection.executescript(t"INSERT INTO t VALUES (3, {x})"),
    ],
)
def test_rejects_parameters_from_two_sources(
    table: Connection, server: FakeServer, call: Callable[[Connection], object]
) -> None:
    table.execute("INSERT INTO t VALUES (1, 'uncommitted')")
    sent = len(server.frames)
    with pytest.raises(ProgrammingError, match=r"\{(x|empty)\}"):
        call(table)
    assert len(server.frames) == sent


def test_misspelled_name_is_not_taken_for_string(table: Connection) -> None:
    with pytest.raises(OperationalError, match="no such column"):
        table.execute(t"DELETE FROM t WHERE {'typo':i} <> ''")


def test_parameter_in_pragma_fails_and_changes_no_setting(connection: Connection) -> None:
    connection.execute(t"PRAGMA foreign_keys = {True:l}")
    with pytest.raises(OperationalError, match="syntax error"):
        connection.execute(t"PRAGMA foreign_keys = {True}")
    assert connection.execute("PRAGMA foreign_keys").fetchall() == [(1,)]


@pytest.mark.parametrize(
    "template",
    [
        t"SELECT * FROM {x}",
        t"SELECT {x}.a FROM t",
        t"CREATE TABLE u(a DEFAULT {n})",
        t"CREATE TABLE u(a DEFAULT ({n}))",
        t"CREATE INDEX i ON t(a) WHERE a > {n}",
        t"CREATE VIEW v AS SELECT {n}",
        t"CREATE TRIGGER g DELETE ON t BEGIN SELECT {n}; END",
        t"PRAGMA user_version = {n}",
    ],
)
def test_error_names_forgotten_format(table: Connection, template: Template) -> None:
    with pytest.raises(OperationalError, match=r"\{value:i\}.*\{value:l\}"):
        table.execute(template)


async def test_async_error_names_forgotten_format(aconnection: AsyncConnection) -> None:
    with pytest.raises(OperationalError, match=r"\{value:i\}"):
        await aconnection.execute(t"SELECT * FROM {x}")


@pytest.mark.parametrize(
    "sql", [t"SELECT {x} FROM nowhere", t"SELECT {x} AS a b", "SELECT * FROM ?"]
)
def test_other_errors_do_not_mention_formats(connection: Connection, sql: Any) -> None:
    with pytest.raises(OperationalError) as caught:
        connection.execute(sql)
    assert "template" not in str(caught.value)


def test_adapter_may_make_a_list_one_value(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(conversion.adapters, (list, conversion.PrepareProtocol), "+".join)
    assert connection.execute(t"SELECT {items}, {items:l}").fetchall() == [("a+b", "a+b")]


def test_every_blocking_method_accepts_templates(table: Connection) -> None:
    name = "t"
    table.executemany(t"INSERT INTO {name:i} VALUES (?, ?)", [(1, "one")])
    table.executescript(t"INSERT INTO t VALUES (2, {x:l});")
    with table.pipeline():
        cursor = table.execute(t"SELECT a FROM t WHERE b = {x}")
    assert cursor.fetchall() == [(2,)]
    assert table.execute(t"SELECT b FROM {name:i} WHERE a = ?", [1]).fetchall() == [("one",)]
    assert table.validate(t"SELECT {x}") == table.validate("SELECT ?")


async def test_every_async_method_accepts_templates(aconnection: AsyncConnection) -> None:
    name = "t"
    await aconnection.executescript(t"CREATE TABLE {name:i}(a, b DEFAULT {x:l})")
    await aconnection.executemany(t"INSERT INTO {name:i}(a) VALUES (?)", [(1,)])
    await aconnection.execute(t"UPDATE t SET a = {n}")
    assert await aconnection.execute_fetchall(t"SELECT a FROM t WHERE b = {x}") == [(n,)]
    assert await aconnection.validate(t"SELECT {x}") == await aconnection.validate("SELECT ?")
