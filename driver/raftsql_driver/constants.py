"""SQLite's constants, with the same names as in the sqlite3 module."""

from typing import Final

from raftsql_common.tokens import words

sqlite_version: Final = "3.55.0"
"""The oldest SQLite version that nodes run. `SELECT sqlite_version()` returns the actual one."""
sqlite_version_info: Final = (3, 55, 0)
"""`sqlite_version` as a tuple of integers."""

LEGACY_TRANSACTION_CONTROL: Final = -1
"""sqlite3's default value of `autocommit`. With this value, `isolation_level` determines the
transaction mode."""

SQLITE_OK: Final = 0
SQLITE_ERROR: Final = 1
SQLITE_INTERNAL: Final = 2
SQLITE_PERM: Final = 3
SQLITE_ABORT: Final = 4
SQLITE_BUSY: Final = 5
SQLITE_LOCKED: Final = 6
SQLITE_NOMEM: Final = 7
SQLITE_READONLY: Final = 8
SQLITE_INTERRUPT: Final = 9
SQLITE_IOERR: Final = 10
SQLITE_CORRUPT: Final = 11
SQLITE_NOTFOUND: Final = 12
SQLITE_FULL: Final = 13
SQLITE_CANTOPEN: Final = 14
SQLITE_PROTOCOL: Final = 15
SQLITE_EMPTY: Final = 16
SQLITE_SCHEMA: Final = 17
SQLITE_TOOBIG: Final = 18
SQLITE_CONSTRAINT: Final = 19
SQLITE_MISMATCH: Final = 20
SQLITE_MISUSE: Final = 21
SQLITE_NOLFS: Final = 22
SQLITE_AUTH: Final = 23
SQLITE_FORMAT: Final = 24
SQLITE_RANGE: Final = 25
SQLITE_NOTADB: Final = 26
SQLITE_NOTICE: Final = 27
SQLITE_WARNING: Final = 28
SQLITE_ROW: Final = 100
SQLITE_DONE: Final = 101
SQLITE_OK_LOAD_PERMANENTLY: Final = 256
SQLITE_ERROR_MISSING_COLLSEQ: Final = 257
SQLITE_BUSY_RECOVERY: Final = 261
SQLITE_LOCKED_SHAREDCACHE: Final = 262
SQLITE_READONLY_RECOVERY: Final = 264
SQLITE_IOERR_READ: Final = 266
SQLITE_CORRUPT_VTAB: Final = 267
SQLITE_CANTOPEN_NOTEMPDIR: Final = 270
SQLITE_CONSTRAINT_CHECK: Final = 275
SQLITE_AUTH_USER: Final = 279
SQLITE_NOTICE_RECOVER_WAL: Final = 283
SQLITE_WARNING_AUTOINDEX: Final = 284
SQLITE_OK_SYMLINK: Final = 512
SQLITE_ERROR_RETRY: Final = 513
SQLITE_ABORT_ROLLBACK: Final = 516
SQLITE_BUSY_SNAPSHOT: Final = 517
SQLITE_LOCKED_VTAB: Final = 518
SQLITE_READONLY_CANTLOCK: Final = 520
SQLITE_IOERR_SHORT_READ: Final = 522
SQLITE_CORRUPT_SEQUENCE: Final = 523
SQLITE_CANTOPEN_ISDIR: Final = 526
SQLITE_CONSTRAINT_COMMITHOOK: Final = 531
SQLITE_NOTICE_RECOVER_ROLLBACK: Final = 539
SQLITE_ERROR_SNAPSHOT: Final = 769
SQLITE_BUSY_TIMEOUT: Final = 773
SQLITE_READONLY_ROLLBACK: Final = 776
SQLITE_IOERR_WRITE: Final = 778
SQLITE_CORRUPT_INDEX: Final = 779
SQLITE_CANTOPEN_FULLPATH: Final = 782
SQLITE_CONSTRAINT_FOREIGNKEY: Final = 787
SQLITE_NOTICE_RBU: Final = 795
SQLITE_ERROR_RESERVESIZE: Final = 1025
SQLITE_READONLY_DBMOVED: Final = 1032
SQLITE_IOERR_FSYNC: Final = 1034
SQLITE_CANTOPEN_CONVPATH: Final = 1038
SQLITE_CONSTRAINT_FUNCTION: Final = 1043
SQLITE_ERROR_KEY: Final = 1281
SQLITE_READONLY_CANTINIT: Final = 1288
SQLITE_IOERR_DIR_FSYNC: Final = 1290
SQLITE_CANTOPEN_DIRTYWAL: Final = 1294
SQLITE_CONSTRAINT_NOTNULL: Final = 1299
SQLITE_ERROR_UNABLE: Final = 1537
SQLITE_READONLY_DIRECTORY: Final = 1544
SQLITE_IOERR_TRUNCATE: Final = 1546
SQLITE_CANTOPEN_SYMLINK: Final = 1550
SQLITE_CONSTRAINT_PRIMARYKEY: Final = 1555
SQLITE_IOERR_FSTAT: Final = 1802
SQLITE_CONSTRAINT_TRIGGER: Final = 1811
SQLITE_IOERR_UNLOCK: Final = 2058
SQLITE_CONSTRAINT_UNIQUE: Final = 2067
SQLITE_IOERR_RDLOCK: Final = 2314
SQLITE_CONSTRAINT_VTAB: Final = 2323
SQLITE_IOERR_DELETE: Final = 2570
SQLITE_CONSTRAINT_ROWID: Final = 2579
SQLITE_IOERR_BLOCKED: Final = 2826
SQLITE_CONSTRAINT_PINNED: Final = 2835
SQLITE_IOERR_NOMEM: Final = 3082
SQLITE_CONSTRAINT_DATATYPE: Final = 3091
SQLITE_IOERR_ACCESS: Final = 3338
SQLITE_IOERR_CHECKRESERVEDLOCK: Final = 3594
SQLITE_IOERR_LOCK: Final = 3850
SQLITE_IOERR_CLOSE: Final = 4106
SQLITE_IOERR_DIR_CLOSE: Final = 4362
SQLITE_IOERR_SHMOPEN: Final = 4618
SQLITE_IOERR_SHMSIZE: Final = 4874
SQLITE_IOERR_SHMLOCK: Final = 5130
SQLITE_IOERR_SHMMAP: Final = 5386
SQLITE_IOERR_SEEK: Final = 5642
SQLITE_IOERR_DELETE_NOENT: Final = 5898
SQLITE_IOERR_MMAP: Final = 6154
SQLITE_IOERR_GETTEMPPATH: Final = 6410
SQLITE_IOERR_CONVPATH: Final = 6666
SQLITE_IOERR_VNODE: Final = 6922
SQLITE_IOERR_AUTH: Final = 7178
SQLITE_IOERR_BEGIN_ATOMIC: Final = 7434
SQLITE_IOERR_COMMIT_ATOMIC: Final = 7690
SQLITE_IOERR_ROLLBACK_ATOMIC: Final = 7946
SQLITE_IOERR_DATA: Final = 8202
SQLITE_IOERR_CORRUPTFS: Final = 8458
SQLITE_IOERR_IN_PAGE: Final = 8714
SQLITE_IOERR_BADKEY: Final = 8970
SQLITE_IOERR_CODEC: Final = 9226

NAMES: Final = {code: name for name, code in list(globals().items()) if name[:7] == "SQLITE_"}
"""The name of each result code. This dict must be built before the remaining constants are defined,
because some of those constants have the same values as result codes."""

# The categories of `getlimit`.
SQLITE_LIMIT_LENGTH: Final = 0
SQLITE_LIMIT_SQL_LENGTH: Final = 1
SQLITE_LIMIT_COLUMN: Final = 2
SQLITE_LIMIT_EXPR_DEPTH: Final = 3
SQLITE_LIMIT_COMPOUND_SELECT: Final = 4
SQLITE_LIMIT_VDBE_OP: Final = 5
SQLITE_LIMIT_FUNCTION_ARG: Final = 6
SQLITE_LIMIT_ATTACHED: Final = 7
SQLITE_LIMIT_LIKE_PATTERN_LENGTH: Final = 8
SQLITE_LIMIT_VARIABLE_NUMBER: Final = 9
SQLITE_LIMIT_TRIGGER_DEPTH: Final = 10
SQLITE_LIMIT_WORKER_THREADS: Final = 11

LIMITS: Final = {
    SQLITE_LIMIT_LENGTH: 64 << 20,
    SQLITE_LIMIT_SQL_LENGTH: 16 << 20,
    SQLITE_LIMIT_COLUMN: 2_000,
    SQLITE_LIMIT_EXPR_DEPTH: 1_000,
    SQLITE_LIMIT_COMPOUND_SELECT: 500,
    SQLITE_LIMIT_VDBE_OP: 250_000_000,
    SQLITE_LIMIT_FUNCTION_ARG: 1_000,
    SQLITE_LIMIT_ATTACHED: 1,
    SQLITE_LIMIT_LIKE_PATTERN_LENGTH: 1_000,
    SQLITE_LIMIT_VARIABLE_NUMBER: 32_766,
    SQLITE_LIMIT_TRIGGER_DEPTH: 1_000,
    SQLITE_LIMIT_WORKER_THREADS: 0,
}
"""The value of each limit on the nodes."""

# The actions and results of an authorizer.
SQLITE_CREATE_INDEX: Final = 1
SQLITE_DENY: Final = 1
SQLITE_CREATE_TABLE: Final = 2
SQLITE_IGNORE: Final = 2
SQLITE_CREATE_TEMP_INDEX: Final = 3
SQLITE_CREATE_TEMP_TABLE: Final = 4
SQLITE_CREATE_TEMP_TRIGGER: Final = 5
SQLITE_CREATE_TEMP_VIEW: Final = 6
SQLITE_CREATE_TRIGGER: Final = 7
SQLITE_CREATE_VIEW: Final = 8
SQLITE_DELETE: Final = 9
SQLITE_DROP_INDEX: Final = 10
SQLITE_DROP_TABLE: Final = 11
SQLITE_DROP_TEMP_INDEX: Final = 12
SQLITE_DROP_TEMP_TABLE: Final = 13
SQLITE_DROP_TEMP_TRIGGER: Final = 14
SQLITE_DROP_TEMP_VIEW: Final = 15
SQLITE_DROP_TRIGGER: Final = 16
SQLITE_DROP_VIEW: Final = 17
SQLITE_INSERT: Final = 18
SQLITE_PRAGMA: Final = 19
SQLITE_READ: Final = 20
SQLITE_SELECT: Final = 21
SQLITE_TRANSACTION: Final = 22
SQLITE_UPDATE: Final = 23
SQLITE_ATTACH: Final = 24
SQLITE_DETACH: Final = 25
SQLITE_ALTER_TABLE: Final = 26
SQLITE_REINDEX: Final = 27
SQLITE_ANALYZE: Final = 28
SQLITE_CREATE_VTABLE: Final = 29
SQLITE_DROP_VTABLE: Final = 30
SQLITE_FUNCTION: Final = 31
SQLITE_SAVEPOINT: Final = 32
SQLITE_RECURSIVE: Final = 33

BUILT_IN_FUNCTIONS: Final = words(
    """
    -> ->> abs acos acosh any_value asin asinh atan atan2 atanh avg bit_and bit_or bit_xor bitxor
    bm25 ceil ceiling changes char coalesce concat concat_ws cos cosh cot count cume_dist
    current_date current_time current_timestamp date datetime degrees dense_rank django_date_extract
    django_date_trunc django_datetime_cast_date django_datetime_cast_time django_datetime_extract
    django_datetime_trunc django_format_dtdelta django_time_diff django_time_extract
    django_time_trunc django_timestamp_diff exp first_value floor format fts5_get_locale
    fts5_insttoken fts5_locale fts5_source_id geopoly_area geopoly_bbox geopoly_blob geopoly_ccw
    geopoly_contains_point geopoly_group_bbox geopoly_json geopoly_overlap geopoly_regular
    geopoly_svg geopoly_within geopoly_xform glob group_concat hex highlight if ifnull iif instr
    json json_array json_array_insert json_array_length json_error_position json_extract
    json_group_array json_group_object json_insert json_object json_patch json_pretty json_quote
    json_remove json_replace json_set json_type json_valid jsonb jsonb_array jsonb_array_insert
    jsonb_extract jsonb_group_array jsonb_group_object jsonb_insert jsonb_object jsonb_patch
    jsonb_remove jsonb_replace jsonb_set julianday lag last_insert_rowid last_value lead length
    libsql_vector_idx like likelihood likely ln log log10 log2 lower lpad ltrim match max
    md5 median min mod nth_value ntile nullif octet_length percent_rank percentile
    percentile_cont percentile_disc pi pow power printf quote radians raftsql_position rand random
    randomblob rank regexp repeat replace reverse round row_number rpad rtreedepth
    rtreenode rtrim sha1 sha224 sha256 sha384 sha512 sign sin sinh snippet sqlite_compileoption_get
    sqlite_compileoption_used sqlite_source_id sqlite_version sqrt stddev_pop stddev_samp strftime
    string_agg substr substring subtype sum tan tanh time timediff total total_changes trim trunc
    typeof unhex unicode unistr unistr_quote unixepoch unlikely upper uuidv4 uuidv7 var_pop
    var_samp vec_add vec_bit vec_debug vec_distance_cosine vec_distance_hamming vec_distance_l1
    vec_distance_l2 vec_f32 vec_int8 vec_length vec_normalize vec_quantize_binary vec_quantize_int8
    vec_slice vec_sub vec_to_json vec_type vec_version vector vector32 vector_distance_cos
    vector_distance_l2 vector_extract zeroblob
    """
)
"""The uppercase names of the SQL functions that the nodes provide. A test checks that these names
match the nodes' allowlist."""

BUILT_IN_COLLATIONS: Final = words("binary nocase rtrim")

TIME_ZONE_FUNCTIONS: Final = words("date datetime julianday strftime time timediff unixepoch")
"""The functions that accept the `localtime` and `utc` modifiers. Nodes always run in UTC."""
