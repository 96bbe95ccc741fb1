"""A grammar that generates random SQL for the current schema.

A word in braces expands to a random line of the rule with that name. These words are special:

- `{table}` is a table of the schema, and `{column}` is a column of the last `{table}`.
- `{other}` is any table, and `{full}` is a full-text table.
- `{again}` repeats the last `{other}` or `{full}`.

All randomness comes from one generator, so a seed reproduces the same statements.
"""

from __future__ import annotations

import re
from pathlib import Path
from random import Random
from typing import Final

import apsw

from raftsql.engine.schema import OBJECTS_SQL, Schema
from raftsql.sql.access import fold_name
from raftsql_common.tokens import quoted

MAX_DEPTH: Final = 5
"""The nesting depth at which every rule expands to its first line, which ends the recursion."""

RULES: Final = {
    "statement": """
        {insert}
        {insert}
        {insert}
        {insert}
        {insert}
        {update}
        {update}
        {delete}
        {define}
        {define}
        {search}
        {search}
        {maintenance}
    """,
    "insert": """
        INSERT INTO {table} VALUES ({value}, {value}, {value})
        INSERT {or} INTO {table}({column}) VALUES ({expression})
        INSERT {or} INTO {table}({column}) VALUES ({expression}), ({value}), ({expression})
        INSERT INTO {table}({column}, {column}) SELECT {expression}, {value} FROM {source} LIMIT 9
        REPLACE INTO {table}({column}) VALUES ({value}) RETURNING {expression}
        INSERT INTO {table}({column}) VALUES ({n}) ON CONFLICT DO UPDATE SET {column} = {value}
        INSERT INTO {table} DEFAULT VALUES
        INSERT INTO {table}({column}) {numbers} SELECT {expression} FROM n
    """,
    "numbers": "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {n})",
    "update": """
        UPDATE {or} {table} SET {column} = {expression} WHERE {column} {compares} {value}
        UPDATE {table} SET {column} = {expression}, {column} = {value}
        UPDATE {table} SET {column} = o.rowid FROM {other} AS o WHERE o.rowid = {table}.rowid
    """,
    "delete": """
        DELETE FROM {table} WHERE {column} {compares} {value}
        DELETE FROM {table} WHERE rowid % 3 = {n} % 3 RETURNING *
        DELETE FROM {table} WHERE {column} IN (SELECT {expression} FROM {source})
    """,
    "define": """
        CREATE TABLE {name}(a {type}, b {type}, c {type})
        CREATE TABLE {name}(a INTEGER PRIMARY KEY {auto}, b {type}, c UNIQUE ON CONFLICT REPLACE)
        CREATE TABLE {name}(a {type} PRIMARY KEY, b {type}, c) WITHOUT ROWID
        CREATE TABLE {name}(a, b REFERENCES {other} ON DELETE CASCADE, c REFERENCES {shadow})
        CREATE TABLE {name} AS SELECT {expression} AS a, {expression} AS b FROM {source} LIMIT 20
        CREATE VIRTUAL TABLE {name} USING {module}
        CREATE VIRTUAL TABLE {name} USING {module}
        CREATE {unique} INDEX {name} ON {table}({column}, {column} DESC)
        CREATE INDEX {name} ON {table}({expression}) WHERE {column} IS NOT NULL
        CREATE INDEX {name} ON {shadow}({column})
        CREATE VIEW {name}(a, b) AS SELECT {expression}, {expression} FROM {source}
        CREATE TRIGGER {name} AFTER {event} ON {table} BEGIN {insert}; END
        CREATE TRIGGER {name} BEFORE {event} ON {table} BEGIN {update}; {delete}; END
        ALTER TABLE {table} ADD COLUMN {letter} {type} DEFAULT {value}
        ALTER TABLE {table} RENAME TO {name}
        ALTER TABLE {table} RENAME COLUMN {column} TO {letter}
        ALTER TABLE {table} DROP COLUMN {column}
        DROP TABLE {table}
        DROP VIEW {table}
    """,
    "module": """
        fts5(a, b, c)
        fts5(a, b, c, prefix = '1 2', detail = {detail})
        fts5(a, b, c, content = '', contentless_delete = 1)
        fts5(a, b, content = {other})
        fts4(a, b, c)
        fts4(a, b, content = {other})
        rtree(a, b, c)
        geopoly(a, b)
        fts5vocab({other}, {detail})
        fts4aux({other})
    """,
    "search": """
        INSERT INTO {full}({again}) VALUES ({command})
        INSERT INTO {full}({again}, rank) VALUES ({command}, {n})
        INSERT INTO {full}(a, b) VALUES ({word}, {word})
        INSERT INTO {full}(a, b) VALUES ({word}, {n})
        INSERT INTO {table}({column}) SELECT {full} FROM {again}
        INSERT INTO {table}({column}) SELECT bm25({full}) FROM {again}('x*')
        INSERT INTO {table}({column}) SELECT snippet({full}, 0, '', '', '', 3) FROM {again}('x')
        INSERT INTO {table}({column}, {column}) SELECT rank, bm25(b) FROM {full}('x')
        WITH c AS (SELECT a FROM {full}('x')) INSERT INTO {table}({column}) SELECT a FROM c
        DELETE FROM {full} WHERE {again} MATCH {word}
        UPDATE {full} SET a = {word} WHERE rowid = {n}
        CREATE TABLE {name}(a, b REFERENCES {shadow})
    """,
    "command": "\n".join(
        f"'{word}'"
        for word in ("optimize", "rebuild", "integrity-check", "merge", "automerge", "delete-all")
    ),
    "maintenance": """
        ANALYZE
        REINDEX
        VACUUM
        PRAGMA user_version = {n}
        DELETE FROM sqlite_stat1
        UPDATE sqlite_sequence SET seq = {value}
    """,
    "source": """
        {other}
        {other}
        {other} AS x JOIN {other} AS y USING ({letter})
        {other} NATURAL LEFT JOIN {other}
        json_each('[1, 2.5, null, "x"]')
        (SELECT {n} AS a, {value} AS b)
        sqlite_schema
    """,
    "expression": """
        {value}
        {value}
        {letter}
        {letter}
        {function}({expression})
        {function}({expression}, {expression})
        ({expression} {operator} {expression})
        CAST({expression} AS {type})
        CASE WHEN {expression} THEN {expression} ELSE {value} END
        (SELECT {aggregate}({letter}) FROM {other})
        (SELECT {letter} FROM {other} ORDER BY 1 LIMIT 1)
        EXISTS (SELECT 1 FROM {other} WHERE {letter} {compares} {expression})
        {clock}
        {added}
    """,
    "added": """
        ({expression} REGEXP {pattern})
        lpad({expression}, {n}, {word})
        repeat({expression}, {n})
        bitxor({expression}, {expression})
        django_datetime_trunc({unit}, {timestamp}, {zone}, 'UTC')
        django_datetime_extract({unit}, {expression}, {zone}, {zone})
        django_format_dtdelta('+', {timestamp}, {expression})
        django_timestamp_diff({timestamp}, {expression})
    """,
    "pattern": "'x'\n'^(a|b)*\\s?'\n'(?i)B.+$'\n'(a*)*[^\\w]+'\n'(a'\n{expression}",
    "unit": "'year'\n'week'\n'hour'\n{word}",
    "timestamp": "'2024-03-31 01:30:00'\n'2024-10-27'\nCURRENT_TIMESTAMP\n{value}",
    "zone": "'Europe/Berlin'\n'UTC-03:30'\nNULL\n{word}",
    "function": """
        abs
        hex
        quote
        typeof
        length
        lower
        round
        json
        jsonb
        json_array
        json_extract
        json_set
        substr
        coalesce
        max
        instr
        printf
        unhex
        zeroblob
        sqrt
        exp
        datetime
        julianday
        strftime
        iif
        reverse
        md5
        sha256
        cot
        fts5_locale
        sqlite_version
    """,
    "aggregate": """
        count
        sum
        total
        avg
        max
        min
        group_concat
        json_group_array
        median
        var_pop
        stddev_samp
        any_value
        bit_xor
    """,
    "clock": """
        random()
        rand()
        uuidv4()
        CURRENT_TIMESTAMP
        last_insert_rowid()
        changes()
        hex(randomblob(3))
    """,
    "operator": "+\n-\n*\n/\n%\n||\n=\n<\nIS\nAND\nOR\n&\n<<\n->>\nLIKE\nGLOB",
    "compares": "=\n<\n>\nIS NOT\n!=",
    "value": """
        {n}
        NULL
        -1.5
        9223372036854775807
        9e999
        'a'
        'B '
        '{{"a": [1, 2]}}'
        x'c328'
        CAST(x'ff61' AS TEXT)
        zeroblob(5000)
        {word}
    """,
    "word": "'x'\n'x y'\n'über run'\n'y y y'\n''",
    "type": "\nINTEGER\nTEXT\nREAL\nBLOB\nNUMERIC\nTEXT COLLATE NOCASE",
    "or": "\n\n\nOR REPLACE\nOR IGNORE\nOR FAIL\nOR ROLLBACK",
    "event": "INSERT\nUPDATE\nDELETE",
    "detail": "full\ncolumn\nnone\nrow\ninstance",
    "auto": "\nAUTOINCREMENT\nDESC",
    "unique": "\n\nUNIQUE",
    "letter": "a\nb\nc\nd",
    "name": "t0\nt1\nt2\nt3\nt4\nt5\nt0_data\nt1_content\ni0\ni1",
}
_PART: Final = re.compile(r"\{(\w+)\}")


class Grammar:
    """Generates statements for the most recently loaded schema."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.columns: dict[str, list[str]] = {}
        """The column names of each table, view and virtual table."""
        self._shadows: list[str] = []
        self._full_text: list[str] = []
        self._table = self._other = "t0"
        self._lines = {
            name: [line.strip().replace("{{", "{ ").replace("}}", " }") for line in lines]
            for name, rule in RULES.items()
            for lines in [rule.strip("\n ").split("\n") if "\n  " in rule else rule.split("\n")]
        }

    def load_schema(self, path: Path) -> None:
        """Read the tables and columns of a database."""
        connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)
        connection.set_busy_timeout(10_000)
        schema = Schema(connection.execute(OBJECTS_SQL).fetchall())
        tables = schema.kinds
        names = [name for name, kind in sorted(tables.items()) if kind != "shadow"]
        self._shadows = [name for name, kind in sorted(tables.items()) if kind == "shadow"]
        self._full_text = sorted(name for name in tables if fold_name(name) in schema.full_text)
        self.columns = {}
        for name in names:
            if name.startswith("sqlite_"):
                continue
            try:
                rows = connection.execute("SELECT name FROM pragma_table_info(?)", (name,))
                self.columns[name] = [str(column) for (column,) in rows]
            except apsw.Error:
                self.columns[name] = []
        connection.close()

    def generate(self, rule: str, depth: int = 0) -> str:
        """Return a random expansion of a rule."""
        if rule in ("table", "other"):
            name = self.rng.choice(sorted(self.columns) or ["t0"])
            if rule == "table":
                self._table = name
            else:
                self._other = name
            return quoted(name)
        if rule == "again":
            return quoted(self._other)
        if rule == "full":
            self._other = self.rng.choice(self._full_text or ["t0"])
            return quoted(self._other)
        if rule == "shadow":
            return quoted(self.rng.choice(self._shadows or ["sqlite_schema"]))
        if rule == "column":
            return quoted(self.rng.choice(self.columns.get(self._table) or ["a"]))
        if rule == "n":
            return str(self.rng.randrange(40))
        lines = self._lines[rule]
        line = self.rng.choice(lines) if depth < MAX_DEPTH else lines[0]
        return self.expand(line, depth)

    def expand(self, line: str, depth: int = 0) -> str:
        """Expand the words in braces in a line."""
        return _PART.sub(lambda part: self.generate(part[1], depth + 1), line)
