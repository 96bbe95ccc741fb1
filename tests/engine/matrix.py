"""The statements of the determinism matrix, each with its expected validation result.

The statements run in order on one database, so a statement may depend on the statements before it.
"""

from typing import NamedTuple


class Case(NamedTuple):
    validation: str
    sql: str


PINNED = {
    "random": "random()",
    "random, spaced": "random ( )",
    "random, uppercase": "abs(RANDOM() % 1000)",
    "rand": "rand()",
    "randomblob": "hex(randomblob(4*4))",
    "strftime": "strftime('%Y %j %f')",
    "CURRENT_TIMESTAMP": "CURRENT_TIMESTAMP",
    "CURRENT_DATE": "CURRENT_DATE || CURRENT_TIME",
    "datetime": "datetime('now', '+1 day')",
    "julianday": "julianday('now')",
    "unixepoch": "unixepoch('subsec')",
}
DETERMINISTIC = {
    "date": "date('2024-01-31', '+1 month')",
    "strings": "printf('%.3f|%s', 1.0 / 3, upper('straße'))",
    "json": "json_set('{}', '$.a', 3.0)",
    "added": "reverse(sha1(7)) || (7 REGEXP '[1-3]') || django_datetime_cast_date"
    "('2024-03-31 23:30:00', 'Europe/Berlin', 'UTC')",
    "numbers": "sqrt(2) + pow(2, 0.5) + 9e999",
}

CONTEXTS = {
    "VALUES": "INSERT INTO log(k, v) VALUES ('values', {e}), ('values', {e})",
    "SELECT": "INSERT INTO log(k, v) SELECT 'select', {e} FROM base",
    "CTE": "WITH c(x) AS (SELECT {e} FROM base) INSERT INTO log(k, v) SELECT 'cte', x FROM c",
    "UPDATE": "UPDATE many SET v = {e}",
    "RETURNING": "INSERT INTO log(k) VALUES ('returning') RETURNING {e}, id",
    "UPSERT": "INSERT INTO base(id, v) VALUES (1, 'x') ON CONFLICT(id) DO UPDATE SET v = {e}",
    "DELETE": "DELETE FROM many WHERE id IN (SELECT id FROM many ORDER BY {e}, id LIMIT 1)",
    "WHERE": "UPDATE many SET w = 1 WHERE length({e}) % 2",
    "CASE": "UPDATE many SET w = CASE WHEN id % 2 THEN {e} ELSE coalesce(w, {e}) END",
}


def _crossed() -> list[Case]:
    cases = []
    for validation, expressions in (("pinned", PINNED), ("deterministic", DETERMINISTIC)):
        for expression in expressions.values():
            cases += [Case(validation, text.format(e=expression)) for text in CONTEXTS.values()]
            cases.append(
                Case("deterministic", "INSERT INTO many(v) VALUES (1), (2), (3), (4), (5)")
            )
    return cases


SCHEMA = [
    Case("deterministic", "CREATE TABLE base(id INTEGER PRIMARY KEY, v)"),
    Case("deterministic", "CREATE TABLE many(id INTEGER PRIMARY KEY AUTOINCREMENT, v, w)"),
    Case("deterministic", "CREATE TABLE log(id INTEGER PRIMARY KEY, k, v)"),
    Case("deterministic", "INSERT INTO base(v) VALUES ('a'), ('b'), ('c')"),
    Case("deterministic", "INSERT INTO many(v) SELECT v FROM base, (VALUES (1), (2), (3))"),
]

SCHEMA_CONTEXTS = [
    Case("deterministic", "CREATE TABLE d1(a, b DEFAULT 7, c DEFAULT 'x')"),
    Case("pinned", "CREATE TABLE d2(a, b DEFAULT CURRENT_TIMESTAMP, c DEFAULT CURRENT_DATE)"),
    Case("pinned", "CREATE TABLE d3(a, b DEFAULT (datetime('now')), c DEFAULT (random()))"),
    Case("pinned", "CREATE TABLE d4(a, b DEFAULT (hex(randomblob(8))), c DEFAULT (unixepoch()))"),
    Case("deterministic", "INSERT INTO d1(a) VALUES (1), (2)"),
    Case("deterministic", "INSERT INTO d2(a) VALUES (1), (2)"),
    Case("deterministic", "INSERT INTO d3(a) VALUES (1), (2)"),
    Case("deterministic", "INSERT INTO d4(a) SELECT id FROM base"),
    Case("deterministic", "INSERT INTO d3 DEFAULT VALUES"),
    Case("deterministic", "CREATE TABLE g(a, b AS (a * 2), c AS (upper(a)) STORED)"),
    Case("deterministic", "INSERT INTO g(a) VALUES (1.5), ('x'), (x'00ff')"),
    Case("pinned", "CREATE TABLE g2(a, b AS (random()))"),
    Case("deterministic", "CREATE TABLE k(a CHECK (a > 0), b CHECK (length(b) < 5))"),
    Case("deterministic", "INSERT INTO k VALUES (1, 'ok')"),
    Case("deterministic", "INSERT INTO k VALUES (-1, 'ok')"),
    Case("deterministic", "INSERT OR IGNORE INTO k VALUES (2, 'too long'), (3, 'ok')"),
    Case("pinned", "CREATE TABLE k2(a CHECK (a > random()))"),
    Case("deterministic", "INSERT INTO k2 VALUES (0), (1)"),
    Case(
        "pinned",
        "CREATE TRIGGER tr1 AFTER INSERT ON d1 BEGIN"
        " INSERT INTO log(k, v) VALUES ('trigger', random() || datetime('now', 'subsec')); END",
    ),
    Case("deterministic", "INSERT INTO d1(a) SELECT id FROM base"),
    Case(
        "deterministic",
        "CREATE TRIGGER tr2 AFTER INSERT ON log WHEN NEW.k = 'trigger' BEGIN"
        " INSERT INTO d3(a) VALUES (last_insert_rowid()); END",
    ),
    Case("deterministic", "INSERT INTO d1(a) VALUES (9)"),
    Case("pinned", "CREATE VIEW vw AS SELECT id, random() AS r, datetime('now') AS n FROM base"),
    Case("deterministic", "INSERT INTO log(k, v) SELECT r, n FROM vw"),
    Case(
        "pinned",
        "CREATE TRIGGER tr3 INSTEAD OF INSERT ON vw BEGIN"
        " INSERT INTO base(v) VALUES (NEW.id || random()); END",
    ),
    Case("deterministic", "INSERT INTO vw(id) VALUES (1), (2)"),
    Case("deterministic", "CREATE INDEX i1 ON log(k) WHERE v IS NOT NULL"),
    Case("deterministic", "CREATE INDEX i2 ON log(lower(k), typeof(v))"),
    Case("pinned", "CREATE INDEX i3 ON log(random())"),
    Case("deterministic", "UPDATE log SET k = k || 'x' WHERE lower(k) = 'values'"),
    Case("deterministic", "DELETE FROM log WHERE id % 7 = 0"),
]

TABLES = [
    Case("deterministic", "CREATE VIRTUAL TABLE f5 USING fts5(title, body, tokenize = 'porter')"),
    Case("deterministic", "INSERT INTO f5 SELECT k, v FROM log LIMIT 50"),
    Case("pinned", "INSERT INTO f5 VALUES ('random', random()), ('now', datetime('now'))"),
    Case("deterministic", "UPDATE f5 SET body = 'running runs' WHERE rowid = 3"),
    Case("deterministic", "INSERT INTO log(k, v) SELECT title, rank FROM f5('runs OR random')"),
    Case("deterministic", "DELETE FROM f5 WHERE rowid = 2"),
    Case("deterministic", "INSERT INTO f5(f5) VALUES ('optimize')"),
    Case("deterministic", "INSERT INTO f5(f5) VALUES ('rebuild')"),
    Case("deterministic", "CREATE VIRTUAL TABLE f5v USING fts5vocab(f5, row)"),
    Case("deterministic", "INSERT INTO log(k, v) SELECT term, doc FROM f5v"),
    Case("deterministic", "CREATE VIRTUAL TABLE terse USING fts5(a, detail=none)"),
    Case("deterministic", "INSERT INTO terse SELECT k FROM log LIMIT 20"),
    Case("deterministic", "CREATE VIRTUAL TABLE rt USING rtree(id, x0, x1, y0, y1, +note)"),
    Case("pinned", "INSERT INTO rt SELECT id, id, id + 1, 0, id, random() FROM many"),
    Case("deterministic", "INSERT INTO rt(x0, x1, y0, y1) VALUES (1, 2, 3, 4)"),
    Case("deterministic", "DELETE FROM rt WHERE x0 > 12 AND y1 < 30"),
    Case("deterministic", "INSERT INTO log(k, v) SELECT 'rt', id FROM rt WHERE x0 BETWEEN 1 AND 8"),
    Case("deterministic", "CREATE VIRTUAL TABLE geo USING geopoly(name)"),
    Case(
        "deterministic", "INSERT INTO geo(_shape, name) VALUES ('[[0,0],[1,0],[1,1],[0,0]]', 'a')"
    ),
    Case("deterministic", "CREATE TABLE st(a INTEGER PRIMARY KEY, b TEXT, c ANY) STRICT"),
    Case("pinned", "INSERT INTO st VALUES (1, datetime('now'), random()), (2, 3, 4.0)"),
    Case("deterministic", "INSERT INTO st VALUES ('no', 1, 1)"),
    Case("deterministic", "CREATE TABLE wr(a, b, c, PRIMARY KEY (b, a)) WITHOUT ROWID"),
    Case("pinned", "INSERT INTO wr SELECT id, random(), CURRENT_TIME FROM many"),
    Case("pinned", "REPLACE INTO wr SELECT a, b, randomblob(3) FROM wr WHERE a < 20"),
    Case("deterministic", "CREATE TABLE ai(a INTEGER PRIMARY KEY AUTOINCREMENT, b)"),
    Case("deterministic", "INSERT INTO ai(b) VALUES (1), (2), (3)"),
    Case("deterministic", "DELETE FROM ai"),
    Case("pinned", "INSERT INTO ai(b) VALUES (random())"),
    Case("deterministic", "UPDATE sqlite_sequence SET seq = 9223372036854775807 WHERE name = 'ai'"),
    Case("deterministic", "INSERT INTO ai(b) VALUES ('no number left')"),
    Case("pinned", "REPLACE INTO base(id, v) VALUES (1, random()), (2, datetime('now'))"),
    Case("pinned", "INSERT OR REPLACE INTO base SELECT id, random() FROM base"),
    Case("deterministic", "CREATE TABLE parent(a PRIMARY KEY, b)"),
    Case(
        "deterministic",
        "CREATE TABLE child(a REFERENCES parent(a) ON DELETE CASCADE ON UPDATE CASCADE, b,"
        " c REFERENCES parent(a) ON DELETE SET NULL)",
    ),
    Case("pinned", "INSERT INTO parent SELECT id, random() FROM many LIMIT 6"),
    Case("deterministic", "INSERT INTO child SELECT a, b, a FROM parent"),
    Case("deterministic", "UPDATE parent SET a = a + 1000 WHERE a % 2"),
    Case("deterministic", "DELETE FROM parent WHERE a > 1002"),
    Case("deterministic", "INSERT INTO child VALUES ('nobody', 1, 1)"),
    Case("deterministic", "DELETE FROM parent"),
]

MAINTENANCE = [
    Case("deterministic", "ANALYZE"),
    Case("deterministic", "UPDATE sqlite_stat1 SET stat = '1000 1' WHERE idx = 'i1'"),
    Case(
        "deterministic", "INSERT INTO log(k, v) SELECT k, id FROM log WHERE lower(k) > 'a' LIMIT 9"
    ),
    Case("deterministic", "REINDEX"),
    Case("deterministic", "REINDEX i2"),
    Case("deterministic", "ALTER TABLE log ADD COLUMN extra DEFAULT 'new'"),
    Case("deterministic", "ALTER TABLE log RENAME COLUMN v TO value"),
    Case("deterministic", "ALTER TABLE d1 RENAME TO d1b"),
    Case("deterministic", "ALTER TABLE d4 DROP COLUMN a"),
    Case("deterministic", "VACUUM"),
    Case("pinned", "INSERT INTO log(k, value) VALUES ('after', random())"),
    Case("deterministic", "PRAGMA user_version = 42"),
    Case("deterministic", "PRAGMA application_id = 7"),
    Case("deterministic", "DROP VIEW vw"),
    Case("deterministic", "DROP TABLE terse"),
    Case("deterministic", "DROP INDEX i1"),
    Case("deterministic", "INSERT INTO nowhere VALUES (1)"),
    Case("deterministic", "INSERT INTO base VALUES (1, 2, 3)"),
    Case("deterministic", "CREATE TABLE copy AS SELECT * FROM log ORDER BY id"),
    Case("deterministic", "INSERT INTO log(k, value) SELECT name, sql FROM sqlite_schema"),
    Case(
        "deterministic", "INSERT INTO log(k, value) SELECT name, type FROM pragma_table_info('log')"
    ),
    Case(
        "deterministic",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500)"
        " INSERT INTO log(k, value) SELECT 'n', i FROM n",
    ),
    Case("pinned", "UPDATE log SET extra = random() FROM base WHERE base.id = log.id"),
    Case("deterministic", "UPDATE OR IGNORE base SET id = 5"),
    Case("deterministic", "UPDATE log SET k = total_changes()"),
    Case("deterministic", "DELETE FROM log WHERE id > 900 RETURNING id, k"),
    Case("deterministic", "INSERT INTO base(v) VALUES (CAST(x'ff' AS TEXT)) RETURNING v"),
]

REJECTED = [
    Case("rejected", "INSERT INTO log(k) VALUES (sqlite_version())"),
    Case("rejected", "INSERT INTO log(k) SELECT sqlite_source_id()"),
    Case("rejected", "INSERT INTO log(k) SELECT sqlite_compileoption_get(1)"),
    Case("rejected", "CREATE TEMP TABLE x(a)"),
    Case("rejected", "CREATE TABLE temp.x(a)"),
    Case("rejected", "ATTACH 'x' AS y"),
    Case("rejected", "DETACH y"),
    Case("rejected", "VACUUM INTO 'copy'"),
    Case("rejected", "SELECT load_extension('x')"),
    Case("rejected", "CREATE VIRTUAL TABLE x USING dbstat"),
    Case("rejected", "PRAGMA locking_mode = EXCLUSIVE"),
    Case("rejected", "PRAGMA writable_schema = ON"),
    Case("rejected", "PRAGMA reverse_unordered_selects = ON"),
    Case("rejected", "INSERT INTO log(k) SELECT rootpage FROM sqlite_schema"),
    Case("rejected", "DELETE FROM sqlite_raftsql_position"),
    Case("rejected", "CREATE TRIGGER x AFTER INSERT ON base BEGIN SELECT sqlite_version(); END"),
    Case("rejected", "CREATE TABLE x(a DEFAULT (sqlite_version()))"),
]

CASES = [*SCHEMA, *_crossed(), *SCHEMA_CONTEXTS, *TABLES, *MAINTENANCE, *REJECTED]
