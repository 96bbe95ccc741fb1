"""Tests that a watch shows only the changes that its user could read, and never skips one
silently."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any

import pytest

import raftsql
from raftsql_proto import users_pb2
from tests.support.secure_cluster import Secured

pytestmark = pytest.mark.e2e

PASSWORD = "a password for watching"
_numbers = count()


@dataclass
class Watcher:
    """A new user without permissions, and two new tables whose changes are recorded."""

    secured: Secured
    name: str
    root: raftsql.Connection
    connection: raftsql.Connection
    first: str
    second: str

    def grant(self, table: str = "", role: str = "read") -> None:
        grant = users_pb2.GrantPermission(role=f"ROLE_{role.upper()}", table=table)
        self.secured.change(self.name, grant=grant)

    def revoke(self, table: str = "") -> None:
        self.secured.change(self.name, revoke=users_pb2.RevokePermission(table=table))

    def position(self) -> Any:
        return self.root.execute("SELECT raftsql_position()").fetchall()[0][0]

    def insert(self, table: str, value: str) -> None:
        self.root.execute(f"INSERT INTO {table} VALUES (?)", [value])

    def next_rows(self, *tables: str, since: str) -> list[Any]:
        watch = self.connection.watch(*tables, since=since)
        return [change.new for change in next(watch)]


@pytest.fixture
def watcher(secured: Secured) -> Iterator[Watcher]:
    name = f"watcher{next(_numbers)}"
    secured.change(name, add=users_pb2.AddUser(password=PASSWORD))
    with secured.connect("root") as root, secured.connect(name, PASSWORD) as connection:
        root.executescript(f"CREATE TABLE {name}_a(x); CREATE TABLE {name}_b(x)")
        root.watch()
        yield Watcher(secured, name, root, connection, f"{name}_a", f"{name}_b")


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("role", [None, "read", "write", "admin"])
def test_new_permission_does_not_expose_earlier_changes(
    watcher: Watcher, role: str | None, is_named: bool
) -> None:
    tables = [watcher.first] if is_named else []
    before = watcher.position()
    watcher.insert(watcher.first, "secret")
    watcher.root.execute(f"DELETE FROM {watcher.first}")
    if role is None:
        watcher.grant(watcher.first)
    else:
        watcher.grant(role=role)
    with pytest.raises(raftsql.ChangesLost):
        watcher.next_rows(*tables, since=before)

    after = watcher.position()
    watcher.insert(watcher.first, "public")
    assert watcher.next_rows(*tables, since=after) == [{"x": "public"}]


def test_new_user_does_not_see_earlier_changes(watcher: Watcher) -> None:
    before = watcher.position()
    watcher.insert(watcher.first, "secret")
    name = f"{watcher.name}_later"
    watcher.secured.change(name, add=users_pb2.AddUser(password=PASSWORD, role="ROLE_READ"))
    with watcher.secured.connect(name, PASSWORD) as later, pytest.raises(raftsql.ChangesLost):
        next(later.watch(watcher.first, since=before))


def test_rename_to_a_granted_name_does_not_expose_earlier_changes(watcher: Watcher) -> None:
    watcher.grant(watcher.first)
    watcher.root.execute(f"DROP TABLE {watcher.first}")
    before = watcher.position()
    watcher.insert(watcher.second, "secret")
    watcher.root.execute(f"DELETE FROM {watcher.second}")
    watcher.root.execute(f"ALTER TABLE {watcher.second} RENAME TO {watcher.first}")
    watcher.insert(watcher.first, "public")
    watch = watcher.connection.watch(since=before)
    assert [change.kind for change in next(watch)] == ["schema"]
    assert [change.new for change in next(watch)] == [{"x": "public"}]


def test_grant_on_a_renamed_table_does_not_expose_its_earlier_changes(watcher: Watcher) -> None:
    before = watcher.position()
    watcher.insert(watcher.first, "secret")
    watcher.root.execute(f"DROP TABLE {watcher.first}")
    watcher.root.execute(f"ALTER TABLE {watcher.second} RENAME TO {watcher.first}")
    watcher.grant(watcher.first)
    with pytest.raises(raftsql.ChangesLost):
        watcher.next_rows(watcher.first, since=before)


@pytest.mark.parametrize("is_named", [True, False])
def test_watch_fails_instead_of_skipping_a_revoked_table(watcher: Watcher, is_named: bool) -> None:
    watcher.grant(watcher.first)
    watcher.grant(watcher.second)
    watch = watcher.connection.watch(*([watcher.first, watcher.second] if is_named else []))
    watcher.revoke(watcher.first)
    watcher.insert(watcher.first, "hidden")
    watcher.insert(watcher.second, "visible")
    with pytest.raises(raftsql.ProgrammingError if is_named else raftsql.ChangesLost):
        next(watch)
    watcher.grant(watcher.first)
    with pytest.raises(raftsql.ChangesLost):
        next(watch)


def test_watch_continues_while_its_table_stays_readable(watcher: Watcher) -> None:
    watcher.grant()
    before = watcher.position()
    watcher.insert(watcher.first, "kept")
    watcher.grant(watcher.first)
    watcher.grant(role="write")
    assert watcher.next_rows(since=before) == [{"x": "kept"}]
    watcher.revoke()
    watcher.grant(watcher.first, "write")
    watcher.grant(watcher.second)
    watcher.revoke(watcher.second)
    assert watcher.next_rows(watcher.first.upper(), since=before) == [{"x": "kept"}]
