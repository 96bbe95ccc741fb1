"""Vector search: sqlite-vec's scalar functions, and libSQL's names for them.

A vector is a BLOB of little-endian float32 values in an ordinary column, so replication, backups
and change feeds need no special handling. A search is an exact scan. sqlite-vec's `vec0` tables are
not available, because a failed INSERT can leave a row in them.

Distances differ in the last bits between processors, so no replica may ever have to reproduce a
distance. Three rules guarantee this for all of `allowlist.INEXACT_FUNCTIONS`:

1. No definition may name such a function (`sql/classify.py`, `engine/statements/compiler.py`). A
   statement therefore can't call such a function through a view, trigger, index, generated column,
   default or check.
2. On the writer connection, only a query in an interactive transaction may call such a function
   (`engine/statements/runner.py`).
3. Such a query is never logged, even if it fails (`engine/transactions/ordinary.py`).

sqlite-vec's own conversion accepts NaN and malformed text, so `to_blob` replaces it.

sqlite-vec crashes if an allocation fails while it parses text, and a write limits the memory of the
node's whole process. Only read workers therefore load sqlite-vec into their connections. All other
connections call it through `SqliteVec`. Python functions can't pass subtypes, so these connections
don't have `allowlist.TYPED_VECTOR_FUNCTIONS`.
"""

import math
import struct
from functools import cache, cached_property, lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import apsw

from raftsql.engine import heap_limit
from raftsql.engine.errors import with_code

MAX_DIMENSIONS: Final = 65_536
"""Maximum number of elements in a vector, as in libSQL."""

MAX_TEXT_LENGTH: Final = 32 * MAX_DIMENSIONS
"""Maximum number of characters in a vector's text form."""

FORWARDED_FUNCTIONS: Final = {
    **dict.fromkeys(("vec_debug", "vec_version"), 0),
    **dict.fromkeys(("vec_length", "vec_normalize", "vec_type"), 1),
    **dict.fromkeys(("vec_distance_cosine", "vec_distance_l1", "vec_distance_l2"), 2),
    **dict.fromkeys(("vec_add", "vec_sub"), 2),
    "vec_slice": 3,
}
"""The functions of sqlite-vec that work without subtypes, and their argument counts."""

_FLOAT32: Final = struct.Struct("<f")

_MODULES: Final = ("vec0", "vec_each")


def load_extension(connection: apsw.Connection) -> None:
    """Add sqlite-vec's scalar functions to a connection, without its virtual tables."""
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1)
    try:
        connection.load_extension(_extension_path())
    finally:
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0)
    for module in _MODULES:
        connection.create_module(module, None)


@cache
def _extension_path() -> str:
    # Importing the package would import NumPy, which starts threads and takes 20 MB.
    package = find_spec("sqlite_vec")
    if package is None or package.origin is None:
        raise ModuleNotFoundError("No module named 'sqlite_vec'", name="sqlite_vec")
    return str(Path(package.origin).with_name("vec0"))


def to_blob(vector: apsw.SQLiteValue) -> bytes:
    """Validate a vector, given as a BLOB or as text such as `[1, 2.5]`, and return its BLOB.

    Raises:
        apsw.SQLError: The vector is malformed, empty or too long, or contains NaN or infinity.
    """
    blob = _parse(vector) if isinstance(vector, str) else vector
    if not isinstance(blob, bytes):
        raise _invalid("it is a number; pass a BLOB of float32 values, or text such as '[1, 2]'")
    dimensions, remainder = divmod(len(blob), _FLOAT32.size)
    if remainder:
        raise _invalid(f"its {len(blob)} bytes are not a multiple of 4; pass float32 values")
    if not 0 < dimensions <= MAX_DIMENSIONS:
        raise _invalid(f"it has {dimensions} dimensions; use 1 to {MAX_DIMENSIONS}")
    if not math.isfinite(sum(struct.unpack(f"<{dimensions}f", blob))):
        raise _invalid("it contains NaN or infinity; use finite numbers")
    return blob


def _parse(text: str) -> bytes:
    if len(text) > MAX_TEXT_LENGTH:
        raise _invalid(f"its text has {len(text)} characters (maximum {MAX_TEXT_LENGTH})")
    return _parse_cached(text)


@lru_cache(1)  # A search passes the same text for every row.
def _parse_cached(text: str) -> bytes:
    array = text.strip()
    # Python's float() also accepts underscores and the digits of other scripts.
    if array.startswith("[") and array.endswith("]") and array.isascii() and "_" not in array:
        elements = array[1:-1].split(",") if array[1:-1].strip() else []
        try:
            return struct.pack(f"<{len(elements)}f", *map(float, elements))
        except OverflowError:
            raise _invalid("an element is out of range for float32") from None
        except ValueError:
            pass
    raise _invalid(f"cannot parse {text[:40]!a}; use an array of numbers, such as '[1, 2.5]'")


def to_text(vector: apsw.SQLiteValue) -> str:
    """Return a vector as a JSON array that converts back to the same BLOB."""
    return f"[{','.join(_format(value) for (value,) in _FLOAT32.iter_unpack(to_blob(vector)))}]"


def _format(value: float) -> str:
    """Format a float32 with six digits like libSQL, or with nine if six would lose precision."""
    short = f"{value:.6g}"
    return short if _FLOAT32.pack(float(short)) == _FLOAT32.pack(value) else f"{value:.9g}"


class SqliteVec:
    """Calls sqlite-vec's functions on a private connection, without the memory limit.

    The maximum size of a value bounds the memory that a call needs.
    """

    @cached_property
    def _cursor(self) -> apsw.Cursor:
        connection = apsw.Connection(":memory:")
        load_extension(connection)
        return connection.cursor()

    def call(self, function: str, *arguments: apsw.SQLiteValue) -> Any:
        """Return the result of one of sqlite-vec's functions."""
        sql = f"SELECT {function}({', '.join('?' * len(arguments))})"
        return heap_limit.without_limit(lambda: self._cursor.execute(sql, arguments).get)

    def distance(
        self, function: str, left: apsw.SQLiteValue, right: apsw.SQLiteValue
    ) -> float | None:
        """Return a distance as libSQL does, or None if the distance is undefined.

        For example, the cosine distance to a zero vector is undefined.
        """
        vectors = [_parse(value) if isinstance(value, str) else value for value in (left, right)]
        distance: float | None = self.call(function, *vectors)
        if distance is None or math.isinf(distance):
            for vector in vectors:  # Validating every row would take longer than the search.
                to_blob(vector)
        return distance


def _invalid(problem: str) -> apsw.Error:
    return with_code(apsw.SQLError(f"invalid vector: {problem}"), apsw.SQLITE_ERROR)
