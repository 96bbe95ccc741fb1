"""Computes the fingerprint of a build: everything in an installation that can affect SQL results.

The fingerprint covers SQLite's version and build options, raftsql's limits, the time zone database,
the extensions, the processor's architecture, and floating-point results. Functions such as `sin`,
`exp` and `pow` differ in the last bit between C libraries and between processors, and a log entry
cannot pin their results. Each write therefore names the build that executed it (see
docs/decisions/0030-rolling-upgrades.md).

The floating-point check is a sample, not a proof. The sample uses arguments for which
implementations are known to differ.
"""

import hashlib
import math
import platform
import struct
from functools import cache
from importlib import metadata
from typing import Any, Final

import apsw
import msgspec
import tzdata

from raftsql.engine.sqlite.connection import FORMAT_VERSION
from raftsql_common.file_header import CHECKSUM_BYTES
from raftsql_common.sqlite_config import DB_CONFIG, LIMITS, PRAGMAS


def fingerprint() -> str:
    """Return a fingerprint of the build properties and limits that can affect results."""
    return f"SQLite {apsw.sqlite_lib_version()}, build {build_id():08x}"


@cache
def build_id() -> int:
    """Return the 32-bit number in the fingerprint, which identifies the build in the log."""
    parts = [
        f"format {FORMAT_VERSION}",
        apsw.sqlite3_sourceid(),
        *(option for option in sorted(apsw.compile_options) if not option.startswith("COMPILER=")),
        repr(sorted(LIMITS.items())),
        repr(sorted(DB_CONFIG.items())),
        repr(sorted(PRAGMAS.items())),
        f"{CHECKSUM_BYTES} bytes of checksum a page",
        f"time zones of {tzdata.IANA_VERSION}",
        f"RE2 {metadata.version('google-re2')}",
        f"sqlite-vec {metadata.version('sqlite-vec')}",
        platform.machine(),  # On ARM, the compiler fuses multiplications and additions.
        probe(),
    ]
    return int.from_bytes(hashlib.sha256("\n".join(parts).encode()).digest()[:4])


_UNARY_FUNCTIONS: Final = (
    "sin", "cos", "tan", "asin", "acos", "atan", "sinh", "cosh", "tanh", "asinh", "acosh", "atanh",
    "exp", "ln", "log10", "log2", "sqrt", "radians", "degrees", "ceil", "floor", "trunc", "abs",
)  # fmt: skip

_BINARY_FUNCTIONS: Final = ("pow", "atan2", "mod", "log", "round")

_EDGE_CASES: Final = (
    0.0, -0.0, 0.1, 0.5, 0.7, 1.0, 1.5, 2.0, 2.5, 3.0, 10.0, 0.9999999999999999, 1.0000000000000002,
    3.141592653589793, 1.5707963267948966, 2.718281828459045, 1e-8, 1e-300, 5e-324, 2.2e-308,
    22.0, 355.0, 710.4, 1e5, 1e15, 1e16, 1e22, 6381956970095103.0 * 2.0**797, 1.7e308, 9e307,
    4.35, 0.3, 1.005, 2.675, 1.0 / 3, 123456.789, 4503599627370497.5, 9007199254740993.0,
    0.259, 0.529, 1.31,  # glibc's sin, exp and cos of these depend on whether an x86 CPU has FMA.
)  # fmt: skip

_NUMERIC_STRINGS: Final = (
    "0.1", "1e23", "9007199254740993", "2.2250738585072011e-308", "2.2250738585072012e-308",
    "4.9e-324", "2.4703282292062328e-324", "1.7976931348623157e308", "1.7976931348623159e308",
    "0.500000000000000166533453693773481063544750213623046875", "8.5e-1", "1.15", "1e-400",
    "123456789012345678901234567890", "3.518437208883201171875e13", "62.5364939768271845828",
    "8.10109172351e-10", "1.50000000000000011102230246251565", "9007199254740991.4999999999999",
    "6.631236846766476e-316", "3.2378839133029012895883524125015321748630094e-319",
)  # fmt: skip

_PRINTF_FORMATS: Final = ("%.17g", "%!.20g", "%.15g", "%.3f", "%!.0f", "%e")


def arguments() -> list[float]:
    """Return the edge cases and 300 pseudorandom numbers, which are the same on every platform."""
    numbers, state = list(_EDGE_CASES), 1
    for _ in range(300):
        state = state * 6364136223846793005 + 1442695040888963407 & (1 << 64) - 1
        exponent = 1023 + (state >> 52) % 80 - 40
        bits = (state & 1) << 63 | exponent << 52 | state >> 12
        numbers.append(struct.unpack("<d", struct.pack("<Q", bits))[0])
    return numbers


def probe() -> str:
    """Return the digest of this build's floating-point results."""
    return digest(apsw.Connection(":memory:"))


def digest(connection: apsw.Connection) -> str:
    """Return the digest of a connection's floating-point results."""
    return hashlib.sha256(msgspec.msgpack.encode(_results(connection))).hexdigest()


def _results(connection: apsw.Connection) -> list[tuple[Any, ...]]:
    numbers = arguments()
    unary = ", ".join(f"{name}(?1)" for name in _UNARY_FUNCTIONS)
    binary = ", ".join(f"{name}(?1, ?2)" for name in _BINARY_FUNCTIONS)
    printed = ", ".join(f"printf('{form}', ?1)" for form in _PRINTF_FORMATS)
    queries: list[tuple[str, list[tuple[Any, ...]]]] = [
        (f"SELECT {unary}, CAST(?1 AS TEXT), CAST(?1 AS INTEGER)", [(x,) for x in numbers]),
        (
            f"SELECT {binary}, ?1 * ?2, ?1 / ?2, ?1 + ?2",
            list(zip(numbers, numbers[7:], strict=False)),
        ),
        (f"SELECT {printed}, json_quote(?1)", [(x,) for x in numbers]),
        (
            "SELECT CAST(?1 AS REAL), ?1 + 0, json_extract(?1, '$')",
            [(text,) for text in _NUMERIC_STRINGS],
        ),
        (
            "SELECT datetime(?1, 'auto', '+1.1 days'), julianday(?1, 'auto')",
            [(x,) for x in numbers],
        ),
    ]
    results = [row for sql, rows in queries for row in connection.executemany(sql, rows)]
    results.append(tuple([math.tan(x) for x in numbers]))  # cot() uses Python's tan().
    sums = "SELECT sum(value), avg(value), total(value), sum(value * 0.1) FROM json_each(?)"
    small = repr([x for x in numbers if abs(x) < 1e9 and x == x])
    return [*results, *connection.execute(sums, (small,))]
