"""Mirror a table into a SQLite file.

    python -m examples.copier URL TABLE FILE

The watch position is stored in the file, in the same transaction as the rows. After a crash, the
copier resumes from that position, so no change is missed or applied twice. The table must have a
primary key named `id`. The copy's statements are f-strings, because sqlite3 accepts no templates.
"""

import sqlite3
import sys

import raftsql


def copy_table(source: raftsql.Connection, copy: sqlite3.Connection, table: str) -> None:
    """Copy the whole table, and store the watch position of the snapshot that was copied."""
    with source.transaction(), copy:
        query = t"SELECT sql, raftsql_position() FROM sqlite_schema WHERE name = {table}"
        definition, position = source.execute(query).fetchone()
        copy.execute("BEGIN")
        copy.execute(f"DROP TABLE IF EXISTS {table}")
        copy.execute(definition)
        rows = source.execute(t"SELECT * FROM {table:i}")
        placeholders = ", ".join("?" * len(rows.description or ()))
        copy.executemany(f"INSERT INTO {table} VALUES ({placeholders})", rows)
        copy.execute("REPLACE INTO copied VALUES (1, ?)", (position,))


def apply_changes(copy: sqlite3.Connection, table: str, changes: raftsql.Changes) -> None:
    """Apply the changes of one source transaction atomically."""
    with copy:
        copy.execute("BEGIN")
        for _, _, old, new in changes:
            if old:
                copy.execute(f"DELETE FROM {table} WHERE id = ?", (old["id"],))
            if new:
                names, placeholders = ", ".join(new), ", ".join("?" * len(new))
                copy.execute(
                    f"INSERT INTO {table} ({names}) VALUES ({placeholders})", [*new.values()]
                )
        copy.execute("REPLACE INTO copied VALUES (1, ?)", (changes.position,))


def main(url: str, table: str, file: str) -> None:
    source = raftsql.connect(url, autocommit=True)
    copy = sqlite3.connect(file, isolation_level=None)
    copy.execute("CREATE TABLE IF NOT EXISTS copied(id INTEGER PRIMARY KEY, position TEXT)")
    while True:
        position = copy.execute("SELECT position FROM copied").fetchone() or ("",)
        try:
            for changes in source.watch(table, since=position[0]):
                if any(change.kind == "schema" for change in changes):
                    copy_table(source, copy, table)
                    break
                apply_changes(copy, table, changes)
        except raftsql.ChangesLost:  # Also raised on the first run, by the empty position.
            copy_table(source, copy, table)


if __name__ == "__main__":
    main(*sys.argv[1:])
