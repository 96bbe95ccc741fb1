# ruff: noqa: E501, RUF001
"""Sample statements, grouped by their expected kind and validation result.

The differential test runs them on a real SQLite database with `SCHEMA`.
"""

SCHEMA = """
CREATE TABLE t(a PRIMARY KEY, b, c TEXT, d REAL);
CREATE TABLE u(a INTEGER PRIMARY KEY, b UNIQUE, c);
CREATE TABLE parent(id INTEGER PRIMARY KEY);
CREATE TABLE child(id INTEGER PRIMARY KEY, p REFERENCES parent(id) ON DELETE CASCADE);
CREATE TABLE "random"("date" TEXT, "now" TEXT);
CREATE TABLE total_changes(a);
CREATE VIEW v AS SELECT a, b FROM t;
CREATE VIRTUAL TABLE docs USING fts5(title, body);
CREATE VIRTUAL TABLE boxes USING rtree(id, x0, x1, y0, y1);
INSERT INTO t VALUES (1, 10, 'x', 1.5), (2, 20, 'y', 2.5), (3, 30, 'z', 3.5);
"""

PURE_READS = """
SELECT 1
select a, b from t where a = ?
SELECT * FROM t WHERE c = 'random()'
SELECT * FROM t WHERE c = 'it''s random()' AND b > 1
SELECT 1 -- random()
SELECT 1 /* random() */
SELECT 1 /* random()
SELECT 1 -- CURRENT_TIMESTAMP
/* a comment first */ SELECT 1
VALUES (1), (2)
WITH a AS (SELECT 1) SELECT * FROM a
WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n WHERE x < 5) SELECT x FROM n
WITH a(x) AS (SELECT 1), b(y) AS (SELECT 2) SELECT * FROM a, b
WITH a(x) AS MATERIALIZED (SELECT 1), b(y) AS NOT MATERIALIZED (SELECT 2) SELECT * FROM a, b
WITH replace AS (SELECT 1 AS x) SELECT x FROM replace
SELECT date('2024-01-01'), datetime('2024-01-01', '+1 day'), strftime('%Y', '2024-01-01')
SELECT date(2460000.5), julianday(2460000.5), unixepoch('2024-01-01 10:00')
SELECT timediff('2024-01-01', '2023-01-01')
SELECT date('2024-01-01', 'localtime'), datetime('2024-01-01', 'utc')
SELECT x'00ff', X'AA', 1_000, 0x1F, 1.5e3, .5, 1.
SELECT ?1, :a, @b, $c, $d::e, ?
SELECT [a], `b`, "c" FROM t
SELECT "random" FROM (SELECT 1 AS "random")
SELECT random FROM (SELECT 1 AS random)
SELECT r.random FROM (SELECT 1 AS random) AS r
SELECT abs(b), upper(c), round(d, 1), max(1, 2), coalesce(b, 1) FROM t
SELECT count(*), sum(b), avg(d), group_concat(c), total(b) FROM t
SELECT row_number() OVER (ORDER BY a), lag(b) OVER w FROM t WINDOW w AS (ORDER BY a)
SELECT sum(b) FILTER (WHERE b > 1) FROM t
SELECT json_extract('{"a":1}', '$.a'), '{"a":1}' -> 'a', '{"a":1}' ->> 'a'
SELECT value FROM json_each('[1,2]')
SELECT t.a, j.value FROM t, json_each('[1]') AS j
SELECT value FROM t JOIN json_tree('{"a":1}')
SELECT * FROM docs('word')
SELECT * FROM t, docs('word')
SELECT * FROM (t JOIN u ON abs(t.a) = u.a), docs('word')
SELECT * FROM docs WHERE docs MATCH 'word' ORDER BY rank
SELECT highlight(docs, 0, '<', '>'), snippet(docs, 0, '', '', '', 5), bm25(docs) FROM docs
SELECT id FROM boxes WHERE x0 > 1
SELECT CASE WHEN a = 1 THEN abs(b) ELSE -b END FROM t
SELECT CAST(a AS varchar(10)) FROM t
SELECT a FROM t WHERE a IN (1, 2) AND b NOT IN (SELECT b FROM u)
SELECT a FROM t WHERE EXISTS (SELECT 1 FROM u)
SELECT a FROM t WHERE c LIKE 'x%' AND c GLOB 'x*' AND like('x', c)
SELECT a FROM t WHERE a IS NOT DISTINCT FROM abs(b)
SELECT a FROM t LIMIT abs(-3) OFFSET 0
SELECT a FROM t ORDER BY lower(c) LIMIT 1
SELECT a COLLATE NOCASE FROM t UNION SELECT b FROM u EXCEPT SELECT 1
SELECT DISTINCT abs(b) FROM t GROUP BY abs(b) HAVING count(*) > 0
SELECT iif(1, 2, 3), if(1, 2, 3), nullif(1, 2), replace('a', 'b', 'c'), left FROM (SELECT 1 AS left)
SELECT sqlite_version()
SELECT sqlite_source_id(), sqlite_compileoption_used('X'), total_changes()
SELECT changes(), last_insert_rowid()
SELECT * FROM sqlite_schema
SELECT name, rootpage FROM sqlite_master
SELECT name FROM sqlite_temp_master
SELECT * FROM pragma_table_info('t')
SELECT m.name, i.name FROM sqlite_schema AS m, pragma_index_list(m.name) AS i
SELECT * FROM pragma_function_list
SELECT * FROM pragma_user_version
SELECT * FROM pragma_database_list
SELECT count(*) FROM dbstat
SELECT * FROM "total_changes"
SELECT pi(), sin(1.0), pow(2, 3), ln(2)
SELECT printf('%d', 1), format('%s', 'now'), concat('a', 'b'), unistr('a')
SELECT percentile(b, 50), median(b) FROM t
SELECT 'sqlite_raftsql_', 'the table sqlite_raftsql_sessions'
SELECT name FROM sqlite_schema WHERE name NOT LIKE 'sqlite_raftsql_%'
EXPLAIN SELECT 1
EXPLAIN QUERY PLAN SELECT * FROM t
EXPLAIN QUERY PLAN UPDATE t SET a = 1
EXPLAIN INSERT INTO t VALUES (1, 2, 3, 4)
EXPLAIN CREATE TABLE x(a)
EXPLAIN CREATE TABLE x(match VARCHAR(10))
EXPLAIN CREATE INDEX i ON t(a)
EXPLAIN QUERY PLAN CREATE UNIQUE INDEX i ON t(a)
EXPLAIN BEGIN
PRAGMA table_info(t)
PRAGMA table_info('t')
PRAGMA table_xinfo(t)
PRAGMA table_list
PRAGMA index_list(t)
PRAGMA index_info = 'i'
PRAGMA index_xinfo(i)
PRAGMA foreign_key_list(child)
PRAGMA foreign_key_check
PRAGMA foreign_key_check(child)
PRAGMA main.table_info(t)
PRAGMA "main"."table_info"(t)
PRAGMA database_list
PRAGMA collation_list
PRAGMA function_list
PRAGMA module_list
PRAGMA pragma_list
PRAGMA compile_options
PRAGMA integrity_check
PRAGMA integrity_check(5)
PRAGMA quick_check
PRAGMA user_version
PRAGMA application_id
PRAGMA encoding
PRAGMA page_count
PRAGMA page_size
PRAGMA freelist_count
PRAGMA schema_version
PRAGMA data_version
PRAGMA journal_mode
PRAGMA synchronous
PRAGMA read_uncommitted
PRAGMA main.journal_mode
pragma /* x */ cache_size
SELECT ünïcode FROM (SELECT 1 AS ünïcode)
SELECT ſelect FROM (SELECT 1 AS ſelect)
SELECT '🙂', "é" FROM (SELECT 1 AS "é")
"""

PINNED_READS = """
SELECT random()
SELECT RANDOM ( )
SELECT random/**/()
SELECT random\t\f()
SELECT "random"()
SELECT [random]()
SELECT `random`()
SELECT "RaNdOm"()
SELECT randomblob(4*4)
SELECT hex(randomblob(16))
SELECT abs(random() % 10)
SELECT CURRENT_TIMESTAMP, current_date, Current_Time
SELECT date(), time(), datetime(), julianday(), unixepoch()
SELECT date('now'), date('NOW'), date("now")
SELECT datetime('now', 'localtime')
SELECT strftime('%s'), strftime('%f', 'now')
SELECT strftime('%s', ?)
SELECT date(c) FROM t
SELECT date('n' || 'ow')
SELECT date('2' || c) FROM t
SELECT date(?)
SELECT datetime('subsec')
SELECT unixepoch('subsec')
SELECT timediff('now', '2024-01-01'), timediff('2024-01-01', 'now')
SELECT a FROM t ORDER BY random()
SELECT a FROM t ORDER BY random() LIMIT 1
SELECT a FROM t WHERE a IN (SELECT random())
WITH a AS (SELECT random() AS r) SELECT r FROM a
SELECT (SELECT random())
SELECT * FROM t JOIN u ON t.a = random()
SELECT CASE WHEN random() > 0 THEN 1 ELSE 2 END
SELECT sum(random()) OVER () FROM t
SELECT random(*)
SELECT random(DISTINCT)
VALUES (random())
EXPLAIN SELECT random()
SELECT * FROM json_each('[1]') WHERE value < random()
SELECT date(date(date('now')))
SELECT \ufeffrandom()
"""

PURE_WRITES = """
INSERT INTO t VALUES (9, 2, 3, 4)
INSERT INTO t(a, b) VALUES (?, ?)
INSERT INTO main.t(a, b) VALUES (:a, :b)
INSERT INTO "t"("a", "b") VALUES (@a, $b)
INSERT INTO 't'(a) VALUES (9)
INSERT INTO t DEFAULT VALUES
INSERT INTO t(c) VALUES ('random()'), ('CURRENT_TIMESTAMP'), ('now')
INSERT INTO t(c) VALUES ('it''s datetime(''now'')')
INSERT OR IGNORE INTO t(a) VALUES (1)
INSERT OR ROLLBACK INTO t(a) VALUES (9)
INSERT OR FAIL INTO t(a) VALUES (9)
REPLACE INTO t(a) VALUES (1)
INSERT OR REPLACE INTO t(a) VALUES (1)
INSERT INTO t(a, b) VALUES (1, 2) ON CONFLICT (a) DO UPDATE SET b = excluded.b WHERE b > 1
INSERT INTO t(a, b) VALUES (1, 2) ON CONFLICT (a) DO NOTHING
INSERT INTO t AS random(a, b) VALUES (1, 2) ON CONFLICT DO NOTHING
INSERT INTO t(b) SELECT b FROM u
INSERT INTO t(b) SELECT b FROM u LIMIT 1
INSERT INTO t(b) SELECT value FROM json_each('[1,2]')
INSERT INTO t(b) WITH n(x) AS (VALUES (1)) SELECT x FROM n
WITH n(x) AS (VALUES (1)) INSERT INTO t(b) SELECT x FROM n
WITH n(x) AS (VALUES (1)) REPLACE INTO t(b) SELECT x FROM n
WITH n(x) AS (VALUES (1)) UPDATE t SET b = (SELECT x FROM n)
WITH n(x) AS (VALUES (1)) DELETE FROM t WHERE a IN n
WITH a(x) AS (SELECT 9), b(y) AS (SELECT 2) INSERT INTO t(a, b) SELECT x, y FROM a, b
INSERT INTO t(a) VALUES (9) RETURNING a, upper(c)
UPDATE t SET b = b + 1
UPDATE t SET (b, c) = (1, 'x') WHERE a = 1
UPDATE t SET b = u.b FROM u WHERE u.a = t.a
UPDATE OR IGNORE t SET a = 1
UPDATE t SET b = (SELECT max(b) FROM u) RETURNING *
UPDATE t SET c = date('2024-01-01', '+1 month')
UPDATE t SET b = last_insert_rowid(), c = changes() + total_changes()
UPDATE t SET c = datetime('2024-01-01', 'localtime')
DELETE FROM t
DELETE FROM t WHERE a = 1
DELETE FROM t WHERE a IN (SELECT a FROM u ORDER BY b LIMIT 5)
DELETE FROM t WHERE a IN parent
DELETE FROM parent WHERE id = 1
INSERT INTO random("date", "now") VALUES ('2024-01-01', 'x')
INSERT INTO total_changes(a) VALUES (1)
UPDATE "random" SET "date" = "now"
INSERT INTO docs(title, body) VALUES ('a', 'b')
INSERT INTO docs(docs) VALUES ('optimize')
INSERT INTO docs(docs, rank) VALUES ('merge', 4)
INSERT INTO boxes VALUES (1, 0, 1, 0, 1)
INSERT INTO t(b) SELECT group_concat(c) FROM t
INSERT INTO t(b) SELECT row_number() OVER (ORDER BY a) FROM u
INSERT INTO t(b) SELECT name FROM sqlite_schema
INSERT INTO t(b) SELECT count(*) * 2 FROM sqlite_schema
INSERT INTO t(b) SELECT name FROM pragma_table_info('t')
INSERT INTO t(d) VALUES (sqrt(2)), (9e999), (-9e999)
INSERT INTO t(b) VALUES (x'00')
INSERT INTO t(b) VALUES (zeroblob(10))
INSERT INTO t(c) VALUES ('line
break')
PRAGMA user_version = 5
PRAGMA application_id = 7
PRAGMA main.user_version = 5
"""

PINNED_WRITES = """
INSERT INTO t(b) VALUES (random())
INSERT INTO t(b) VALUES (random ())
INSERT INTO t(b) VALUES (random/* */())
INSERT INTO t(b) VALUES ("random"())
INSERT INTO t(b) VALUES (randomblob(4*4))
INSERT INTO t(b) VALUES (CURRENT_TIMESTAMP)
INSERT INTO t(b) VALUES (datetime('now'))
INSERT INTO t(b) VALUES (strftime('%f'))
INSERT INTO t(b) VALUES (strftime('%f', 'now'))
INSERT INTO t(b) SELECT random()
INSERT INTO t(b) SELECT a FROM u ORDER BY random() LIMIT 1
WITH r AS (SELECT random() AS x) INSERT INTO t(b) SELECT x FROM r
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5) INSERT INTO t(b) SELECT random() FROM n
UPDATE t SET b = random()
UPDATE t SET b = random() WHERE a > 1 RETURNING b
INSERT INTO t(a, b) VALUES (1, 2) ON CONFLICT (a) DO UPDATE SET b = random()
INSERT INTO t(b) VALUES (1) RETURNING random()
DELETE FROM t WHERE a IN (SELECT a FROM t ORDER BY random() LIMIT 1)
DELETE FROM t WHERE random() % 2
UPDATE t SET b = unixepoch()
UPDATE t SET b = julianday('now') - julianday('2024-01-01')
UPDATE t SET b = date(c)
INSERT INTO t(b) SELECT value FROM json_each(json_array(random()))
REPLACE INTO t(b) VALUES (current_date)
INSERT INTO t(b) VALUES (CASE WHEN random() > 0 THEN 1 END)
"""

PURE_DEFINITIONS = """
CREATE TABLE x(a)
CREATE TABLE x(a INTEGER PRIMARY KEY AUTOINCREMENT, b varchar(20) NOT NULL, c decimal(10, 2))
CREATE TABLE x(first varchar(20), last varchar(20), desc varchar(5), key nvarchar(5))
CREATE TABLE x(a "odd type"(3), b unsigned big int(4), c double precision)
CREATE TABLE IF NOT EXISTS main.x(a)
CREATE TABLE x(a INT) STRICT
CREATE TABLE x(a INT PRIMARY KEY) WITHOUT ROWID
CREATE TABLE x(a, b AS (a + 1) STORED, c GENERATED ALWAYS AS (abs(a)) VIRTUAL)
CREATE TABLE x(a CHECK (length(a) > 1), UNIQUE (a), FOREIGN KEY (a) REFERENCES t(a))
CREATE TABLE x(a DEFAULT 5, b DEFAULT 'random()', c DEFAULT (1 + 1), d DEFAULT (date('2024-01-01')))
CREATE TABLE x AS SELECT * FROM t
CREATE TABLE temp(a)
CREATE TABLE x(random, date, now)
CREATE INDEX i ON t(b)
CREATE UNIQUE INDEX IF NOT EXISTS i ON t(lower(c), b DESC) WHERE b > 1
CREATE INDEX main.i ON t (b COLLATE NOCASE)
CREATE VIEW w(a, b) AS SELECT a, abs(b) FROM t
CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO u(b) VALUES (new.b); END
CREATE TRIGGER g AFTER UPDATE OF a, b ON t WHEN new.a > 1 BEGIN UPDATE u SET b = CASE WHEN a THEN 1 ELSE 2 END; DELETE FROM u; END
CREATE TRIGGER g INSTEAD OF DELETE ON v BEGIN SELECT RAISE(ABORT, 'no'); END;
CREATE VIRTUAL TABLE x USING fts5(a, b, tokenize = 'porter ascii')
CREATE VIRTUAL TABLE x USING fts5(a, content='', random UNINDEXED)
CREATE TABLE offsets(matchinfo)
CREATE VIRTUAL TABLE x USING rtree(id, a, b, +note TEXT)
CREATE VIRTUAL TABLE x USING rtree_i32(id, a, b)
CREATE VIRTUAL TABLE x USING geopoly(a)
CREATE VIRTUAL TABLE x USING fts5vocab(docs, 'row')
CREATE VIRTUAL TABLE IF NOT EXISTS x USING "FTS5"(a)
ALTER TABLE t RENAME TO t2
ALTER TABLE t RENAME COLUMN b TO bb
ALTER TABLE t ADD COLUMN e varchar(10) DEFAULT 'x'
ALTER TABLE t ADD first varchar(10)
ALTER TABLE t DROP COLUMN d
DROP TABLE t
DROP TABLE IF EXISTS missing
DROP VIEW v
DROP INDEX IF EXISTS i
DROP TRIGGER IF EXISTS g
"""

PINNED_DEFINITIONS = """
CREATE TABLE x(a DEFAULT CURRENT_TIMESTAMP)
CREATE TABLE x(a DEFAULT (datetime('now')))
CREATE TABLE x(a DEFAULT (random()))
CREATE TABLE x(id DEFAULT (lower(hex(randomblob(16)))))
CREATE TABLE x AS SELECT random() AS r
CREATE VIEW w AS SELECT random() AS r
CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET b = random() WHERE a = new.a; END
CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO u(c) VALUES (CURRENT_TIMESTAMP); END
CREATE TABLE x(a, b AS (date(a)))
CREATE TABLE x(a integer unsigned DEFAULT -CURRENT_TIME)
"""

TRANSACTIONS = {
    "BEGIN": ("BEGIN", None),
    "begin transaction": ("BEGIN", None),
    "BEGIN DEFERRED": ("BEGIN", "DEFERRED"),
    "BEGIN DEFERRED TRANSACTION;": ("BEGIN", "DEFERRED"),
    "BEGIN TRANSACTION name": ("BEGIN", None),
    "BEGIN IMMEDIATE": ("BEGIN", "IMMEDIATE"),
    "begin/**/immediate transaction": ("BEGIN", "IMMEDIATE"),
    "BEGIN EXCLUSIVE": ("BEGIN", "EXCLUSIVE"),
    "COMMIT": ("COMMIT", None),
    "COMMIT TRANSACTION": ("COMMIT", None),
    "END": ("COMMIT", None),
    "END TRANSACTION;": ("COMMIT", None),
    "ROLLBACK": ("ROLLBACK", None),
    "ROLLBACK TRANSACTION": ("ROLLBACK", None),
    "ROLLBACK TO a": ("ROLLBACK_TO", "A"),
    "ROLLBACK TO SAVEPOINT a": ("ROLLBACK_TO", "A"),
    "ROLLBACK TRANSACTION TO SAVEPOINT a": ("ROLLBACK_TO", "A"),
    "ROLLBACK TO savepoint": ("ROLLBACK_TO", "SAVEPOINT"),
    "SAVEPOINT a": ("SAVEPOINT", "A"),
    'SAVEPOINT "two words"': ("SAVEPOINT", "TWO WORDS"),
    "SAVEPOINT 'a'": ("SAVEPOINT", "A"),
    "SAVEPOINT sa_savepoint_1": ("SAVEPOINT", "SA_SAVEPOINT_1"),
    "RELEASE a": ("RELEASE", "A"),
    "RELEASE SAVEPOINT a": ("RELEASE", "A"),
    "RELEASE [a]": ("RELEASE", "A"),
}

MAINTENANCE = """
VACUUM
VACUUM main
vacuum;
ANALYZE
ANALYZE t
ANALYZE main.t
REINDEX
REINDEX NOCASE
REINDEX t
"""

REJECTED = {
    "ATTACH 'x.db' AS x": "not replicated",
    "attach database 'x.db' as x": "not replicated",
    "/* */ATTACH/* */'x.db' AS x": "not replicated",
    "DETACH x": "not replicated",
    "EXPLAIN ATTACH 'x' AS y": "not replicated",
    "VACUUM unknown": "only the main database",
    "VACUUM main main": "only the main database",
    "VACUUM INTO 'x'": "writes a file",
    "VACUUM main INTO 'x'": "writes a file",
    "VACUUM 'main' INTO ?": "writes a file",
    "CREATE TEMP TABLE x(a)": "temporary objects",
    "CREATE TEMPORARY TABLE x(a)": "temporary objects",
    "CREATE/**/TEMP VIEW x AS SELECT 1": "temporary objects",
    "CREATE TEMP TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END": "temporary objects",
    "PRAGMA temp.user_version = 5": "temporary objects",
    "CREATE TABLE temp.x(a)": "temporary objects",
    'CREATE TABLE IF NOT EXISTS "temp".x(a)': "temporary objects",
    "CREATE VIEW temp.x AS SELECT 1": "temporary objects",
    "SELECT load_extension('x')": "runs code",
    "SELECT \"load_extension\"('x')": "runs code",
    "INSERT INTO t(b) VALUES (LOAD_EXTENSION /* */ ('x'))": "runs code",
    "SELECT fts5(?)": "node's process",
    "SELECT sqlite_log(1, 'x')": "node's process",
    "SELECT geopoly_debug(1)": "node's process",
    "SELECT fts3_tokenizer('simple')": "FTS4 are not supported",
    "SELECT optimize(docs) FROM docs": "FTS4 are not supported",
    "SELECT matchinfo(docs) FROM docs": "FTS4 are not supported",
    "SELECT offsets(docs) FROM docs": "FTS4 are not supported",
    "SELECT * FROM fts3tokenize('x')": "FTS4 are not supported",
    "CREATE VIRTUAL TABLE x USING fts3": "FTS4 are not supported",
    "CREATE VIRTUAL TABLE x USING 'Fts4'(a)": "FTS4 are not supported",
    "CREATE VIRTUAL TABLE x USING fts4aux(docs)": "FTS4 are not supported",
    "INSERT INTO t(b) VALUES (sqlite_version())": "build of SQLite",
    "INSERT INTO t(b) SELECT sqlite_source_id()": "build of SQLite",
    "UPDATE t SET b = sqlite_compileoption_used('X')": "build of SQLite",
    "UPDATE t SET b = sqlite_compileoption_get(1)": "build of SQLite",
    "UPDATE t SET b = fts5_source_id()": "build of SQLite",
    "INSERT INTO t(b) VALUES (fts5_locale('en', 'x'))": "random bytes",
    "CREATE TABLE x(a DEFAULT (sqlite_version()))": "build of SQLite",
    "CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET b = sqlite_version(); END": "build of SQLite",
    "INSERT INTO t(b) SELECT pageno FROM dbstat": "page layout",
    "INSERT INTO t(b) SELECT page_count FROM pragma_page_count": "differs between nodes",
    "INSERT INTO t(b) SELECT file FROM pragma_database_list()": "differs between nodes",
    "INSERT INTO t(b) SELECT name FROM main.pragma_function_list": "differs between nodes",
    "INSERT INTO t(b) SELECT rootpage FROM sqlite_schema": "page numbers",
    "INSERT INTO t(b) SELECT rootpage FROM 'sqlite_schema'": "page numbers",
    "DELETE FROM t WHERE a IN pragma_page_count": "differs between nodes",
    "SELECT * FROM pragma_optimize": "maintenance",
    "SELECT * FROM t, carray(?, 3)": "memory of the node",
    "INSERT INTO t(b) VALUES (1 + uuid4())": "no such function",
    "UPDATE t SET b = pg_sleep(1)": "no such function",
    "CREATE INDEX i ON t(soundex(c))": "no such function",
    "CREATE VIRTUAL TABLE x USING dbstat": "page layout",
    "CREATE VIRTUAL TABLE x USING csv('x')": "not a replicated",
    "CREATE VIRTUAL TABLE x USING /* */ 'zipfile'('x')": "not a replicated",
    "CREATE VIRTUAL TABLE x USING fts5(a, content='sqlite_raftsql_sessions')": "system table",
    "SELECT * FROM main.SQLITE_raftsql_applied": "system table",
    "SELECT * FROM t AS window, \"as\", main.'sqlite_raftsql_applied'": "system table",
    "INSERT INTO t(b) SELECT 'SQLite_raftsql_applied'": "system table",
    "INSERT INTO 'sqlite_raftsql_applied' VALUES (1)": "system table",
    "DELETE FROM sqlite_raftsql_sessions": "system table",
    "UPDATE 'sqlite_raftsql_sessions' SET a = 1": "system table",
    "DROP TABLE sqlite_raftsql_sessions": "system table",
    "CREATE TABLE sqlite_raftsql_x(a)": "system table",
    "CREATE VIEW w AS SELECT * FROM sqlite_raftsql_sessions": "system table",
    "PRAGMA locking_mode(exclusive)": "the node manages this",
    "PRAGMA main.journal_mode = banana": "the node manages this",
    "PRAGMA synchronous = 4": "the node manages this",
    "PRAGMA cache_size = many": "the node manages this",
    "PRAGMA busy_timeout = 5000": "the node manages this",
    "PRAGMA query_only = 1": "the node manages this",
    "PRAGMA secure_delete = on": "the node manages this",
    "PRAGMA encoding = 'UTF-16'": "file format",
    "PRAGMA page_size = large": "file format",
    "PRAGMA ignore_check_constraints = 1": "on only one node",
    "PRAGMA reverse_unordered_selects = 1": "on only one node",
    "PRAGMA writable_schema = 1": "unchecked writes",
    "PRAGMA schema_version = 5": "corrupt",
    "PRAGMA temp_store_directory": "the node manages this",
    "PRAGMA page_count = 5": "maintains this value",
    "PRAGMA banana": "unknown PRAGMA",
    "PRAGMA banana = 1": "unknown PRAGMA",
    "PRAGMA": "no name follows",
    "PRAGMA foreign_keys = banana": "not a boolean",
    "PRAGMA foreign_keys = -1": "not a boolean",
    "EXPLAIN PRAGMA foreign_keys = ON": "even when it is only explained",
    "EXPLAIN PRAGMA table_info(t)": "even when it is only explained",
    "EXPLAIN": "no statement follows",
    "EXPLAIN EXPLAIN SELECT 1": "no statement follows",
    "EXPLAIN VACUUM INTO 'x'": "writes a file",
    "SELECT 1; SELECT 2": "only one statement",
    "INSERT INTO t VALUES (1); DROP TABLE t": "only one statement",
    "SELECT 'open": "never closed",
    'SELECT "open': "never closed",
    "SELECT [open": "never closed",
    "SELECT `open": "never closed",
    "SELECT 'a''b": "never closed",
    "SELECT ^1": "does not recognize",
    "SELECT {a}": "does not recognize",
    "SELECT x'0g'": "does not recognize",
    "SELECT x'0'": "does not recognize",
    "SELECT 1abc": "does not recognize",
    "SELECT 0xrandom()": "does not recognize",
    "SELECT $": "does not recognize",
    "SELECT $a(b c)": "does not recognize",
    "SELECT !1": "does not recognize",
    "SELECT \\1": "does not recognize",
    "SELECT 1\0, random()": "NUL character",
    "SELECT '\ud800'": "surrogate",
    "FOO": "unknown statement type",
    "(SELECT 1)": "unknown statement type",
    "1": "unknown statement type",
    "SHOW TABLES": "unknown statement type",
    "MERGE INTO t USING u": "unknown statement type",
    "EXEC x": "unknown statement type",
    "ſELECT 1": "unknown statement type",
    "\u00a0SELECT 1": "unknown statement type",
    "WITH a AS (SELECT 1)": "no statement follows",
    "BEGIN IMMEDIATE DEFERRED": "transaction control",
    "SAVEPOINT": "transaction control",
    "SAVEPOINT a b": "transaction control",
    "ROLLBACK TO": "transaction control",
    "COMMIT 5": "transaction control",
    "RELEASE": "transaction control",
}


def lines(block: str) -> list[str]:
    """Split a block of text into statements, one per line.

    Line breaks inside an SQL string literal don't split the statement.
    """
    statements: list[str] = []
    for line in block.strip("\n").split("\n"):
        if line in ("break')",):
            statements[-1] += "\n" + line
        else:
            statements.append(line)
    return statements
