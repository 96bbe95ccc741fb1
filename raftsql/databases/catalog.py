"""The list of databases, which is stored in the `Metadata` of `main`.

A database is added before its Raft group exists, and becomes ready once the group is complete.
Clients see only ready databases, so an interrupted creation leaves nothing that they could use.

A node deletes a directory only if the catalog lists the database as dropped by an operator. A
missing entry proves nothing, because the node may still be replaying its log, or `raftsql recover`
may have lost it. For the same reason, a creation that looks interrupted may have been completed, so
the directory of an abandoned database is only moved aside.
"""

from collections.abc import Callable
from functools import lru_cache
from itertools import count
from typing import Final

from grpc import StatusCode
from msgspec import Struct, msgpack
from msgspec.structs import replace

from raftsql.auth.authenticator import CallRejected
from raftsql.replica.database import Database
from raftsql.sql.commands import CommandKind, Metadata, encode
from raftsql_common import routing
from raftsql_common.stored_types import Failed, decode_result

MAX_DATABASES: Final = 64
"""Maximum number of databases, including `main`. Each one takes a process on every node."""

MAX_DROPPED: Final = 1_000
"""Number of dropped databases that are remembered. A node that was down for more drops than this
keeps the older directories."""

ABANDONED_SUFFIX: Final = ".abandoned"
"""The suffix that a node adds to the directory of an abandoned database."""

CHANGE_SECONDS: Final = 10.0


class CatalogEntry(Struct, frozen=True):
    name: str
    id: str
    """The ID of the database's Raft group, in hexadecimal."""
    slot: int
    """The lowest positive number that was unused at creation. It selects the preferred leader."""
    is_ready: bool = False


class Catalog(Struct, frozen=True):
    """The databases other than `main`. Methods raise CallRejected if a request is invalid."""

    entries: dict[str, CatalogEntry] = {}
    """The databases by ID."""
    dropped: tuple[str, ...] = ()
    abandoned: tuple[str, ...] = ()
    """The IDs of the databases that were removed before they became ready."""

    def find(self, name: str) -> CatalogEntry | None:
        """Return the ready database with this name, or None."""
        return next((e for e in self.entries.values() if e.name == name and e.is_ready), None)

    def require(self, name: str) -> CatalogEntry:
        """Return the ready database with this name."""
        _check_name(name)
        if (entry := self.find(name)) is None:
            raise CallRejected(routing.unknown_database(name), StatusCode.NOT_FOUND)
        return entry

    def add(self, name: str, database_id: str) -> Catalog:
        _check_name(name)
        if name == routing.MAIN or self.find(name):
            raise CallRejected(f"database {name} already exists", StatusCode.ALREADY_EXISTS)
        if any(entry.name == name for entry in self.entries.values()):
            raise CallRejected(f"database {name} is being created", StatusCode.ALREADY_EXISTS)
        if len(self.entries) + 1 >= MAX_DATABASES:
            raise CallRejected(f"too many databases (maximum {MAX_DATABASES}); drop one first")
        taken = {entry.slot for entry in self.entries.values()}
        slot = next(slot for slot in count(1) if slot not in taken)
        return replace(
            self, entries=self.entries | {database_id: CatalogEntry(name, database_id, slot)}
        )

    def mark_ready(self, database_id: str) -> Catalog:
        if (entry := self.entries.get(database_id)) is None:
            raise CallRejected("the database was not created, because the leader has changed")
        return replace(self, entries=self.entries | {database_id: replace(entry, is_ready=True)})

    def drop(self, entry: CatalogEntry) -> Catalog:
        """Drop or abandon a database, unless its entry has changed since the caller read it."""
        if self.entries.get(entry.id) != entry:
            return self
        entries = {key: other for key, other in self.entries.items() if key != entry.id}
        if entry.is_ready:
            return replace(self, entries=entries, dropped=(*self.dropped, entry.id)[-MAX_DROPPED:])
        return replace(self, entries=entries, abandoned=(*self.abandoned, entry.id)[-MAX_DROPPED:])


def _check_name(name: str) -> None:
    if problem := routing.name_error(name):
        raise CallRejected(problem, StatusCode.INVALID_ARGUMENT)


def read_catalog(main: Database) -> Catalog:
    """Return the catalog as of the last entry that this node has applied."""
    return decode_catalog(main.state.metadata)


@lru_cache(maxsize=1)
def decode_catalog(metadata: Metadata) -> Catalog:
    return msgpack.decode(metadata.value, type=Catalog) if metadata.value else Catalog()


async def change_catalog(main: Database, change: Callable[[Catalog], Catalog]) -> Catalog:
    """On the leader, atomically apply `change` and return the result. Raises RequestError."""
    while True:
        before = main.state.metadata
        catalog = change(decode_catalog(before))
        body = encode(Metadata(before.revision + 1, msgpack.encode(catalog)))
        _, result = await main.propose(CommandKind.METADATA, body, CHANGE_SECONDS)
        if not isinstance(decode_result(result), Failed):
            return catalog
