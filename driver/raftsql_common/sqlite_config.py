"""The SQLite configuration that affects the results of statements.

Nodes use this configuration for all connections, and the driver uses it for the queries that it
runs itself. This module needs APSW, so the driver imports the module only for those queries.
"""

import hashlib
from pathlib import Path
from typing import Final

import apsw

LIMITS: Final[dict[int, int]] = {
    # A value must fit in one message. Also, a follower stops if it runs out of memory in a replay.
    apsw.SQLITE_LIMIT_LENGTH: 64 * 1024 * 1024,
    apsw.SQLITE_LIMIT_SQL_LENGTH: 16 * 1024 * 1024,
    apsw.SQLITE_LIMIT_COLUMN: 2_000,
    apsw.SQLITE_LIMIT_COMPOUND_SELECT: 500,
    apsw.SQLITE_LIMIT_EXPR_DEPTH: 1_000,
    apsw.SQLITE_LIMIT_FUNCTION_ARG: 1_000,
    # Matching is one uninterruptible step whose cost is the text length times the pattern length.
    # For 1 MB of text, that is 90 s at SQLite's default of 50,000, and 1.8 s at this limit.
    apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH: 1_000,
    apsw.SQLITE_LIMIT_TRIGGER_DEPTH: 1_000,
    apsw.SQLITE_LIMIT_VARIABLE_NUMBER: 32_766,
    # SQLite's default. The authorizer's `MAX_ACTIONS` rejects a statement long before this.
    apsw.SQLITE_LIMIT_VDBE_OP: 250_000_000,
    # VACUUM attaches one database internally. The authorizer rejects ATTACH from users.
    apsw.SQLITE_LIMIT_ATTACHED: 1,
    apsw.SQLITE_LIMIT_WORKER_THREADS: 0,
}

DB_CONFIG: Final[dict[int, int]] = {
    apsw.SQLITE_DBCONFIG_DEFENSIVE: 1,
    # Views need this for MATCH, bm25() and median(). Nodes disable the unsafe functions instead.
    apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA: 1,
    # These are SQLite's defaults. Existing applications rely on double-quoted string literals.
    apsw.SQLITE_DBCONFIG_DQS_DML: 1,
    apsw.SQLITE_DBCONFIG_DQS_DDL: 1,
    apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER: 1,
    apsw.SQLITE_DBCONFIG_ENABLE_VIEW: 1,
    apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION: 0,
    apsw.SQLITE_DBCONFIG_ENABLE_FTS3_TOKENIZER: 0,
    apsw.SQLITE_DBCONFIG_LEGACY_ALTER_TABLE: 0,
    apsw.SQLITE_DBCONFIG_LEGACY_FILE_FORMAT: 0,
    apsw.SQLITE_DBCONFIG_REVERSE_SCANORDER: 0,
    apsw.SQLITE_DBCONFIG_ENABLE_COMMENTS: 1,
    # A write's plan decides the order in which rows change, and the leader inspects each plan only
    # once. The plan must therefore not depend on bound values.
    apsw.SQLITE_DBCONFIG_ENABLE_QPSG: 1,
    apsw.SQLITE_DBCONFIG_ENABLE_FKEY: 1,
    # Only compaction may checkpoint, because it relies on the order of the writes.
    apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE: 1,
}

READER_CONFIG: Final[dict[int, int]] = DB_CONFIG | {apsw.SQLITE_DBCONFIG_ENABLE_QPSG: 0}
"""The options of read-only connections. As in SQLite by default, the values of parameters may
select a partial index, or an index for a LIKE or GLOB prefix."""

PRAGMAS: Final[dict[str, str]] = {
    # The file stays consistent after a power loss. Lost commits are applied again from the log.
    "synchronous": "NORMAL",
    # Compaction runs the checkpoints, so that they do not delay writes.
    "wal_autocheckpoint": "0",
    "cell_size_check": "ON",
    # With mmap, an I/O error is a signal that kills the process. With read(), it is an exception.
    "mmap_size": "0",
    "recursive_triggers": "OFF",
    "busy_timeout": "0",
    # ANALYZE reads all rows, but takes no samples: see `SAMPLES` in authorizer.py.
    "analysis_limit": "2147483647",
    "automatic_index": "ON",
}

CHECKSUM_VFS: Final = "cksmvfs"


def load_checksum_vfs() -> None:
    """Load SQLite's checksum VFS, which is bundled with APSW. The default VFS stays the same."""
    names = apsw.vfs_names()
    if CHECKSUM_VFS in names:
        return
    connection = apsw.Connection(":memory:")
    try:
        # `apsw.sqlite_extra` can do this too, but it is slow to import.
        binaries = Path(apsw.__file__).with_name("sqlite_extra_binaries")
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1)
        connection.load_extension(str(next(binaries.glob("cksumvfs*"))))
    finally:
        connection.close()
    apsw.set_default_vfs(names[0])


def describe_sqlite() -> str:
    """Return SQLite's version, and a digest of its compile options and of this configuration.

    A node and a local reader must have the same value. Unlike a node's fingerprint, the value omits
    the functions that raftsql adds, because local reads don't use them.
    """
    parts = [
        apsw.sqlite3_sourceid(),
        *(option for option in sorted(apsw.compile_options) if not option.startswith("COMPILER=")),
        *(repr(sorted(settings.items())) for settings in (LIMITS, READER_CONFIG, PRAGMAS)),
    ]
    digest = hashlib.sha256("\n".join(parts).encode()).hexdigest()[:8]
    return f"{apsw.sqlite_lib_version()} (configuration {digest})"
