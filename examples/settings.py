"""A replicated configuration store that shows how bookmarks work.

    python -m examples.settings               # one writer, and one reader on each node

With EXAMPLE_URL set, you can also run these commands from separate terminals:

    python -m examples.settings watch
    python -m examples.settings set limit 20  # prints a bookmark
    python -m examples.settings get limit --bookmark BOOKMARK

Reads use the `session` consistency level. The connected node serves these reads without contacting
the leader. A read always sees the connection's own writes, but may briefly miss the writes of
another process. A reader that receives the writer's bookmark waits until the writer's changes are
visible.
"""

import argparse
import multiprocessing
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from multiprocessing.connection import Connection as Pipe
from string.templatelib import Template
from typing import Any, NamedTuple

import raftsql
from examples.cluster import cluster

# Every change gets a new version number. All keys share one sequence.
SCHEMA = """
CREATE TABLE IF NOT EXISTS setting(
    key TEXT PRIMARY KEY,
    value TEXT,  -- NULL if deleted. The row is kept so that its version is not reused.
    version INTEGER NOT NULL UNIQUE
)
"""
NEXT_VERSION = t"(SELECT coalesce(max(version), 0) + 1 FROM setting)"


class Setting(NamedTuple):
    """One version of a setting. `value` is None if the setting was deleted."""

    key: str
    value: str | None
    version: int


class Settings:
    """A client of the configuration store."""

    def __init__(self, url: str) -> None:
        self.connection = raftsql.connect(url, autocommit=True, consistency="session")

    def create(self) -> None:
        """Create the table if it doesn't exist."""
        self.connection.execute(SCHEMA)

    @property
    def bookmark(self) -> str:
        """A token for the latest database state that this client has seen.

        Assign the token to another client's `bookmark` to make that client see the same writes.
        """
        return self.connection.bookmark

    @bookmark.setter
    def bookmark(self, bookmark: str) -> None:
        self.connection.bookmark = bookmark

    def put(self, key: str, value: str | None) -> Setting:
        """Set a value, or delete the setting if `value` is None."""
        row = self._fetch_one(t"""
            INSERT INTO setting VALUES ({key}, {value}, {NEXT_VERSION:q})
            ON CONFLICT(key) DO UPDATE SET value = excluded.value, version = excluded.version
            RETURNING key, value, version
        """)
        return Setting(*row)

    def swap(self, setting: Setting, value: str) -> Setting | None:
        """Set a value if the stored version still equals `setting.version`.

        Return the updated setting, or None if the version has changed.
        """
        row = self._fetch_one(t"""
            UPDATE setting SET value = {value}, version = {NEXT_VERSION:q}
            WHERE key = {setting.key} AND version = {setting.version}
            RETURNING key, value, version
        """)
        return Setting(*row) if row else None

    def read(self, key: str) -> Setting | None:
        """Return a setting, or None if it was never set."""
        row = self._fetch_one(t"SELECT key, value, version FROM setting WHERE key = {key}")
        return Setting(*row) if row else None

    def watch(self) -> Iterator[Setting]:
        """Return an iterator over all future changes, in commit order."""
        return (
            Setting(**new)
            for changes in self.connection.watch("setting")
            for kind, _, _, new in changes
            if new and kind != "schema"
        )

    def _fetch_one(self, sql: Template) -> Any:
        return self.connection.execute(sql).fetchone()


def prefer_node(url: str, number: int) -> str:
    """Rotate the URL's nodes, so that the driver prefers the node at index `number`."""
    scheme, _, rest = url.partition("://")
    hosts, _, options = rest.partition("/")
    nodes = hosts.split(",")
    first = number % len(nodes)
    return f"{scheme}://{','.join(nodes[first:] + nodes[:first])}/{options}"


def reader(url: str, pipe: Pipe) -> None:
    """Read the setting for each bookmark that arrives on `pipe`.

    Send back the setting and the address of the node that served the read.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent process handles Ctrl-C.
    settings = Settings(url)
    while True:
        try:
            settings.bookmark = pipe.recv()
        except EOFError:
            return
        setting = settings.read("limit")
        pipe.send((setting, settings.connection.node))


def demo(url: str, changes: int) -> None:
    """Write a setting repeatedly, and check that a reader on each node sees every write."""
    spawn = multiprocessing.get_context("spawn")
    pipes: list[Pipe] = []
    for number in range(3):
        parent_end, child_end = spawn.Pipe()
        spawn.Process(
            target=reader, args=(prefer_node(url, number), child_end), daemon=True
        ).start()
        child_end.close()
        pipes.append(parent_end)
    settings = Settings(url)
    settings.create()
    for value in range(changes):
        written = settings.put("limit", str(value))
        for pipe in pipes:
            pipe.send(settings.bookmark)
        print(f"wrote {written.value} as version {written.version}; read", end=" ")
        for pipe in pipes:
            setting, node = pipe.recv()
            assert setting.version >= written.version, "the read ignored the bookmark"
            print(f"{setting.value} at {node}", end="  ")
        print(flush=True)


def main() -> None:
    """Run the demonstration, or one of the commands."""
    parser = argparse.ArgumentParser("examples.settings", description="Run a configuration store.")
    parser.add_argument("--changes", type=int, default=10, help="number of writes in the demo")
    commands = parser.add_subparsers(dest="command")
    command = commands.add_parser("set")
    command.add_argument("key")
    command.add_argument("value")
    command = commands.add_parser("get")
    command.add_argument("key")
    command.add_argument("--bookmark", help="wait until the writes up to this bookmark are visible")
    commands.add_parser("watch")
    options = parser.parse_args()
    if options.command is None:
        with cluster() as url:
            demo(url, options.changes)
        return
    if "EXAMPLE_URL" not in os.environ:
        parser.error("this command needs a running cluster; put its URL in EXAMPLE_URL")
    settings = Settings(os.environ["EXAMPLE_URL"])
    settings.create()
    if options.command == "set":
        settings.put(options.key, options.value)
        print(settings.bookmark)
    elif options.command == "get":
        if options.bookmark:
            settings.bookmark = options.bookmark
        print(settings.read(options.key))
    else:
        for setting in settings.watch():
            print(setting, flush=True)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
