"""The rules that a whole schema must satisfy, after a client's statement and in a restored file."""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import apsw

from raftsql.engine.sqlite.definitions import Definition
from raftsql.engine.sqlite.schema import Schema
from raftsql.engine.sqlite.shadow_tables import RTREE_MODULES, layout_of, reserved_names
from raftsql.engine.statements.subtypes import INDEXES_SUBTYPE, find_subtype_index
from raftsql.sql.access import CATALOG_TABLES, fold_name
from raftsql.sql.allowlist import TABLE_FUNCTIONS, table_rejection
from raftsql.sql.classify import leading_word
from raftsql.sql.nesting import MAX_DEPTH, TOO_DEEP, find_deep_view
from raftsql.sql.random_names import find_dependency, find_dependency_of_view, random_columns
from raftsql.sql.request_checks import statement_info
from raftsql_common.tokens import MAX_TOKENS, ascii_upper, quoted, tokenize

MAX_SCHEMA_BYTES: Final = 64 << 20
"""Maximum memory for the parsed schema. Every connection on every node holds a copy, and a short
definition can take hundreds of megabytes."""

MAX_SCHEMA_CHARACTERS: Final = 8 << 20
"""Maximum total length of all definitions, which every process of a node analyzes."""

MAX_SCHEMA_TOKENS: Final = 1_000_000
"""Maximum total number of tokens in all definitions. Analyzing this many takes about 4 s. A node's
start, a rollback and a new read worker may all need that analysis, and can't interrupt it."""

MAX_STATISTICS_ROWS: Final = 100_000
"""Maximum number of rows in `sqlite_stat1`, which SQLite reads whenever it loads the schema."""

MAX_STATISTICS_SCANS: Final = 50
"""Each R-tree scans `sqlite_stat1` when the schema is loaded. With more R-trees than this, the
limits on that table shrink in proportion."""

MAX_SHOWN_CHARACTERS: Final = 80
"""Maximum length of a name in an error message."""

_TABLE_FUNCTIONS: Final = frozenset(map(fold_name, TABLE_FUNCTIONS))

_TOO_LARGE: Final = "the schema is too large: {}; drop or simplify tables, views or triggers"

_TOO_LONG: Final = f"the definition of {{}} has more than {MAX_TOKENS} tokens; simplify it"

_TOO_DEEP: Final = f"{{}} is not allowed: {TOO_DEEP.reason}; {TOO_DEEP.alternative}"

_HIDES_FUNCTION: Final = (
    "the name {} is reserved, because it would hide SQLite's table-valued function of that name;"
    " choose another name"
)

_RESERVED: Final = (
    "the name {} is reserved for a shadow table of the virtual table {}; rename one of them"
)

_INVALID_SHADOW: Final = (
    "the shadow table {} is missing or has an unexpected definition; create the virtual table {}"
    " again, and copy its rows"
)

_UNUSABLE: Final = "the virtual table {} is not allowed: {}"

_MISPLACED: Final = (
    "{} cannot refer to {}, which is internal to SQLite or to a virtual table: indexes, foreign"
    " keys, triggers and views on such tables can crash SQLite"
)

_INVALID_CONTENT: Final = (
    "full-text table {} cannot read its external content from {}, not even through a view;"
    " use an ordinary table as the content"
)

_VOCABULARY_OF_VIEW: Final = (
    "fts5vocab table {} cannot refer to the view {}; name an FTS5 table instead"
)

_STORES_RAISE: Final = (
    "{} cannot use RAISE() in an index or a generated column, because VACUUM could not copy the"
    " table; use RAISE() only in triggers"
)

_COLLATIONS: Final = frozenset({"BINARY", "NOCASE", "RTRIM"})

_UNKNOWN_COLLATION: Final = (
    "{} cannot be stored: no such collation sequence: {}; use BINARY, NOCASE or RTRIM"
)

_HAS_RANDOM_NAME: Final = (
    "{} cannot have a column named {}: SQLite appends a random number to a name that occurs more"
    " than five times, which differs between nodes; give the columns distinct names with AS"
)

_REPEATS_KEY_COLUMN: Final = (
    "the primary key of the WITHOUT ROWID table {} cannot list a column with several collations,"
    " because SQLite would report its changes incorrectly; list each column once"
)

_NULL_DEFAULT: Final = "cannot add a NOT NULL column to {} with a default that evaluates to NULL"


class Violation(NamedTuple):
    """A rule that a schema violates."""

    name: str
    """The object that violates the rule, or "" for the schema as a whole."""
    message: str


def _violation(message: str, *names: str) -> Violation:
    shown = [name[:MAX_SHOWN_CHARACTERS] for name in names]
    return Violation(shown[0], message.format(*shown))


def violations(
    connection: apsw.Connection, schema: Schema, on_step: Callable[[], None] = lambda: None
) -> Iterator[Violation]:
    """Yield the violations of the schema that `connection` has loaded.

    The caller must disable the writer's authorizer. `on_step` is called between slow steps, and may
    raise an exception to stop the work.
    """
    yield from _excessive_size(connection, schema)
    yield from _excessive_depth(schema)
    yield from hidden_functions(schema)
    yield from _false_shadow_tables(schema, on_step)
    yield from _uses_of_internal_tables(schema)
    yield from _invalid_sources(schema)
    yield from _stored_raises(schema)
    yield from _unknown_collations(schema)
    yield from _repeated_key_columns(connection, schema)
    if index := find_subtype_index(connection, schema):
        yield _violation(INDEXES_SUBTYPE, *index)


def change_violations(
    connection: apsw.Connection,
    sql: str,
    before: Schema,
    schema: Schema,
    on_step: Callable[[], None],
) -> Iterator[Violation]:
    """Yield the violations of a statement that has changed the schema. See `violations`."""
    yield from violations(connection, schema, on_step)  # These rules make it safe to compile views.
    yield from _uses_of_random_names(before, schema, on_step)
    yield from _random_columns(connection, sql, before, schema, on_step)
    if leading_word(sql) == "ALTER":
        yield from _null_defaults(connection, before, schema)
    yield from _invalid_rewrites(sql, before, schema, on_step)


def _invalid_rewrites(
    sql: str, before: Schema, schema: Schema, on_step: Callable[[], None]
) -> Iterator[Violation]:
    """Validate the definitions that SQLite has generated or rewritten, as a restore would."""
    unchanged = set(before.objects)
    for each in schema.objects:
        if each in unchanged or each.sql == sql or each.name.startswith("sqlite_"):
            continue
        on_step()
        if message := statement_info(each.sql).message:
            name = each.name[:MAX_SHOWN_CHARACTERS]
            yield Violation(name, f"the stored definition of {name} would be invalid: {message}")


def _null_defaults(
    connection: apsw.Connection, before: Schema, schema: Schema
) -> Iterator[Violation]:
    """Find an added column whose default violates NOT NULL, so that a restore would fail.

    SQLite rejects only a literal NULL. All rows have the same default, so one row is enough.
    """
    for each in set(schema.objects).difference(before.objects):
        if each.kind != "table":
            continue
        table = quoted(each.name)
        columns = connection.execute(f"PRAGMA table_info({table})", can_cache=False).fetchall()
        _, name, _, is_not_null, default, _ = columns[-1]
        if is_not_null and default is not None:
            first = f"SELECT typeof({quoted(str(name))}) FROM main.{table} LIMIT 1"
            if connection.execute(first, can_cache=False).get == "null":
                yield _violation(_NULL_DEFAULT, each.name)


def _repeated_key_columns(connection: apsw.Connection, schema: Schema) -> Iterator[Violation]:
    """Find the tables that store a column twice, whose rows the preupdate hook misreads."""
    for each in schema.objects:
        if each.kind == "table" and each.collations:
            # For a WITHOUT ROWID table, this lists the primary key. Other tables have no rows.
            pragma = f"PRAGMA main.index_info({quoted(each.name)})"
            columns = [row[1] for row in connection.execute(pragma, can_cache=False)]
            if len(set(columns)) < len(columns):
                yield _violation(_REPEATS_KEY_COLUMN, each.name)


def _unknown_collations(schema: Schema) -> Iterator[Violation]:
    """Find tables that name a collation which no node has, for example in a restored file."""
    for each in schema.objects:
        if each.kind == "table" and (unknown := each.collations - _COLLATIONS):
            yield _violation(_UNKNOWN_COLLATION, each.name, fold_name(min(unknown)))


def _uses_of_random_names(
    before: Schema, schema: Schema, on_step: Callable[[], None]
) -> Iterator[Violation]:
    """Find new or rewritten views and triggers that could depend on a random column name."""
    unchanged = set(before.objects)
    for each in (*schema.views.values(), *schema.triggers.values()):
        if each in unchanged:
            continue
        on_step()
        if each.kind == "view":
            found = find_dependency_of_view(each.sql)
        else:
            found = find_dependency(tokenize(each.sql))
        if found:
            reason, alternative = found.explanation
            yield _violation(f"{{}} cannot use {found.subject}: {reason}; {alternative}", each.name)


def _random_columns(
    connection: apsw.Connection,
    sql: str,
    before: Schema,
    schema: Schema,
    on_step: Callable[[], None],
) -> Iterator[Violation]:
    """Find the tables and views to which a change of the schema has given a random column name.

    SQLite renames the duplicates of a column `a` to `a:1` up to `a:4`, and then uses random
    numbers. Listing a view's columns compiles the view, so unaffected views are not checked.
    """
    changed = set(schema.objects).difference(before.objects)
    tables = {each.name for each in changed if each.kind == "table"}.difference(before.kinds)
    # A new index affects the views on its table, because INDEXED BY may have made them invalid.
    views = _affected_views(schema, {each.table for each in changed})
    for name in sorted(tables | views):
        on_step()
        try:
            pragma = f"PRAGMA table_info({quoted(name)})"
            columns = connection.execute(pragma, can_cache=False).fetchall()
        except apsw.SQLError:  # The view is invalid, so it has no columns.
            continue
        source = schema.views[name].sql if name in views else sql
        for column in random_columns(source, [str(row[1]) for row in columns]):
            yield _violation(_HAS_RANDOM_NAME, name, column)


def _affected_views(schema: Schema, names: set[str]) -> set[str]:
    """Return the views that are in `names`, or that read one of them directly or indirectly."""
    affected: set[str] = set()
    while names:
        affected |= names
        names = {name for name, view in schema.views.items() if view.reads & names} - affected
    return affected & schema.views.keys()


def _excessive_size(connection: apsw.Connection, schema: Schema) -> Iterator[Violation]:
    used, _ = connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)
    if sum(len(each.sql) for each in schema.objects) > MAX_SCHEMA_CHARACTERS:
        problem = f"its definitions have more than {MAX_SCHEMA_CHARACTERS} characters"
        yield Violation("", _TOO_LARGE.format(problem))
    elif sum(each.token_count for each in schema.objects) > MAX_SCHEMA_TOKENS:
        problem = f"its definitions have more than {MAX_SCHEMA_TOKENS} tokens"
        yield Violation("", _TOO_LARGE.format(problem))
    elif not 0 <= used <= MAX_SCHEMA_BYTES:  # SQLite's 32-bit count can overflow.
        problem = f"it needs more than {MAX_SCHEMA_BYTES >> 20} MiB of memory"
        yield Violation("", _TOO_LARGE.format(problem))
    elif has_large_statistics(connection, schema):
        max_rows, max_size = _statistics_limits(schema)
        limits = f"{max_rows} rows or {max_size} bytes with this schema"
        yield Violation("", f"sqlite_stat1 cannot have more than {limits}; delete some rows")
    for each in schema.objects:
        if each.token_count > MAX_TOKENS:  # ALTER TABLE can extend a definition.
            yield _violation(_TOO_LONG, each.name)


def has_large_statistics(connection: apsw.Connection, schema: Schema) -> bool:
    """Return whether `sqlite_stat1` exceeds its limits."""
    rows, size = statistics_size(connection.execute, schema)
    max_rows, max_size = _statistics_limits(schema)
    return rows > max_rows or size > max_size


def _statistics_limits(schema: Schema) -> tuple[int, int]:
    scans = sum(table.module in RTREE_MODULES for table in schema.virtual.values())
    excess = max(1, scans / MAX_STATISTICS_SCANS)
    return int(MAX_STATISTICS_ROWS / excess), int(MAX_SCHEMA_CHARACTERS / excess)


def statistics_size(query: Callable[..., Any], schema: Schema) -> tuple[int, int]:
    """Return the number of rows and bytes in `sqlite_stat1`."""
    if "sqlite_stat1" not in schema.kinds:
        return 0, 0
    sizes = " + ".join(f"total(octet_length({column}))" for column in ("tbl", "idx", "stat"))
    sql = f"SELECT count(*), {sizes} FROM main.sqlite_stat1"
    ((rows, size),) = query(sql, can_cache=False)
    return rows, int(size)


def _excessive_depth(schema: Schema) -> Iterator[Violation]:
    """Find tables and views that could overflow SQLite's stack."""
    for each in schema.objects:
        if each.kind == "table" and each.depth > MAX_DEPTH:
            yield _violation(_TOO_DEEP, each.name)
    depths = {name: view.depth for name, view in schema.views.items()}
    reads = {name: view.reads for name, view in schema.views.items()}
    if (name := find_deep_view(depths, reads)) is not None:
        yield _violation(_TOO_DEEP, name)


def hidden_functions(schema: Schema) -> Iterator[Violation]:
    """Find tables and views that have the name of a table-valued function.

    The engine's internal queries depend on some of these functions. Also, a connection that has
    used a view of such a function would keep the function's columns for the view.
    """
    for name in sorted(_TABLE_FUNCTIONS.intersection(map(fold_name, schema.kinds))):
        yield _violation(_HIDES_FUNCTION, name)


def _false_shadow_tables(schema: Schema, on_step: Callable[[], None]) -> Iterator[Violation]:
    """Enforce the rule that `shadow_tables.py` describes."""
    named: dict[str, list[Definition]] = {}  # A trigger can share its name with another object.
    for each in schema.objects:
        named.setdefault(fold_name(each.name), []).append(each)
    for table in schema.virtual.values():
        on_step()
        try:
            expected = table.shadow_layouts
        except apsw.SQLError as error:
            yield _violation(_UNUSABLE, table.name, str(error))
            continue
        for name in reserved_names(table.name, table.module):
            found = named.get(name, [])
            if len(found) > (name in expected):
                yield _violation(_RESERVED, name, table.name)
            elif name in expected and [layout_of(each.sql) for each in found] != [expected[name]]:
                yield _violation(_INVALID_SHADOW, name, table.name)


def _uses_of_internal_tables(schema: Schema) -> Iterator[Violation]:
    """Find objects that depend on a shadow table, or on a table whose name starts with sqlite_.

    SQLite writes to these tables without the usual checks. An index, foreign key or trigger on such
    a table can therefore crash the process or cause false reports of corruption. Reading SQLite's
    own tables is allowed.
    """
    for each in schema.objects:
        attached = each.parents | ({each.table} if each.kind in ("index", "trigger") else set())
        shadows = {name for name in attached | each.reads | each.contents if name in schema.shadows}
        if internal := shadows | {name for name in attached if name.startswith("sqlite_")}:
            yield _violation(_MISPLACED, each.name, min(internal))


def _invalid_sources(schema: Schema) -> Iterator[Violation]:
    """Find FTS5 and fts5vocab tables that read from a forbidden table.

    These modules read with their own statements, which the checks for writes don't see. Content
    from a full-text table or an integrity check could form a cycle, which would overflow SQLite's
    stack. So would a long chain of views and fts5vocab tables. Content could also include cursor
    IDs or page numbers, which differ between nodes.
    """
    forbidden = schema.full_text | CATALOG_TABLES
    allowed: set[str] = set()  # Many tables can share a view that names thousands of tables.
    for table in schema.virtual.values():
        content = _read_through(schema, table.contents, allowed)
        local = {name for name in content if table_rejection(ascii_upper(name), in_write=True)}
        if others := local | (content & forbidden):
            yield _violation(_INVALID_CONTENT, table.name, min(others))
        else:
            allowed |= content
        if views := table.indexed & schema.views.keys():
            yield _violation(_VOCABULARY_OF_VIEW, table.name, min(views))


def _stored_raises(schema: Schema) -> Iterator[Violation]:
    """Find RAISE() in an index or a generated column, which SQLite accepts in unreachable code.

    SQLite considers such an expression different from its own copy. VACUUM would therefore insert
    the rows again instead of copying them. That renumbers the rows, and evaluates the indexes on
    every node without a timeout.
    """
    for each in schema.objects:
        if each.stores_raise:
            yield _violation(_STORES_RAISE, each.name)


def _read_through(schema: Schema, names: set[str], skipped: set[str]) -> set[str]:
    """Return `names`, and all tables that the views among them read directly or indirectly.

    The search leaves out the names in `skipped`.
    """
    result: set[str] = set()
    while names := names - skipped:
        result |= names
        views = (schema.views[name] for name in names if name in schema.views)
        names = {name for view in views for name in view.reads} - result
    return result
