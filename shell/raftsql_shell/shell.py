"""The shell without its prompt: runs statements and commands and prints their results.

The prompt, `-c`, `-f`, standard input and `.read` differ only in where their lines come from.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TextIO
from urllib.parse import parse_qsl

from raftsql_driver import errors
from raftsql_driver.conninfo import ConnInfo, parse
from raftsql_shell import commands
from raftsql_shell.formats import Batches, DisplayOptions, Row, formatted
from raftsql_shell.output import CommandError, Output, count_of, fold, format_error, reason
from raftsql_shell.statements import (
    UNNAMED,
    DotCommand,
    ScriptError,
    Statement,
    parameters,
    split,
)

if TYPE_CHECKING:
    from raftsql_driver import Connection, Cursor
    from raftsql_shell.admin import AdminClient

BATCH_ROWS: Final = 1_000
"""Rows that are fetched and written together."""

PLAN_COLUMNS: Final = ["id", "parent", "notused", "detail"]
"""The columns of EXPLAIN QUERY PLAN, whose rows are a tree."""

OK, FAILED, USAGE, UNREACHABLE = 0, 1, 2, 3
"""Exit codes."""


class Session:
    """The shell's connection, and the values of named parameters.

    The driver finds another node by itself when one fails; the connection is only replaced by
    `.connect`.
    """

    def __init__(
        self, url: str | None, *, consistency: str | None = None, timeout: float | None = None
    ) -> None:
        self.parameters: dict[str, Any] = {}
        self._open(url, consistency, timeout)

    def _open(self, url: str | None, consistency: str | None, timeout: float | None) -> None:
        from raftsql_driver import connect  # Imported here because `--help` does not need it.

        self.connection: Connection = connect(
            url,
            autocommit=True,
            consistency=consistency,
            timeout=timeout,
            application_name="raftsql-shell",
        )
        self.url = url
        self.address: ConnInfo = parse(url)

    @property
    def admin(self) -> AdminClient:
        from raftsql_shell.admin import AdminClient

        return AdminClient(self.address)

    def connect(self, url: str) -> None:
        """Connect to another cluster, or raise and keep the connection.

        Consistency and timeout stay as they are, unless the URL has others.
        """
        old, given = self.connection, dict(parse_qsl(url.partition("?")[2]))
        self._open(
            url,
            None if "consistency" in given else old.consistency,
            None if "timeout" in given else old.timeout,
        )
        old.close()

    def execute(self, sql: str) -> Cursor:
        wanted = parameters(sql)
        missing = [name for name in wanted if name not in self.parameters]
        if UNNAMED in missing:
            raise CommandError(
                "a ? has no name to give it a value by; write :name, and .parameter set name VALUE"
            )
        if missing:
            raise CommandError(
                f"the parameter :{missing[0]} has no value; "
                f"give it one with .parameter set {missing[0]} VALUE, or at the start with "
                f"-v {missing[0]}=VALUE"
            )
        return self.connection.execute(
            sql, {name: self.parameters[name] for name in wanted} or None
        )

    @property
    def node(self) -> str:
        """The connected node as host:port. Writes go to the leader."""
        return self.connection._cluster.state.routes.home

    def rows(self, sql: str, *values: Any) -> list[Any]:
        return self.connection.execute(sql, values).fetchall()


class Shell:
    """A session, its output and its options; the state that commands act on."""

    def __init__(
        self,
        session: Session,
        options: DisplayOptions,
        *,
        interactive: bool = False,
        output: Output | None = None,
        notes: TextIO | None = None,
    ) -> None:
        self.session = session
        self.options = options
        self.output = output or Output()
        self.output.report = self.fail
        self.interactive = interactive
        self.notes = notes or (sys.stdout if interactive else sys.stderr)
        """The stream for messages that are not part of a result."""
        self.errors = sys.stderr if notes is None else notes
        self.bail = not interactive
        self.echo = False
        self.timer = interactive
        self.done = False
        """`.quit` was run."""
        self.exit_code = OK
        self.last_statement = ""
        self.unconfirmed = ""
        """The running statement, until its outcome has been reported."""
        self.last_seconds = 0.0
        self.name = ""
        """The file that is being read."""
        self.depth = 0
        """How many files are being read, each from within another."""

    def feed(self, lines: Iterable[str], name: str) -> bool:
        """Run the statements and commands of a text; return False if an error ended it."""
        outer, self.name = self.name, name
        try:
            for item in split(lines):
                if not self.run(item) and self.bail:
                    return False
                if self.done:
                    break
        except ScriptError as error:
            self.fail(f"{name}: error: {error}" if name else f"error: {error}")
            return False
        except UnicodeDecodeError as error:
            self.fail(f"{name}: error: this is no text in UTF-8: {error.reason}")
            return False
        finally:
            self.name = outer
        return True

    def run(self, item: Statement | DotCommand) -> bool:
        """Run one statement or command and print its error; return whether it succeeded."""
        self.unconfirmed = ""
        if self.echo:
            self.output.write([item.text + "\n"])
        sql = item.text if isinstance(item, Statement) else ""
        try:
            with self.output.one_result():
                if isinstance(item, Statement):
                    self.statement(item.text, vertical=item.vertical)
                else:
                    commands.run(self, item.text)
            return True
        except errors.Error as error:
            self.fail(
                format_error(
                    str(error) or type(error).__name__,
                    sql or self.last_statement,
                    error.position,
                    line=item.line,
                    name=self.name,
                ),
                UNREACHABLE if isinstance(error, errors.Unavailable) else FAILED,
            )
        except (CommandError, OSError) as error:  # From a command's file, or a full disk.
            prefix = f"{self.name}:{item.line}: " if self.name else ""
            self.fail(f"{prefix}error: {reason(error)}")
        return False

    def statement(self, sql: str, *, vertical: bool = False) -> None:
        """Run SQL and show its rows, or the number of changed rows."""
        self.last_statement = self.unconfirmed = sql
        self.last_seconds, count = 0.0, 0
        with self._timed():
            cursor = self.session.execute(sql)
        changed, names = cursor.rowcount, [column[0] for column in cursor.description or ()]

        def fetched() -> Iterator[list[Row]]:
            nonlocal count
            while True:
                with self._timed():
                    batch = cursor.fetchmany(BATCH_ROWS)
                if not batch:
                    return
                count += len(batch)
                yield batch

        with closing(cursor):
            if self.interactive and names == PLAN_COLUMNS and not vertical:
                from raftsql_shell.commands.sql import plan_tree

                self.text(plan_tree([row for batch in fetched() for row in batch]))
            elif names:
                self.show(names, fetched(), mode="vertical" if vertical else None)
        if self.interactive:
            text = f"{count_of(changed, 'row')} changed" if changed >= 0 else "done"
            text = count_of(count, "row") if names else text
            self.note(f"{text} ({self.last_seconds:.3f} s)" if self.timer else text)
        elif self.timer:
            self.note(f"time: {self.last_seconds:.3f} s")
        self.unconfirmed = ""

    @contextmanager
    def _timed(self) -> Iterator[None]:
        """Add to the statement's time, which excludes the time spent reading in a pager."""
        started = time.perf_counter()
        try:
            yield
        finally:
            self.last_seconds += time.perf_counter() - started

    def show(self, columns: Sequence[str], rows: Batches, *, mode: str | None = None) -> None:
        options = replace(self.options, mode=mode) if mode else self.options
        self.output.write(formatted(columns, rows, options))

    def table(self, columns: Sequence[str], rows: Sequence[Row], *, blank: bool = False) -> None:
        """Write the small result of a command; `blank` leaves NULLs empty."""
        options = self.options
        if blank and options.null is None:
            options = replace(options, null="")
        self.output.write(formatted(columns, iter([list(rows)] if rows else []), options))

    def text(self, text: str) -> None:
        """Write text that is part of the result."""
        self.output.write([text if text.endswith("\n") or not text else text + "\n"])

    def note(self, text: str) -> None:
        """Print a message that is not part of the result."""
        print(text, file=self.notes, flush=True)

    def fail(self, text: str, exit_code: int = FAILED) -> None:
        """Print an error and keep the exit code."""
        self.output.flush()
        if self.interactive and self.options.screen:
            text = fold(text, self.options.screen)
        print(text, file=self.errors, flush=True)
        self.exit_code = max(self.exit_code, exit_code)
