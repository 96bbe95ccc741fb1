"""The rules of the SQL grammar. `grammar.py` expands them.

Alternatives are separated by ` | ` or by a new line, and an indented line continues the previous
one. A prefix such as `3* ` makes an alternative three times as likely. `{nothing}` is the empty
alternative. The first alternative of a rule must not be recursive.

Most tables have the columns a, b and c, so that most statements are valid. The remaining statements
test the handling of errors.
"""

from random import Random
from typing import Final

SAVEPOINT_NAMES: Final = ("s1", "S1", '"s1"', "[S1]", "s2", '"S2"', "raftsql", "raftsql_flush")
"""Few names in several spellings, so that clients repeat them and leave them open."""

REMEMBERED: Final = ("condition", "computed", "savepoint_name")
"""The rules that often repeat an earlier expansion, so that a query can match an index."""

UNBIASED: Final = ("name", "letter", "row")
"""The rules whose weights never change, because their rare alternatives make statements fail."""

LISTS: Final = {
    "keys": (", ", "?", "{odd_item}"),
    "rows": (", ", "(?, {item})", "(?, {odd_item})"),
    "branches": (" ", "WHEN ({column} = ?) THEN ?", "WHEN ({column} = ?) THEN {odd_item}"),
}
"""The separator, the repeated item and the occasional other item of each kind of list."""

_WRITES: Final = {
    "statement": """
        10* {insert} | 4* {update} | 2* {delete} | 4* {define} | 2* {alter} | {drop}
        4* {search} | {geometry} | {maintenance}
    """,
    "insert": """
        4* INSERT {or} INTO {table} VALUES ({key}, {constant}, {value}) {returning}
        2* INSERT {or} INTO {table}({column}) VALUES ({constant}) {returning}
        INSERT {or} INTO {table}(a, b) VALUES ({key}, {constant}), ({n}, {value}), ({n}, {n})
        2* INSERT {or} INTO {table}(b, c) SELECT {expression}, {letter} FROM {source} LIMIT 9
        INSERT {or} INTO {table} SELECT * FROM {other}
        INSERT {or} INTO {table}(rowid, b) VALUES ({key}, {value})
        REPLACE INTO {table}({column}) VALUES ({value}) RETURNING {expression}
        INSERT INTO {table}(a, c) VALUES ({n}, {n}) ON CONFLICT DO {upsert} {returning}
        INSERT INTO {table} DEFAULT VALUES
        INSERT {or} INTO {table}(a, b) {numbers} SELECT i, {constant} FROM n
        {numbers} INSERT {or} INTO {table}({column}) SELECT i FROM n
        INSERT {or} INTO {table}(b, c) SELECT * FROM ({catalog})
    """,
    "fill": "INSERT OR IGNORE INTO {table}(a, b, c) {numbers} SELECT i, i % 4, i + {n} FROM n",
    "upsert": """
        NOTHING | UPDATE SET b = {expression} | UPDATE SET c = excluded.c + 1 WHERE {condition}
    """,
    "update": """
        3* UPDATE {or} {table} SET {column} = {expression} WHERE {condition} {returning}
        UPDATE {table} SET {column} = {expression}, {column} = {value} {returning}
        UPDATE {or} {table} SET rowid = {key} WHERE rowid = {n}
        UPDATE {or} {table} SET (b, c) = (SELECT {letter}, {aggregate}(b) FROM {other})
        UPDATE {table} AS x SET {column} = o.b FROM {other} AS o WHERE o.a = x.a
    """,
    "delete": """
        3* DELETE FROM {table} WHERE {condition} {returning}
        2* DELETE FROM {table} WHERE rowid % 3 = {n} % 3 {returning}
        DELETE FROM {table} WHERE {column} IN (SELECT {expression} FROM {source})
        DELETE FROM {table}
    """,
    "parameterized": """
        3* INSERT {or} INTO {table} VALUES (?, ?, ?) {returning}
        3* INSERT {or} INTO {table}({column}) VALUES (?)
        INSERT INTO {table}(a, b) VALUES (?, {constant}) ON CONFLICT DO UPDATE SET b = ?
        UPDATE {or} {table} SET {column} = ? WHERE {column} {compares} ?
        UPDATE {table} SET b = {expression} WHERE rowid = ?
        DELETE FROM {table} WHERE {column} = ?
        3* {list_write}
    """,
    "list_write": """
        INSERT {or} INTO {table}(b, c) VALUES {rows} {returning}
        UPDATE {or} {table} SET b = CASE {branches} ELSE NULL END WHERE a IN ({keys})
        DELETE FROM {table} WHERE {column} IN ({keys}) {returning}
    """,
    "item": "4* ? | {function}(?) | {clock} | {odd_item}",
    "odd_item": "NULL | 2* {constant} | (SELECT b FROM {other}) | fts5_source_id()",
    "returning": "8* {nothing} | RETURNING * | RETURNING rowid, {expression}",
    "or": "6* {nothing} | OR REPLACE | OR IGNORE | OR FAIL | OR ROLLBACK | OR ABORT",
    "search": """
        INSERT INTO {full}({again}) VALUES ({command})
        INSERT INTO {full}({again}, rank) VALUES ({option})
        INSERT INTO {full}({again}, rowid, a, b) VALUES ('delete', {n}, {word}, {word})
        3* INSERT INTO {full}(a, b) VALUES ({word}, {value})
        2* INSERT INTO {full}(a) VALUES ({document})
        INSERT {or} INTO {full}(rowid, a) VALUES ({key}, {word})
        INSERT INTO {table}({column}) SELECT {full} FROM {again}
        2* INSERT INTO {table}(b, c) SELECT * FROM ({match}) LIMIT 9
        DELETE FROM {full} WHERE {again} MATCH {terms}
        DELETE FROM {full} WHERE rowid = {n}
        UPDATE {full} SET a = {word} WHERE rowid = {n}
    """,
    "command": """
        'optimize' | 'rebuild' | 'integrity-check' | 'delete-all' | 'flush'
    """,
    "option": """
        'merge', {n} | 'merge', -2 | 'automerge', {n} | 'crisismerge', 2 | 'usermerge', 2
        'pgsz', 64 | 'secure-delete', 1 | 'deletemerge', {n} | 'rank', 'bm25(2.0, 0.5)'
        'integrity-check', 1
    """,
    "geometry": """
        3* INSERT {or} INTO {spatial}(a, b, c) VALUES ({key}, {n}, {n} + 20)
        INSERT {or} INTO {spatial}(b, c) {numbers} SELECT i, i + {n} FROM n
        INSERT INTO {spatial}(_shape, a) VALUES (geopoly_regular({n}, {n}, 2, 5), {value})
        UPDATE {spatial} SET c = c + {n} WHERE b < {n}
        DELETE FROM {spatial} WHERE b > {n}
    """,
    "maintenance": """
        2* ANALYZE | ANALYZE {table} | ANALYZE sqlite_schema | REINDEX | REINDEX {table} | VACUUM
        PRAGMA user_version = {n} | PRAGMA application_id = {n}
        DELETE FROM sqlite_stat1
        UPDATE sqlite_stat1 SET stat = '{n}000 {n} 1'
        UPDATE sqlite_sequence SET seq = {key}
        INSERT INTO sqlite_sequence(rowid, name, seq) VALUES ({key}, '{name}', {n})
        DELETE FROM sqlite_sequence
    """,
    "savepoint": """
        3* SAVEPOINT {savepoint_name} | RELEASE {savepoint_name} | 2* ROLLBACK TO {savepoint_name}
    """,
    "savepoint_name": " | ".join(SAVEPOINT_NAMES),
}

_DEFINITIONS: Final = {
    "define": """
        4* {create_table} | 2* {create_virtual} | 2* {create_index} | 2* {create_view}
        2* {create_trigger}
    """,
    "create_table": """
        2* CREATE TABLE {if_new} {name}(a {type}, b {type} {constraint}, c {type} {constraint})
        3* CREATE TABLE {name}(a INTEGER PRIMARY KEY {auto}, b {type}, c {constraint})
        CREATE TABLE {name}(a {type} PRIMARY KEY, b {type}, c {constraint}) WITHOUT ROWID
        CREATE TABLE {name}(a, b, c, PRIMARY KEY (b DESC, a) {on_conflict}) WITHOUT ROWID
        CREATE TABLE {name}(a INTEGER PRIMARY KEY, b ANY, c TEXT) STRICT
        2* CREATE TABLE {name}(a PRIMARY KEY, b {reference}, c {constraint})
        CREATE TABLE {name}(a, b, c, d {type} AS ({computed}) {storage})
        CREATE TABLE {name}(d AS ({computed}) {storage}, a INTEGER PRIMARY KEY, b REAL, c)
        CREATE TABLE {name}(a, b REFERENCES {shadow}, c)
        CREATE TABLE {name} AS SELECT {expression} AS a, {expression} AS b, c FROM {source} LIMIT 20
    """,
    "constraint": """
        6* {nothing} | 2* UNIQUE {on_conflict} | NOT NULL {on_conflict} DEFAULT {value}
        CHECK ({condition}) | DEFAULT ({clock}) | DEFAULT {value} | {reference}
    """,
    "reference": """
        REFERENCES {other} ON DELETE {action} ON UPDATE {action} {deferral}
        REFERENCES {name}(a) ON DELETE {action} {deferral}
    """,
    "action": "2* CASCADE | SET NULL | SET DEFAULT | RESTRICT | NO ACTION",
    "deferral": "2* {nothing} | DEFERRABLE INITIALLY DEFERRED",
    "on_conflict": """
        3* {nothing} | ON CONFLICT REPLACE | ON CONFLICT IGNORE | ON CONFLICT FAIL
        ON CONFLICT ROLLBACK
    """,
    "auto": "{nothing} | 2* AUTOINCREMENT | DESC",
    "storage": "VIRTUAL | STORED",
    "type": "2* {nothing} | INTEGER | TEXT | REAL | BLOB | NUMERIC | TEXT COLLATE NOCASE",
    "create_virtual": "CREATE VIRTUAL TABLE {if_new} {name} USING {module}",
    "module": """
        3* fts5(a, b, c)
        fts5(a, b, c, prefix = '1 2', detail = {detail})
        fts5(a, b, c UNINDEXED, tokenize = {tokenizer}, columnsize = 0)
        fts5(a, b, c, content = '', contentless_delete = 1)
        fts5(a, b, c, content = '')
        fts5(a, b, c, content = {other})
        3* rtree(a, b, c) | rtree_i32(a, b, c, +d) | geopoly(a, b, c)
        fts5vocab({full}, {vocabulary})
    """,
    "detail": "full | column | none",
    "tokenizer": "porter | trigram | ascii",
    "vocabulary": "row | col | instance",
    "create_index": """
        2* CREATE {unique} INDEX {if_new} {index} ON {table}({column}, {column} DESC)
        CREATE {unique} INDEX {index} ON {table}({computed})
        2* CREATE {unique} INDEX {index} ON {table}({column}) WHERE {condition}
        CREATE INDEX {index} ON {table}({column} COLLATE NOCASE, {expression})
        CREATE INDEX {index} ON {shadow}({column})
    """,
    "unique": "3* {nothing} | UNIQUE",
    "create_view": """
        3* CREATE VIEW {if_new} {name}(a, b, c) AS SELECT {expression}, b, {computed} FROM {source}
        2* CREATE VIEW {name} AS SELECT * FROM {other}
        CREATE VIEW {name} AS SELECT * FROM {name}
        CREATE VIEW {name} AS SELECT * FROM {system_table}
        CREATE VIEW {name}(a, b) AS {match}
        CREATE VIEW {name}(a, b) AS {catalog}
        CREATE VIEW {name} AS {select}
    """,
    "create_trigger": """
        4* CREATE TRIGGER {if_new} {trigger} {timing} {event} ON {table} {when} BEGIN {body}; END
        CREATE TRIGGER {trigger} {timing} {event} ON {table} BEGIN {body}; {body}; END
        CREATE TRIGGER {trigger} INSTEAD OF {event} ON {view} BEGIN {body}; END
    """,
    "timing": "2* AFTER | BEFORE",
    "event": "2* INSERT | UPDATE | UPDATE OF b | DELETE",
    "when": "3* {nothing} | WHEN {row}.{letter} {compares} {value}",
    "row": "9* new | old",
    "body": """
        2* INSERT {or} INTO {table}(b, c) VALUES ({row}.{letter}, {constant})
        INSERT INTO {table}(b) VALUES ({clock})
        UPDATE {table} SET {column} = {expression} WHERE {condition}
        DELETE FROM {table} WHERE {condition}
        SELECT RAISE({raised}) WHERE {row}.{letter} {compares} {n}
        {insert} | {search}
    """,
    "raised": "IGNORE | ABORT, 'abort' | FAIL, 'fail' | ROLLBACK, 'rollback'",
    "alter": """
        ALTER TABLE {table} ADD COLUMN {new_letter} {type} {constraint}
        ALTER TABLE {table} ADD COLUMN {new_letter} AS ({computed})
        ALTER TABLE {table} RENAME TO {name}
        ALTER TABLE {table} RENAME COLUMN {column} TO {new_letter}
        2* ALTER TABLE {table} DROP COLUMN {column}
        ALTER TABLE {table} ALTER COLUMN {column} SET NOT NULL
        ALTER TABLE {table} ADD CHECK ({condition} OR {constant} {compares} {value})
    """,
    "drop": """
        2* DROP TABLE {if_exists} {table} | DROP VIEW {if_exists} {view}
        DROP INDEX {if_exists} {index} | DROP TRIGGER {if_exists} {trigger}
    """,
    "if_new": "3* {nothing} | IF NOT EXISTS",
    "if_exists": "{nothing} | IF EXISTS",
    "name": "20* t{n} | t{n}_config | t{n}_content | oid",
    "index": "i{n}",
    "trigger": "r{n}",
    "new_letter": "3* d | e | b | c | rowid",
}

_QUERIES: Final = {
    "query": """
        8* {select} | 2* {match} | 2* {catalog} | 2* {pragma} | {slow}
        EXPLAIN {statement} | EXPLAIN QUERY PLAN {select}
    """,
    "select": """
        5* SELECT * FROM {other}
        3* SELECT * FROM {other} WHERE {condition}
        2* SELECT {expression}, {expression} FROM {source}
        SELECT b FROM {other} WHERE {letter} {compares} {value} AND {condition}
        SELECT {computed} FROM {other} ORDER BY 1 LIMIT {n}
        SELECT {letter}, {aggregate}({expression}) FROM {source} GROUP BY 1
        SELECT a, {aggregate}(b) OVER (ORDER BY a ROWS 1 PRECEDING) FROM {other}
        SELECT a, b FROM {other} {compound} SELECT b, c FROM {other}
        SELECT changes(), last_insert_rowid()
        VALUES ({constant}, {value})
    """,
    "compound": "UNION | UNION ALL | EXCEPT | INTERSECT",
    "match": """
        2* SELECT rowid, a FROM {full} WHERE {again} MATCH {terms}
        SELECT rowid, rank FROM {full}({terms}) ORDER BY rank
        SELECT rowid, bm25({full}) FROM {again}({terms})
        SELECT rowid, bm25(f.{full}) FROM {again} AS f WHERE a MATCH {terms}
        SELECT rowid, highlight({full}, 0, '[', ']') FROM {again} WHERE {again} = {terms}
        SELECT rowid, snippet({full}, 0, '[', ']', '', 3) FROM {again} WHERE {again} MATCH {terms}
    """,
    "terms": "3* 'x' | 'x*' | 'x OR y' | 'x NOT y' | '\"x y\"' | 'run' | 'w1*' | '('",
    "catalog": """
        SELECT name, sql FROM sqlite_schema
        SELECT name, rootpage FROM sqlite_master
        3* SELECT name, ncol FROM pragma_table_list WHERE schema = 'main' ORDER BY name
        SELECT name, type FROM pragma_table_xinfo('{name}')
        SELECT m.name, p.name FROM sqlite_schema AS m, pragma_index_list(m.name) AS p
            WHERE m.sql NOT LIKE '%fts5vocab%'
        SELECT "table", parent FROM pragma_foreign_key_check
        SELECT rowid, name || seq FROM sqlite_sequence
        SELECT idx, stat FROM sqlite_stat1 ORDER BY 1, 2
    """,
    "system_table": "sqlite_master | sqlite_sequence | sqlite_stat1 | pragma_table_list",
    "pragma": """
        3* PRAGMA table_list | PRAGMA table_info({other}) | PRAGMA index_list({other})
        PRAGMA foreign_key_list({other}) | PRAGMA foreign_key_check | PRAGMA user_version
        PRAGMA quick_check({other})
    """,
    "slow": """
        {many_numbers} SELECT sum(i) FROM n
        {many_numbers} SELECT count(*) FROM n LEFT JOIN {other} AS o ON o.rowid = i
        {many_numbers} INSERT {or} INTO {table}(b, c) SELECT i, i FROM n WHERE i % 99 = 0
    """,
    "many_numbers": "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500)",
    "source": """
        8* {other}
        {other} AS x JOIN {other} AS y USING (a, b, c)
        {other} AS x NATURAL LEFT JOIN {other} AS y
        (SELECT key AS a, value AS b, type AS c FROM json_each({json}))
        (SELECT {n} AS a, {value} AS b, {constant} AS c)
    """,
    "numbers": "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {n})",
}

_EXPRESSIONS: Final = {
    # An expression that may refer to the columns of a row.
    "expression": """
        2* {value} | 3* {letter} | 2* {computed} | {constant}
        ({expression} {operator} {expression})
        {function}({expression})
        CASE WHEN {condition} THEN {expression} ELSE {value} END
        EXISTS (SELECT 1 FROM {other} WHERE {letter} {compares} {expression})
    """,
    # An expression that needs no row.
    "constant": """
        4* {value} | 2* {clock} | {added} | json({json}) | {function}({constant})
        {function2}({constant}, {constant})
        ({constant} {operator} {constant})
        CAST({constant} AS {affinity})
        (SELECT {aggregate}({letter}) FROM {other})
        (SELECT {letter} FROM {other} ORDER BY 1 LIMIT 1)
    """,
    # An expression that depends only on the row, for indexes and generated columns.
    "computed": """
        3* {function}({letter}) | {function2}({letter}, {value}) | {function}({computed})
        ({letter} {operator} {value}) | ({letter} {operator} {letter})
        CAST({letter} AS {affinity})
    """,
    "condition": """
        3* {letter} {compares} {n} | 2* {letter} {compares} {value} | {letter} IS NOT NULL
        2* {computed} {compares} {value} | {computed} LIKE {wildcard} | {letter} LIKE {wildcard}
        ({condition} OR {condition})
    """,
    "added": """
        ({value} REGEXP {pattern})
        lpad({constant}, {n}, {word})
        repeat({constant}, {n})
        bitxor({constant}, {constant})
        django_datetime_trunc({unit}, {timestamp}, {zone}, 'UTC')
        django_datetime_extract({unit}, {constant}, {zone}, {zone})
        django_format_dtdelta('+', {timestamp}, {constant})
        django_timestamp_diff({timestamp}, {constant})
        vec_distance_l2('[1, {n}]', '[0.5, 2]')
        fts5_locale('en', {word})
        sqlite_version()
    """,
    "pattern": r"'x' | '^(a|b)*\s?' | '(?i)B.+$' | '(a*)*[^\w]+' | '(a' | {value}",
    "wildcard": "'x%' | 'b%' | '{%' | '%\"%' | '_'",
    "unit": "'year' | 'week' | 'hour' | {word}",
    "timestamp": "'2024-03-31 01:30:00' | '2024-10-27' | CURRENT_TIMESTAMP | {value}",
    "zone": "'Europe/Berlin' | 'UTC-03:30' | NULL | {word}",
    "function": """
        abs | hex | quote | typeof | length | lower | round | unhex | unicode | sqrt | exp
        json | jsonb | json_array | json_quote | json_valid | json_type
        datetime | julianday | reverse | md5 | sha256 | cot
    """,
    "function2": """
        coalesce | nullif | max | substr | instr | printf | strftime | concat | trim
        json_array | json_extract | json_object | json_patch
    """,
    "aggregate": """
        count | sum | total | avg | max | min | group_concat | json_group_array | median
        var_pop | stddev_samp | any_value | bit_xor
    """,
    "clock": """
        random() | rand() | uuidv4() | hex(randomblob(3)) | CURRENT_TIMESTAMP | unixepoch('subsec')
        uuidv7() | last_insert_rowid() | changes() | total_changes()
    """,
    "operator": "+ | - | * | / | % | || | = | < | IS | AND | OR | & | << | ->> | LIKE | GLOB",
    "compares": "= | < | > | IS NOT | !=",
    "affinity": "INTEGER | TEXT | REAL | BLOB | NUMERIC",
    "key": "20* {n} | 6* NULL | {value} | -{n} | 9223372036854775806",
    "value": """
        6* {n} | NULL | -1.5 | 2.0 | 9223372036854775807 | 9e999 | 'a' | 'B ' | '7' | {json}
        x'c328' | CAST(x'ff61' AS TEXT) | zeroblob(5000) | 2* {word}
    """,
    "json": """'{"a": [1, 2]}' | '[1, 2.5, null, "x"]' | '{}'""",
    "word": "'x' | 'x y' | 'über run' | 'y y y' | '' | 'a;b' | '--'",
    "letter": "9* a | 9* b | 9* c | d",
}

RULES: Final = _WRITES | _DEFINITIONS | _QUERIES | _EXPRESSIONS


def savepoint_statement(rng: Random) -> str:
    """Return a SAVEPOINT, RELEASE or ROLLBACK TO, for fuzzers that don't use the grammar."""
    verb = rng.choice(["SAVEPOINT", "SAVEPOINT", "RELEASE", "ROLLBACK TO"])
    return f"{verb} {rng.choice(SAVEPOINT_NAMES)}"
