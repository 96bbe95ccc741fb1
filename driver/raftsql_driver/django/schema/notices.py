"""Tells the user of `migrate` when a migration is about to process every row of a large table."""

from typing import Any, Final

from django.db import DEFAULT_DB_ALIAS, OperationalError, connections
from django.db.models.signals import post_migrate, pre_migrate
from django.dispatch import receiver

from raftsql_common.tokens import quoted, tokenize, word
from raftsql_driver.django.schema import statements
from raftsql_driver.django.schema.foreign_keys import Query

LARGE_TABLE_ROWS: Final = 100_000
"""The size from which a table gets a notice. Indexing this many rows takes about 0.1 s."""

_TABLE_SQL: Final = (
    "SELECT tbl_name FROM sqlite_schema"
    " WHERE type IN ('table', 'index') AND name = ? COLLATE NOCASE"
)


@receiver(pre_migrate)
def _start_notices(
    using: str = DEFAULT_DB_ALIAS, verbosity: int = 1, stdout: Any = None, **_: Any
) -> None:
    _set_output(using, stdout if verbosity else None)


@receiver(post_migrate)
def _stop_notices(using: str = DEFAULT_DB_ALIAS, **_: Any) -> None:
    _set_output(using, None)


def _set_output(alias: str, output: Any) -> None:
    if hasattr(connections[alias], "migrate_output"):  # The alias may use another backend.
        connections[alias].migrate_output = output


class Notices:
    """The notices of one migration, which names each table only once."""

    def __init__(self, query: Query, output: Any) -> None:
        self._query = query
        self._output = output
        self._announced: set[str] = set()

    def before_statement(self, sql: str) -> None:
        """Print a notice if a statement processes every row of a large table."""
        if self._output is not None and (name := _fully_processed(sql)):
            self.before_scan(name)

    def before_scan(self, name: str) -> None:
        """Print a notice if a table, or the table of an index, is large."""
        if self._output is None:
            return
        for (table,) in self._query(_TABLE_SQL, (name,)):
            if table not in self._announced and (rows := self._estimate_rows(table)):
                self._announced.add(table)
                # `migrate` has left its line unfinished, and will append "OK" to this one.
                self._output.write(
                    f"\n    {table} has about {rows:,} rows, and writers will wait until all of"
                    " them are processed...",
                    ending="",
                )
                self._output.flush()

    def _estimate_rows(self, table: str) -> int:
        """Return the size of a large table to two digits, or 0 for any other table.

        Counting would be another scan, so the estimate assumes that all rowids are as dense as the
        newest ones.
        """
        source = f"FROM {quoted(table)}"
        try:
            ((first, last, sampled),) = self._query(
                f"SELECT (SELECT min(rowid) {source}), (SELECT max(rowid) {source}),"
                f" (SELECT rowid {source} ORDER BY rowid DESC LIMIT 1 OFFSET ?)",
                (LARGE_TABLE_ROWS - 1,),
            )
        except OperationalError as error:
            if "no such column" in str(error):  # `RunSQL` has created a table without rowids.
                return 0
            raise
        if sampled is None:
            return 0
        rows: int = LARGE_TABLE_ROWS * (last - first + 1) // (last - sampled + 1)
        return round(rows, 2 - len(str(rows)))


def _fully_processed(sql: str) -> str:
    """Return the table or index whose rows a statement must all read or write, if any."""
    tokens = tokenize(sql)
    keywords = statements.keywords(tokens)
    match word(tokens, 0), word(tokens, 1):
        case "CREATE", "INDEX" | "UNIQUE":
            return statements.owning_table(tokens)
        case "DROP", "INDEX" | "TABLE":
            return statements.dropped_name(tokens)
        case "UPDATE" | "DELETE", _ if "WHERE" not in keywords:
            return next(statements.written_tables(tokens), ("", ""))[1]
        case "ALTER", _:
            table, verb, rest = statements.alteration(tokens)
            if (
                (verb == "ADD" and "CHECK" in keywords)
                or (verb == "ALTER" and "SET" in keywords)
                or statements.drops_column(verb, rest)
            ):
                return table
    return ""
