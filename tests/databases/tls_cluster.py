"""A cluster with several databases, TLS and users, for the tests of clients."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.support import nodes
from tests.support.archive import archive_flags
from tests.support.secure_cluster import PASSWORDS, Secured
from tests.support.waiting import wait_until

WHERE = "SELECT name FROM here"
"""A query that returns the name of the database that it runs in."""


class Databases(Secured):
    """Three nodes with TLS, an archive and the administrator `root`."""

    def __init__(self, directory: Path, *flags: str) -> None:
        super().__init__(directory, 3, *flags, *archive_flags(directory))

    def __enter__(self) -> Databases:
        with ExitStack() as on_error:
            on_error.callback(self.stop)
            self.start().change("root", add={"password": PASSWORDS["root"], "role": "ROLE_ADMIN"})
            on_error.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def url_of(self, database: str, user: str = "root", at: str = "") -> str:
        url = self.url(self.port, user).replace("/?", f"/{database}?")
        return url.replace(self.nodes[0].address, at) if at else url

    def open(self, database: str, **options: Any) -> closing[Any]:
        return closing(raftsql.connect(self.url_of(database), autocommit=True, **options))

    def query(self, database: str, sql: str) -> list[Any]:
        with self.open(database) as connection:
            return connection.execute(sql).fetchall()

    def admin(self, database: str, user: str = "root") -> AdminClient:
        return AdminClient(parse(self.url_of(database, user)))

    def run(self, database: str, *command: object, code: int = 0) -> str:
        """Run a command, check its exit code, and return its output or its error."""
        done = nodes.raftsql(*map(str, command), "--url", self.url_of(database))
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout

    def create(self, name: str) -> None:
        """Create a database, and wait until it is healthy on all nodes."""
        self.run("main", "database", "create", name)
        self.query(name, f"CREATE TABLE here AS SELECT '{name}' AS name")
        admin = self.admin("main")

        def is_healthy() -> bool:
            reports = [d for s in admin.statuses() if s.state for d in s.state["databases"]]
            healthy = [d["name"] for d in reports if not d["problem"] and len(d["voters"]) == 3]
            return healthy.count(name) == 3

        wait_until(is_healthy, f"{name} to be healthy")


@contextmanager
def repeating(action: Callable[[], object]) -> Iterator[None]:
    """Repeat an action in a thread, from before the block until after it. It must never fail."""
    done = Event()

    def repeat() -> None:
        while not done.wait(0.05):
            action()
        action()

    action()
    with ThreadPoolExecutor() as threads:
        future = threads.submit(repeat)
        try:
            yield
        finally:
            done.set()
        future.result()
