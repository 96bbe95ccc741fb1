"""The allowlists of functions, virtual tables and PRAGMAs. Anything unlisted is rejected.

The validator (`sql/validator.py`) and SQLite's authorizer (`engine/sqlite/authorizer.py`) both
enforce these lists. Tests fail if the SQLite in use has a function or module that is missing here,
so each new SQLite release is reviewed before it is shipped.
"""

from typing import Final, NamedTuple

from raftsql_common.stored_types import PRAGMA_SETTINGS
from raftsql_common.tokens import words

ADDED_FUNCTIONS: Final = {
    **dict.fromkeys(words("rand uuidv4 uuidv7"), 0),
    **dict.fromkeys(words("cot md5 reverse sha1 sha224 sha256 sha384 sha512"), 1),
    **dict.fromkeys(words("bitxor django_date_extract django_time_diff django_time_extract"), 2),
    **dict.fromkeys(words("django_timestamp_diff regexp repeat"), 2),
    **dict.fromkeys(words("django_datetime_cast_date django_datetime_cast_time"), 3),
    **dict.fromkeys(words("django_format_dtdelta lpad rpad"), 3),
    **dict.fromkeys(words("django_date_trunc django_datetime_extract"), 4),
    **dict.fromkeys(words("django_datetime_trunc django_time_trunc"), 4),
    **dict.fromkeys(words("vec_f32 vector vector32 vector_extract"), 1),
    **dict.fromkeys(words("vector_distance_cos vector_distance_l2"), 2),
    "LIBSQL_VECTOR_IDX": -1,
}
"""The scalar functions that raftsql adds (`raftsql.engine.functions.registry`), and their argument
counts. A count of -1 means that the number varies."""

ADDED_AGGREGATES: Final = words(
    "any_value bit_and bit_or bit_xor stddev_pop stddev_samp var_pop var_samp"
)
"""The aggregate functions that raftsql adds. Each takes one argument."""

PLAIN_AGGREGATES: Final = words("any_value bit_and bit_or bit_xor")
"""The added aggregates that cannot be window functions, because they have no inverse."""

UNSTABLE_FUNCTIONS: Final = words(
    """
    django_date_trunc django_datetime_cast_date django_datetime_cast_time django_datetime_extract
    django_datetime_trunc django_time_trunc rand uuidv4 uuidv7
    """
)
"""Added functions that are not allowed in indexes or generated columns. The results of these
functions are random, or can change when a release updates the time zone data."""

RANDOM_FUNCTIONS: Final = frozenset({"RAND", "RANDOM", "RANDOMBLOB", "UUIDV4", "UUIDV7"})

INEXACT_FUNCTIONS: Final = words(
    """
    vec_add vec_distance_cosine vec_distance_l1 vec_distance_l2 vec_normalize vec_sub
    vector_distance_cos vector_distance_l2
    """
)
"""Vector distances and arithmetic, whose results can differ between processors. Only queries may
call these functions. The query may be part of a write transaction. See
`raftsql.engine.functions.vectors`."""

TYPED_VECTOR_FUNCTIONS: Final = words(
    "vec_bit vec_distance_hamming vec_int8 vec_quantize_binary vec_quantize_int8 vec_to_json"
)
"""Vector functions that need subtypes, which mark a value as a bit vector, an int8 vector or JSON.
Only read workers can run these functions. See `raftsql.engine.functions.vectors`."""

DETERMINISTIC_FUNCTIONS: Final = (
    words(
        """
    -> ->> abs acos acosh asin asinh atan atan2 atanh avg bm25 ceil ceiling changes char coalesce
    concat concat_ws cos cosh count cume_dist degrees dense_rank exp first_value floor format
    fts5_get_locale fts5_insttoken geopoly_area geopoly_bbox geopoly_blob geopoly_ccw
    geopoly_contains_point geopoly_group_bbox geopoly_json geopoly_overlap geopoly_regular
    geopoly_svg geopoly_within geopoly_xform glob group_concat hex highlight if ifnull iif instr
    json json_array json_array_insert json_array_length json_error_position json_extract
    json_group_array json_group_object json_insert json_object json_patch json_pretty json_quote
    json_remove json_replace json_set json_type json_valid jsonb jsonb_array jsonb_array_insert
    jsonb_extract jsonb_group_array jsonb_group_object jsonb_insert jsonb_object jsonb_patch
    jsonb_remove jsonb_replace jsonb_set lag last_insert_rowid last_value lead length like
    likelihood likely ln log log10 log2 lower ltrim match max median min mod nth_value
    ntile nullif octet_length percent_rank percentile percentile_cont percentile_disc pi
    pow power printf quote radians rank replace round row_number rtreedepth rtreenode
    rtrim sign sin sinh snippet sqrt string_agg substr substring subtype sum tan tanh total
    total_changes trim trunc typeof unhex unicode unistr unistr_quote unlikely upper vec_length
    vec_slice vec_type vec_version zeroblob
    """
    )
    | ADDED_AGGREGATES
    | (frozenset(ADDED_FUNCTIONS) - RANDOM_FUNCTIONS - INEXACT_FUNCTIONS)
)
"""Functions whose results depend only on the data. The counter functions are included, because the
log entry contains the client's counters."""

SUBTYPE_FUNCTIONS: Final = words(
    """
    json_array json_array_insert json_insert json_object json_quote json_replace json_set
    jsonb_array jsonb_array_insert jsonb_insert jsonb_object jsonb_replace jsonb_set subtype
    """
)
"""Scalar functions that read the subtypes of their arguments, and are therefore not allowed in
indexes. See `raftsql.engine.statements.subtypes`."""

COUNTER_FUNCTIONS: Final = words("changes last_insert_rowid total_changes")
"""Functions that depend on the client's earlier statements. See
`raftsql.engine.statements.counters`."""

CLOCK_WORDS: Final = frozenset({"CURRENT_DATE", "CURRENT_TIME", "CURRENT_TIMESTAMP"})
"""Keywords that read the clock. They take no parentheses."""

CLOCK_FUNCTIONS: Final = {
    "DATE": 0,
    "TIME": 0,
    "DATETIME": 0,
    "JULIANDAY": 0,
    "UNIXEPOCH": 0,
    "STRFTIME": 1,
    "TIMEDIFF": 0,
}
"""The functions that can read the clock, mapped to the index of their time argument. A function
reads the clock if its time argument is missing or is 'now'."""

PINNED_FUNCTIONS: Final = CLOCK_WORDS | frozenset(CLOCK_FUNCTIONS) | RANDOM_FUNCTIONS
"""Functions whose results come from the clock and the seed in the log entry."""

ALLOWED_FUNCTIONS: Final = DETERMINISTIC_FUNCTIONS | PINNED_FUNCTIONS
"""All functions that a write may call. SQLite's authorizer denies any other."""


class Explanation(NamedTuple):
    """The reason for a rejection, and an alternative. Both are sentence fragments."""

    reason: str
    alternative: str


_BUILD: Final = Explanation(
    "its result depends on the node's build of SQLite, so replicas could differ",
    "read the value with a separate SELECT and pass it as a parameter",
)

_DEBUGGING: Final = Explanation(
    "it accesses the internals of the node's process", "remove the call"
)

_INEXACT: Final = Explanation(
    "its result can differ between processors, so only a query may call it",
    "run a separate SELECT, and pass its result to the write as a parameter",
)

TYPED_VECTOR: Final = Explanation(
    "only a query outside a write transaction may call it",
    "run a separate SELECT before the write, and pass its result as a parameter",
)

QUERY_FUNCTIONS: Final = {
    **dict.fromkeys(INEXACT_FUNCTIONS, _INEXACT),
    **dict.fromkeys(TYPED_VECTOR_FUNCTIONS, TYPED_VECTOR),
}
"""The vector functions that no write or definition may name."""

_FTS3: Final = Explanation(
    "FTS3 and FTS4 are not supported, because they can't be replicated safely",
    "use an FTS5 table",
)

FTS3_MODULES: Final = words("fts3 fts3tokenize fts4 fts4aux")

BUILD_FUNCTIONS: Final = {
    **dict.fromkeys(words("fts5_source_id sqlite_source_id sqlite_version vec_debug"), 0),
    **dict.fromkeys(words("sqlite_compileoption_get sqlite_compileoption_used"), 1),
}
"""The functions that describe the build of SQLite, and their argument counts."""

LOCAL_FUNCTIONS: Final = {
    **dict.fromkeys(BUILD_FUNCTIONS, _BUILD),
    "RAFTSQL_POSITION": Explanation(
        "it returns the log position of one node",
        "read the value before the first write and pass it as a parameter",
    ),
    "FTS5_LOCALE": Explanation(
        "its result starts with random bytes that differ between nodes",
        "remove the call, because the built-in tokenizers ignore the locale",
    ),
}
"""Functions that are allowed in queries, but not in writes."""

FORBIDDEN_FUNCTIONS: Final = {
    "LOAD_EXTENSION": Explanation(
        "it runs code that other nodes may not have", "use the built-in functions and modules"
    ),
    "FTS5": _DEBUGGING,
    "GEOPOLY_DEBUG": _DEBUGGING,
    "SQLITE_LOG": _DEBUGGING,
    "RTREECHECK": Explanation(
        "a view can make it call itself, which crashes SQLite", "use PRAGMA integrity_check"
    ),
    **dict.fromkeys(words("fts3_tokenizer matchinfo offsets optimize"), _FTS3),
}
"""Functions that are allowed in neither queries nor writes."""

REJECTED_FUNCTIONS: Final = frozenset(LOCAL_FUNCTIONS) | frozenset(FORBIDDEN_FUNCTIONS)

ORDER_DEPENDENT_AGGREGATES: Final = words(
    """
    any_value group_concat string_agg json_group_array json_group_object jsonb_group_array
    jsonb_group_object first_value last_value nth_value lag lead row_number ntile
    """
)
"""Functions whose results depend on row order. Strict mode requires an ORDER BY for them."""

REPLICATED_MODULES: Final = words("fts5 fts5vocab geopoly rtree rtree_i32")
"""The modules that are allowed in CREATE VIRTUAL TABLE. These modules store their data in ordinary
tables."""

_PAGES: Final = Explanation(
    "it shows the page layout of the database file, which differs between nodes",
    "read it with a separate SELECT",
)

PAGE_NUMBERS: Final = Explanation(
    "page numbers differ between nodes", "select only the other columns"
)
"""The explanation given when a write is rejected for reading sqlite_schema.rootpage."""

_PREPARED: Final = Explanation(
    "it shows the prepared statements of one connection, which differ between nodes",
    "choose another name if this is your own table",
)

LOCAL_MODULES: Final = {
    "BYTECODE": _PREPARED,
    "DBSTAT": _PAGES,
    "SQLITE_DBPAGE": _PAGES,
    "SQLITE_STMT": _PREPARED,
    "TABLES_USED": _PREPARED,
}

FORBIDDEN_MODULES: Final = {
    **dict.fromkeys(FTS3_MODULES, _FTS3),
    "CARRAY": Explanation(
        "it reads the memory of the node's process",
        "pass the values as JSON text and read them with json_each(?)",
    ),
    "VEC0": Explanation(
        "a failed INSERT can leave a row in such a table",
        "store the vectors in a BLOB column, and use ORDER BY vec_distance_cosine(column, ?)",
    ),
    "VEC_EACH": Explanation(
        "only the scalar functions of sqlite-vec are available",
        "use json_each(vector_extract(column))",
    ),
    "VECTOR_TOP_K": Explanation(
        "there are no approximate vector indexes",
        "use ORDER BY vector_distance_cos(column, ?) with LIMIT",
    ),
}

SCHEMA_PRAGMAS: Final = words(
    """
    foreign_key_check foreign_key_list index_info index_list index_xinfo table_info table_xinfo
    """
)
"""PRAGMAs that read the schema or the data, with the same result on every node. A write may use
these PRAGMAs as table-valued functions, such as pragma_table_info()."""

LOCAL_PRAGMAS: Final = words(
    """
    collation_list compile_options database_list function_list integrity_check module_list
    pragma_list quick_check table_list
    """
)
"""PRAGMAs that describe the local node. These PRAGMAs may take an argument, and are not allowed in
writes. The column counts of `table_list` depend on which views the connection has used."""

SETTING_PRAGMAS: Final = {str(setting.name): setting for setting in PRAGMA_SETTINGS}
"""PRAGMAs that control a setting of the client's connection."""

WRITE_PRAGMAS: Final = frozenset({"APPLICATION_ID", "USER_VERSION"})
"""PRAGMAs that change the database if they are given a value. Such a PRAGMA is replicated as a
write."""

_NODE: Final = "the node manages this setting for all clients"

_BEHAVIOR: Final = "it would change the behavior of statements on only one node"

_FORMAT: Final = "it changes the file format, which is fixed for the whole cluster"

_MAINTAINED: Final = "SQLite maintains this value itself"

_REMOVE: Final = "remove it, or run it without a value to read the setting"

_READ_ONLY: Final = "run it without a value"

_VACUUM: Final = "use VACUUM, which runs on every node"

REJECTED_PRAGMAS: Final = {"TEMP_STORE_DIRECTORY": Explanation(_NODE, "remove it")}
"""PRAGMAs that are rejected with or without a value."""

IGNORED_PRAGMAS: Final[dict[str, dict[str, int]]] = {
    "INCREMENTAL_VACUUM": {},
    "OPTIMIZE": {},
    "SHRINK_MEMORY": {},
    "WAL_CHECKPOINT": {"busy": 0, "log": 0, "checkpointed": 0},
}
"""Maintenance PRAGMAs that are accepted but do nothing, with the row that each returns, if any.

Ignoring them is safe, because they don't change the data, and each node maintains its own file.
Their table-valued functions, such as `pragma_optimize`, are rejected, because SQLite would execute
the function instead of ignoring it.
"""

_MAINTENANCE: Final = Explanation(
    "it would run maintenance on only one node", "use the PRAGMA statement, which has no effect"
)

READ_ONLY_PRAGMAS: Final = {
    "ANALYSIS_LIMIT": Explanation(_NODE, "use ANALYZE, which is replicated"),
    "AUTOMATIC_INDEX": Explanation(_NODE, "create the index that a query needs"),
    "AUTO_VACUUM": Explanation(_FORMAT, _VACUUM),
    "BUSY_TIMEOUT": Explanation(_NODE, "pass a timeout to connect()"),
    "CACHE_SIZE": Explanation(_NODE, _REMOVE),
    "CACHE_SPILL": Explanation(_NODE, _REMOVE),
    "CELL_SIZE_CHECK": Explanation(_NODE, _REMOVE),
    "CHECKPOINT_FULLFSYNC": Explanation(_NODE, _REMOVE),
    "COUNT_CHANGES": Explanation(_BEHAVIOR, "read the cursor's rowcount, or changes()"),
    "DATA_VERSION": Explanation(_MAINTAINED, _READ_ONLY),
    "EMPTY_RESULT_CALLBACKS": Explanation(_BEHAVIOR, "read the cursor's description"),
    "ENCODING": Explanation(_FORMAT, "remove it, because text is always UTF-8"),
    "FREELIST_COUNT": Explanation(_MAINTAINED, _READ_ONLY),
    "FULLFSYNC": Explanation(_NODE, _REMOVE),
    "FULL_COLUMN_NAMES": Explanation(_BEHAVIOR, "name the columns with AS"),
    "HARD_HEAP_LIMIT": Explanation(_NODE, _REMOVE),
    "IGNORE_CHECK_CONSTRAINTS": Explanation(
        _BEHAVIOR, "fix the rows, or drop the CHECK constraint"
    ),
    "JOURNAL_MODE": Explanation(_NODE, "remove it, because nodes always use WAL mode"),
    "JOURNAL_SIZE_LIMIT": Explanation(_NODE, _REMOVE),
    "LOCKING_MODE": Explanation(_NODE, "use BEGIN IMMEDIATE to block other writes"),
    "MAX_PAGE_COUNT": Explanation(
        _NODE, "monitor raftsql_database_size_bytes and the free disk space"
    ),
    "MMAP_SIZE": Explanation(_NODE, _REMOVE),
    "PAGE_COUNT": Explanation(_MAINTAINED, _READ_ONLY),
    "PAGE_SIZE": Explanation(_FORMAT, _REMOVE),
    "QUERY_ONLY": Explanation(_NODE, "connect as a user with the read role"),
    "READ_UNCOMMITTED": Explanation(_NODE, "use consistency=stale for reads that never wait"),
    "REVERSE_UNORDERED_SELECTS": Explanation(_BEHAVIOR, "add ORDER BY"),
    "SCHEMA_VERSION": Explanation(
        "a wrong value can corrupt the database", "let SQLite maintain it"
    ),
    "SECURE_DELETE": Explanation(_NODE, "run VACUUM and compact the log to erase deleted rows"),
    "SHORT_COLUMN_NAMES": Explanation(_BEHAVIOR, "name the columns with AS"),
    "SOFT_HEAP_LIMIT": Explanation(_NODE, _REMOVE),
    "SYNCHRONOUS": Explanation(
        _NODE, "remove it, because every acknowledged write is durable on a majority of nodes"
    ),
    "TEMP_STORE": Explanation(_NODE, _REMOVE),
    "THREADS": Explanation(_NODE, _REMOVE),
    "TRUSTED_SCHEMA": Explanation(_NODE, _REMOVE),
    "WAL_AUTOCHECKPOINT": Explanation(_NODE, _REMOVE),
    "WRITABLE_SCHEMA": Explanation(
        "it allows unchecked writes to the schema", "use CREATE, ALTER TABLE and DROP"
    ),
}
"""PRAGMAs that can be read but not set, with the explanation for each."""

GET_PRAGMAS: Final = WRITE_PRAGMAS | frozenset(READ_ONLY_PRAGMAS)
"""PRAGMAs that are queries when they have no value."""

TABLE_FUNCTIONS: Final = words("dbstat json_each json_tree jsonb_each jsonb_tree") | {
    f"PRAGMA_{name}" for name in (*SCHEMA_PRAGMAS, *LOCAL_PRAGMAS, *GET_PRAGMAS, *SETTING_PRAGMAS)
}
"""SQLite's table-valued functions. A table or view must not have one of these names."""


INTERNAL_PREFIX: Final = "SQLITE_RAFTSQL_"
"""The prefix of raftsql's system tables."""

SYSTEM_TABLE: Final = Explanation("it is a raftsql system table", "use `raftsql status`")

UNKNOWN_FUNCTION: Final = Explanation(
    "there is no such function", "use a built-in function, or compute the value in the application"
)

_UNKNOWN_MODULE: Final = Explanation(
    "it is not a replicated virtual table module",
    "use one of " + ", ".join(sorted(REPLICATED_MODULES)).lower(),
)

_NODE_STATE: Final = Explanation(
    "its result differs between nodes", "read it with a separate SELECT"
)

REPLICATED_PRAGMAS: Final = SCHEMA_PRAGMAS | WRITE_PRAGMAS | {"ENCODING", "PAGE_SIZE"}
"""PRAGMAs that return the same result on every node."""

_NODE_PRAGMAS: Final = (LOCAL_PRAGMAS | GET_PRAGMAS | SETTING_PRAGMAS.keys()) - REPLICATED_PRAGMAS


def function_rejection(name: str, *, in_write: bool) -> Explanation | None:
    """Return why a statement may not call a function, or None if it may. `name` is uppercase."""
    if name in FORBIDDEN_FUNCTIONS or not in_write:
        return FORBIDDEN_FUNCTIONS.get(name)
    if name in QUERY_FUNCTIONS:
        return QUERY_FUNCTIONS[name]
    return None if name in ALLOWED_FUNCTIONS else LOCAL_FUNCTIONS.get(name, UNKNOWN_FUNCTION)


def table_rejection(name: str, *, in_write: bool) -> Explanation | None:
    """Return why a statement may not use a table, or None if it may. `name` is uppercase."""
    if name.startswith("PRAGMA_"):
        pragma = name.removeprefix("PRAGMA_")
        if in_write and pragma in _NODE_PRAGMAS:
            return _NODE_STATE
        return _MAINTENANCE if pragma in IGNORED_PRAGMAS else REJECTED_PRAGMAS.get(pragma)
    if in_write and name.startswith(INTERNAL_PREFIX):
        return SYSTEM_TABLE
    return FORBIDDEN_MODULES.get(name) or (LOCAL_MODULES.get(name) if in_write else None)


def module_rejection(name: str) -> Explanation | None:
    """Return why CREATE VIRTUAL TABLE may not use a module, or None. `name` is uppercase."""
    if name in REPLICATED_MODULES:
        return None
    return table_rejection(name, in_write=True) or _UNKNOWN_MODULE


class NoOpPragma(NamedTuple):
    """The values to which a PRAGMA can be set without any effect."""

    values: str
    """The accepted values, separated by spaces. An empty string accepts any integer."""
    row: str | int | None = None
    """The value that the PRAGMA returns, or None if it returns no row."""


_OFF: Final = "0 OFF NO FALSE"

_ON: Final = "1 ON YES TRUE"

NO_OP_PRAGMAS: Final = {
    "ANALYSIS_LIMIT": NoOpPragma("", 0),
    "AUTOMATIC_INDEX": NoOpPragma(f"{_ON} {_OFF}"),
    "AUTO_VACUUM": NoOpPragma("0 1 2 NONE FULL INCREMENTAL"),
    "CACHE_SIZE": NoOpPragma(""),
    "CACHE_SPILL": NoOpPragma(f"{_ON} {_OFF}"),
    "CELL_SIZE_CHECK": NoOpPragma(f"{_ON} {_OFF}"),
    "CHECKPOINT_FULLFSYNC": NoOpPragma(f"{_ON} {_OFF}"),
    "COUNT_CHANGES": NoOpPragma(_OFF),
    "EMPTY_RESULT_CALLBACKS": NoOpPragma(_OFF),
    "ENCODING": NoOpPragma("UTF-8 UTF8"),
    "FULLFSYNC": NoOpPragma(f"{_ON} {_OFF}"),
    "FULL_COLUMN_NAMES": NoOpPragma(_OFF),
    "IGNORE_CHECK_CONSTRAINTS": NoOpPragma(_OFF),
    "JOURNAL_MODE": NoOpPragma("DELETE TRUNCATE PERSIST MEMORY OFF WAL", "wal"),
    "JOURNAL_SIZE_LIMIT": NoOpPragma("", -1),
    "LOCKING_MODE": NoOpPragma("NORMAL", "normal"),
    "MMAP_SIZE": NoOpPragma("", 0),
    "PAGE_SIZE": NoOpPragma(""),
    "READ_UNCOMMITTED": NoOpPragma(f"{_ON} {_OFF}"),
    "REVERSE_UNORDERED_SELECTS": NoOpPragma(_OFF),
    "SECURE_DELETE": NoOpPragma(_OFF, 0),
    "SHORT_COLUMN_NAMES": NoOpPragma(_ON),
    "SYNCHRONOUS": NoOpPragma("0 1 2 3 OFF NORMAL FULL EXTRA"),
    "TEMP_STORE": NoOpPragma("0 1 2 DEFAULT FILE MEMORY"),
    "THREADS": NoOpPragma("", 0),
    "TRUSTED_SCHEMA": NoOpPragma(_ON),
    "WAL_AUTOCHECKPOINT": NoOpPragma("", 0),
}
"""PRAGMAs that applications commonly set after connecting. The listed values are accepted and
ignored, because they match the node's behavior or only tune performance and storage. Any other
value is rejected. SQLite also ignores `page_size` and `auto_vacuum` for an existing file, and
answers `journal_mode` with the mode that stays in effect. `trusted_schema` can't be turned off,
because a view may call the functions that a client has registered."""


def no_op_pragma(name: str, value: str) -> NoOpPragma | None:
    """Return the `NO_OP_PRAGMAS` entry for `name`, or None if `value` isn't accepted."""
    pragma = NO_OP_PRAGMAS.get(name)
    if pragma is None:
        return None
    if pragma.values:
        return pragma if value.upper() in pragma.values.split() else None
    return pragma if value.removeprefix("-").isdecimal() else None


def boolean(value: str) -> bool | None:
    """Parse a PRAGMA value as a boolean, as SQLite does. Return None if it is ambiguous."""
    uppercase = value.upper()
    if uppercase in _ON.split():
        return True
    if uppercase in _OFF.split():
        return False
    if not (uppercase.isascii() and uppercase.isdigit()):
        return None
    digits = uppercase.lstrip("0")  # int() rejects strings with thousands of digits.
    return 0 < len(digits) <= 10 and int(digits) < 1 << 31
