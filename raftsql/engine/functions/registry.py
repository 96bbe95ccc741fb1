"""The SQL functions that raftsql adds to SQLite, most of them for Django.

Each function is a method of `Functions` that has the same name as the SQL function. The functions
are declared in `raftsql.sql.allowlist`. Results must be the same on every node, so nothing here may
depend on the platform or the Python version.

An invalid date yields NULL, and a number is converted where text is expected. Only the date
functions are called with NULL arguments. The other scalar functions return NULL if any argument is
NULL.
"""

import codecs
import hashlib
import math
import operator
import re
import weakref
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from functools import cache, partial
from importlib import resources
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import apsw

from raftsql.engine.errors import with_code
from raftsql.engine.functions import regexp, system_clock, vectors
from raftsql.engine.functions.seeded_random import SeededRandom
from raftsql.sql.allowlist import (
    ADDED_AGGREGATES,
    ADDED_FUNCTIONS,
    FORBIDDEN_FUNCTIONS,
    PLAIN_AGGREGATES,
    TYPED_VECTOR,
    TYPED_VECTOR_FUNCTIONS,
    UNSTABLE_FUNCTIONS,
    Explanation,
)
from raftsql.sql.request_checks import MAX_INTEGER, MAX_LENGTH, MIN_INTEGER

MAX_DATE_LENGTH: Final = 100

MAX_ARGUMENTS: Final = 4
"""Maximum number of arguments of an added function. APSW copies every argument, which SQLite's
memory limit doesn't cover, so no function may be registered as variadic."""

MAX_RETAINED_LENGTH: Final = 2 * MAX_LENGTH
"""Maximum total length of the values that a connection's `any_value` aggregates hold at a time."""

DECODE_BYTES: Final = 1 << 20
"""The size of the pieces in which a BLOB is decoded. Invalid UTF-8 is slow, and holds the GIL."""

Value = None | int | float | str | bytes


_DATE: Final = re.compile(
    r"\s*(\d{4})-(\d\d?)-(\d\d?)(?:[ T]+(\d\d?):(\d\d?)(?::(\d\d?)(?:\.(\d+))?)?"
    r"\s*(?:Z|[-+][\d:]+)?)?\s*",
    re.ASCII,
)

_DJANGO_DATE: Final = re.compile(
    r"\d{4}-\d\d-\d\d(?: (?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{6})?)?", re.ASCII
)
"""The form in which Django stores dates. `fromisoformat` reads it alike in all Python versions."""

_TIME: Final = re.compile(r"\s*(\d\d?):(\d\d?)(?::(\d\d?)(?:\.(\d+))?)?\s*", re.ASCII)

_SHIFTED_ZONE: Final = re.compile(r"(.*?)([-+])(\d\d?)(?::?(\d\d))?", re.ASCII)

_MICROSECOND: Final = timedelta(microseconds=1)


def integer_of(value: object) -> int:
    """Convert a value as SQLite's CAST(value AS INTEGER) does."""
    match value:
        case int():
            return value
        case float():
            return int(max(MIN_INTEGER, min(MAX_INTEGER, value)))
        case str() | bytes():
            text = value if isinstance(value, str) else value.decode("latin-1")
            prefix = _INTEGER.match(text)
            assert prefix is not None, "the pattern also matches the empty string"
            return max(MIN_INTEGER, min(MAX_INTEGER, int(f"{prefix[1]}0{prefix[2]}")))
        case _:
            return 0


_INTEGER: Final = re.compile(r"[ \t\n\v\f\r]*+([-+]?)0*+([0-9]{0,20})")
"""A pattern for the integer prefix of a string. Digits after the first twenty are ignored, because
twenty digits already overflow."""


def _size(text: str) -> int:
    """Return the length of a string in UTF-8 bytes."""
    return len(text if text.isascii() else text.encode())


def _name_of(value: Value) -> str:
    """Convert a value that should be a short name. Converting a huge BLOB would take seconds."""
    return str(value[: MAX_DATE_LENGTH + 1] if isinstance(value, str | bytes) else value)


def _error(message: str) -> apsw.Error:
    return with_code(apsw.SQLError(message), apsw.SQLITE_ERROR)


def _hashing(algorithm: str) -> Callable[[Functions, Value], str]:
    def compute(self: Functions, value: Value) -> str:
        content = value if isinstance(value, bytes) else self._text(value).encode()
        return hashlib.new(algorithm, content, usedforsecurity=False).hexdigest()

    return compute


def _aggregate(create: Callable[[], Variance | Fold]) -> Callable[[Functions], Variance | Fold]:
    return lambda self: create()


class FunctionHost:
    """Registers the functions that raftsql adds to SQLite, and owns their random number generator.

    SQLite counts a function call as a single instruction, however long the call takes. Each
    function therefore calls the connection's progress handler before doing any work. The date
    functions of a read worker don't, because its handler's system call costs as much as they do.
    The node kills a worker that is slow to stop.
    """

    def __init__(
        self, progress: Callable[[], bool] = lambda: False, *, in_worker: bool = False
    ) -> None:
        self._in_worker = in_worker
        self._progress = progress
        self._seed = int.from_bytes(apsw.randomness(8), "little")
        self._random: SeededRandom | None = None
        self.sqlite_vec = vectors.SqliteVec()
        self._functions = Functions(self)

    def draw(self) -> SeededRandom:
        """Return the random number generator, which is created on first use."""
        if self._random is None:
            self._random = SeededRandom(self._seed)
        return self._random

    def now_ms(self) -> int:
        """Return the current time in Unix milliseconds."""
        return system_clock.now_ms()

    def install(self, connection: apsw.Connection) -> None:
        """Register the functions on `connection`. Defaults, triggers and views may call them.

        Only a read worker's connection gets sqlite-vec's own functions. See `vectors`.
        """
        if self._in_worker:
            vectors.load_extension(connection)
        else:
            self._forward_vector_functions(connection)
        disable_functions(connection, FORBIDDEN_FUNCTIONS)
        for name, count in ADDED_FUNCTIONS.items():
            flags = apsw.SQLITE_INNOCUOUS
            if name not in UNSTABLE_FUNCTIONS:
                flags |= apsw.SQLITE_DETERMINISTIC
            function = self._wrap(name.lower())
            for arguments in [count] if count >= 0 else range(MAX_ARGUMENTS + 1):
                connection.create_scalar_function(name.lower(), function, arguments, flags=flags)
        for name in ADDED_AGGREGATES:
            add: Callable[..., None] = connection.create_window_function
            if name in PLAIN_AGGREGATES:
                add = connection.create_aggregate_function
            add(name.lower(), self._wrap(name.lower()), 1, flags=apsw.SQLITE_INNOCUOUS)

    def _forward_vector_functions(self, connection: apsw.Connection) -> None:
        def call(name: str, *arguments: apsw.SQLiteValue) -> Any:
            self._check_progress()
            return self.sqlite_vec.call(name, *arguments)

        flags = apsw.SQLITE_INNOCUOUS | apsw.SQLITE_DETERMINISTIC
        for name, count in vectors.FORWARDED_FUNCTIONS.items():
            connection.create_scalar_function(name, partial(call, name), count, flags=flags)
        for name in TYPED_VECTOR_FUNCTIONS:
            stub = partial(reject_call, name, TYPED_VECTOR)
            for arguments in (1, 2):
                connection.create_scalar_function(name.lower(), stub, arguments, flags=flags)

    def _wrap(self, name: str) -> Callable[..., Any]:
        function: Callable[..., Any] = getattr(self._functions, name)
        is_date = name.startswith("django_")
        if is_date and self._in_worker:
            return function

        def call(*arguments: apsw.SQLiteValue) -> Any:
            self._check_progress()
            return function(*arguments) if is_date or None not in arguments else None

        return call

    def _check_progress(self) -> None:
        if self._progress():
            raise with_code(apsw.InterruptError("interrupted"), apsw.SQLITE_INTERRUPT)


def disable_functions(connection: apsw.Connection, reasons: Mapping[str, Explanation]) -> None:
    """Replace functions with stubs that raise an error, and that the schema may not call.

    The authorizers reject these functions too, but SQLite does not call an authorizer for every
    default and check, and internal statements have no authorizer.
    """
    for name, explanation in reasons.items():
        stub = partial(reject_call, name, explanation)
        connection.create_scalar_function(name.lower(), None)  # This removes a variadic function.
        for arguments in (0, 1, 2):
            connection.create_scalar_function(
                name.lower(), stub, arguments, flags=apsw.SQLITE_DIRECTONLY
            )


def reject_call(name: str, explanation: Explanation, *_: apsw.SQLiteValue) -> apsw.SQLiteValue:
    """Raise the error of a disabled function."""
    message = f"{name.lower()}() is not allowed: {explanation.reason}"
    raise with_code(apsw.SQLError(message), apsw.SQLITE_ERROR)


def add_functions(connection: apsw.Connection) -> apsw.Connection:
    """Register raftsql's functions on `connection`, which needs them if the schema calls any."""
    FunctionHost().install(connection)
    return connection


class Functions:
    """The implementations of the added functions for one connection."""

    def __init__(self, host: FunctionHost) -> None:
        self._host = host
        self._retained_length = 0

    # Vectors

    def vector32(self, vector: Value) -> bytes:
        return vectors.to_blob(vector)

    vector = vec_f32 = vector32

    def vector_extract(self, vector: Value) -> str:
        return vectors.to_text(vector)

    def vector_distance_cos(self, left: Value, right: Value) -> float | None:
        return self._host.sqlite_vec.distance("vec_distance_cosine", left, right)

    def vector_distance_l2(self, left: Value, right: Value) -> float | None:
        return self._host.sqlite_vec.distance("vec_distance_l2", left, right)

    def libsql_vector_idx(self, *arguments: Value) -> None:
        """Emulate libSQL's vector index function by validating the vector.

        Searches don't get faster.
        """
        if arguments:
            vectors.to_blob(arguments[0])

    # Text

    def regexp(self, pattern: Value, text: Value) -> int:
        """Compute `text REGEXP pattern`."""
        try:
            return int(regexp.search(self._text(pattern), self._text(text)))
        except regexp.PatternError as error:
            raise _error(f"REGEXP: {error}") from None

    def lpad(self, text: Value, length: Value, fill: Value) -> str:
        return "".join(self._padded(text, length, fill))

    def rpad(self, text: Value, length: Value, fill: Value) -> str:
        return "".join(self._padded(text, length, fill)[::-1])

    def _padded(self, text: Value, length: Value, fill: Value) -> tuple[str, str]:
        """Return the padding that extends the text to `length`, and the text truncated to
        `length`."""
        unpadded, size, filling = self._text(text), integer_of(length), self._text(fill)
        missing = size - len(unpadded)
        if missing <= 0 or not filling:
            return "", unpadded[: max(0, size)]
        return self._repeated(filling, -(-missing // len(filling)))[:missing], unpadded

    def repeat(self, text: Value, count: Value) -> str:
        return self._repeated(self._text(text), integer_of(count))

    def _repeated(self, text: str, count: int) -> str:
        self._check_size(_size(text) * max(0, count))
        return text * count

    def _check_size(self, size: int) -> None:
        """Raise an error if a result of `size` bytes would be too large."""
        if size > MAX_LENGTH:
            raise with_code(apsw.TooBigError("string or blob too big"), apsw.SQLITE_TOOBIG)

    def reverse(self, text: Value) -> str:
        return self._text(text)[::-1]

    md5 = _hashing("md5")
    sha1 = _hashing("sha1")
    sha224 = _hashing("sha224")
    sha256 = _hashing("sha256")
    sha384 = _hashing("sha384")
    sha512 = _hashing("sha512")

    def _text(self, value: Value) -> str:
        """Convert a value to text. Invalid UTF-8 in a BLOB becomes U+FFFD."""
        match value:
            case str():
                return value
            case bytes():
                pieces = (
                    value[at : at + DECODE_BYTES] for at in range(0, len(value), DECODE_BYTES)
                )
                return "".join(codecs.iterdecode(pieces, "utf-8", "replace"))
            case _:
                return str(value)

    # Numbers

    def bitxor(self, one: Value, other: Value) -> int:
        return integer_of(one) ^ integer_of(other)

    def cot(self, angle: Value) -> float | None:
        if not isinstance(angle, int | float) or math.isinf(angle):
            return None
        tangent = math.tan(angle)
        return 1 / tangent if tangent else None

    def rand(self) -> float:
        """Return a random number in the range [0, 1)."""
        return (self._host.draw().word() >> 11) * 2.0**-53

    def uuidv4(self) -> str:
        words = self._host.draw()
        return UUID(int=words.word() << 64 | words.word(), version=4).hex

    def uuidv7(self) -> str:
        """Return the time and random bits. A counter would be state that replicas don't share."""
        words = self._host.draw()
        random_bits = (words.word() & 0xFFFF) << 64 | words.word()
        return UUID(int=self._host.now_ms() << 80 | random_bits, version=7).hex

    bit_and = _aggregate(lambda: Fold(operator.and_))
    bit_or = _aggregate(lambda: Fold(operator.or_))
    bit_xor = _aggregate(lambda: Fold(operator.xor))
    var_pop = _aggregate(lambda: Variance(is_sample=False, root=False))
    var_samp = _aggregate(lambda: Variance(is_sample=True, root=False))
    stddev_pop = _aggregate(lambda: Variance(is_sample=False, root=True))
    stddev_samp = _aggregate(lambda: Variance(is_sample=True, root=True))

    def any_value(self) -> FirstValue:
        return FirstValue(self._retain)

    def _retain(self, length: int) -> None:
        """Count a value that SQLite's memory limit doesn't cover. A negative length frees one."""
        if self._retained_length + length > MAX_RETAINED_LENGTH:
            raise with_code(apsw.TooBigError("too much data in any_value()"), apsw.SQLITE_TOOBIG)
        self._retained_length += length

    # Dates and times

    def django_date_extract(self, part: Value, when: Value) -> int | None:
        return self.django_datetime_extract(part, when, None, None)

    def django_datetime_extract(
        self, part: Value, when: Value, zone: Value, stored: Value
    ) -> int | None:
        parsed = self._in_zone(when, zone, stored)
        return None if parsed is None else _lookup(_PARTS, part)(parsed)

    def django_time_extract(self, part: Value, when: Value) -> int | None:
        parsed = _time_of(when)
        return None if parsed is None else _lookup(_TIME_PARTS, part)(parsed)

    def django_date_trunc(self, unit: Value, when: Value, zone: Value, stored: Value) -> str | None:
        parsed = self._in_zone(when, zone, stored)
        return None if parsed is None else _lookup(_DAYS, unit)(parsed).isoformat()

    def django_datetime_trunc(
        self, unit: Value, when: Value, zone: Value, stored: Value
    ) -> str | None:
        parsed = self._in_zone(when, zone, stored)
        if parsed is None:
            return None
        if unit in _TIMES:
            return f"{parsed.date().isoformat()} {_lookup(_TIMES, unit)(parsed.time())}"
        return f"{_lookup(_DAYS, unit)(parsed).isoformat()} 00:00:00"

    def django_time_trunc(self, unit: Value, when: Value, zone: Value, stored: Value) -> str | None:
        whole = self._in_zone(when, zone, stored)
        parsed = _time_of(when) if whole is None else whole.time()
        return None if parsed is None else _lookup(_TIMES, unit)(parsed)

    def django_datetime_cast_date(self, when: Value, zone: Value, stored: Value) -> str | None:
        parsed = self._in_zone(when, zone, stored)
        return None if parsed is None else parsed.date().isoformat()

    def django_datetime_cast_time(self, when: Value, zone: Value, stored: Value) -> str | None:
        parsed = self._in_zone(when, zone, stored)
        return None if parsed is None else parsed.time().isoformat()

    def django_time_diff(self, left: Value, right: Value) -> int | None:
        """Return the microseconds from `right` to `left`."""
        one, other = _time_of(left), _time_of(right)
        if one is None or other is None:
            return None
        return (datetime.combine(date.min, one) - datetime.combine(date.min, other)) // _MICROSECOND

    def django_timestamp_diff(self, left: Value, right: Value) -> int | None:
        """Return the microseconds from `right` to `left`."""
        one, other = _datetime_of(left), _datetime_of(right)
        return None if one is None or other is None else (one - other) // _MICROSECOND

    def django_format_dtdelta(
        self, operator: Value, left: Value, right: Value
    ) -> str | int | float | None:
        """Apply an arithmetic operator to dates, or to durations in microseconds."""
        if operator is None or left is None or right is None:
            return None
        sign = _name_of(operator).strip()
        if sign in ("+", "-"):
            return _shifted(sign, left, right)
        if not (isinstance(left, int | float) and isinstance(right, int | float)):
            return None
        if sign == "*":
            product = left * right
            return product if -(1 << 63) <= product < 1 << 63 else float(product)
        if sign == "/":
            return left / right if right else None
        raise _error(f"invalid operator for django_format_dtdelta: {sign[:20]!r}")

    def _in_zone(self, when: Value, zone: Value, stored: Value) -> datetime | None:
        """Parse a timestamp in the time zone `stored`, and convert it to `zone`."""
        parsed = _datetime_of(when)
        if parsed is None or (zone == stored and stored in (None, "UTC")):
            return parsed
        origin = _name_of(stored or "UTC")
        target = _name_of(zone or origin)
        if len(target) > MAX_DATE_LENGTH:
            _zone(target)  # No zone has such a long name, so this raises the error.
        if target == origin:
            _zone(origin)
            return parsed
        try:
            if target not in _zone_names() and (shift := _SHIFTED_ZONE.fullmatch(target)):
                by = timedelta(hours=int(shift[3]), minutes=int(shift[4] or 0))
                parsed += by if shift[2] == "+" else -by
                target = shift[1] or origin
            aware = datetime.combine(parsed, parsed.time(), _zone(origin))  # `replace` is slow.
            return aware.astimezone(_zone(target))
        except OverflowError:
            raise _error(
                f"date out of range: {parsed} in {target[:100]} (the year must be 1 to 9999)"
            ) from None


class Variance:
    """The aggregate behind `var_pop`, `var_samp`, `stddev_pop` and `stddev_samp`.

    The sums are exact, so the order of the rows does not matter and a window can remove values.
    """

    def __init__(self, *, is_sample: bool, root: bool) -> None:
        self._is_sample = is_sample
        self._root = root
        self._count = self._infinite = 0
        self._sum = self._squares = 0
        self._scale = 0
        """The binary scale of the integer sums. The real sum is `_sum / 2**_scale`, and the real
        sum of squares is `_squares / 2**(2 * _scale)`."""

    def inverse(self, value: Value) -> None:
        """Remove a value that has left the window."""
        self.step(value, -1)

    def step(self, value: Value, sign: int = 1) -> None:
        if value is None:
            return
        if not isinstance(value, int | float):
            raise _error("variance and standard deviation need numbers, not text or blobs")
        self._count += sign
        if not math.isfinite(value):
            self._infinite += sign
            return
        whole, divisor = value.as_integer_ratio()
        scale = divisor.bit_length() - 1
        if scale > self._scale:
            self._sum <<= scale - self._scale
            self._squares <<= 2 * (scale - self._scale)
            self._scale = scale
        whole <<= self._scale - scale
        self._sum += sign * whole
        self._squares += sign * whole * whole

    def value(self) -> float | None:
        """Return the current result, or NULL if there are too few values."""
        divisor = self._count - self._is_sample
        if divisor <= 0 or self._infinite:
            return None
        spread = self._count * self._squares - self._sum * self._sum
        try:
            variance = spread / (self._count * divisor << 2 * self._scale)
        except OverflowError:
            return math.inf
        return math.sqrt(variance) if self._root else variance

    final = value


class Fold:
    """An aggregate that combines all non-NULL values as integers. Without any, it returns NULL."""

    def __init__(self, combine: Callable[[int, int], int]) -> None:
        self._combine = combine
        self._value: int | None = None

    def step(self, value: Value) -> None:
        if value is not None:
            parsed = integer_of(value)
            self._value = parsed if self._value is None else self._combine(self._value, parsed)

    def final(self) -> Value:
        return self._value


class FirstValue:
    """The aggregate behind `any_value`, which returns the first value that is not NULL."""

    def __init__(self, retain: Callable[[int], None]) -> None:
        self._retain = retain
        self._value: Value = None

    def step(self, value: Value) -> None:
        if self._value is None:
            if isinstance(value, str | bytes):
                self._retain(len(value))
                weakref.finalize(self, self._retain, -len(value))  # An error skips `final`.
            self._value = value

    def final(self) -> Value:
        return self._value


def _shifted(sign: str, left: Value, right: Value) -> str | None:
    one, other = _date_or_duration(left), _date_or_duration(right)
    if one is None or other is None:
        return None
    try:
        if isinstance(other, timedelta):
            return str(one + other if sign == "+" else one - other)
        if isinstance(one, timedelta):
            return str(other + one) if sign == "+" else None
        difference = datetime.combine(one, _clock(one)) - datetime.combine(other, _clock(other))
        return str(difference) if sign == "-" else None
    except OverflowError:
        raise _error("date out of range: the year must be 1 to 9999") from None


def _clock(when: date) -> time:
    return when.time() if isinstance(when, datetime) else time()


def _date_or_duration(value: Value) -> date | timedelta | None:
    """Parse an operand as a date, a timestamp or a duration.

    A date without a time is returned as a date, so arithmetic on the result uses whole days.
    """
    if isinstance(value, int):
        try:
            return timedelta(microseconds=value)
        except OverflowError:
            return None
    when = _datetime_of(value)
    if when is None or ":" in str(value):
        return when
    return when.date()


def _parsed[T](pattern: re.Pattern[str], build: Callable[..., T], value: Value) -> T | None:
    # Limit the length, because matching can take quadratic time.
    is_short = isinstance(value, str) and len(value) <= MAX_DATE_LENGTH
    parsed = pattern.fullmatch(str(value)) if is_short else None
    if parsed is None:
        return None
    *numbers, fraction = parsed.groups(default="0")
    try:
        return build(*map(int, numbers), int(fraction[:6].ljust(6, "0")))
    except ValueError:
        return None


def _datetime_of(value: Value) -> datetime | None:
    if isinstance(value, str) and _DJANGO_DATE.fullmatch(value):
        try:
            return datetime.fromisoformat(value)
        except ValueError:
            return None
    return _parsed(_DATE, datetime, value)


def _time_of(value: Value) -> time | None:
    return _parsed(_TIME, time, value)


@cache
def _zone_names() -> frozenset[str]:
    return frozenset(resources.files("tzdata").joinpath("zones").read_text("utf-8").split())


@cache
def _zone(name: str) -> ZoneInfo:
    """Load a time zone from the tzdata package instead of from the operating system.

    The fingerprint includes the version of tzdata, so all nodes use the same time zone rules.
    """
    if name not in _zone_names():
        raise _error(f"unknown time zone: {name[:100]!r}")
    with resources.files("tzdata").joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


def _lookup[T](table: dict[str, T], name: Value) -> T:
    parsed = table.get(name) if isinstance(name, str) else None
    if parsed is None:
        choices = ", ".join(table)
        raise _error(f"invalid date or time part: {_name_of(name)[:100]!r}; use one of {choices}")
    return parsed


_TIME_PARTS: Final[dict[str, Callable[[Any], int]]] = {
    part: operator.attrgetter(part) for part in ("hour", "minute", "second", "microsecond")
}

_PARTS: Final[dict[str, Callable[[datetime], int]]] = {
    "year": lambda when: when.year,
    "iso_year": lambda when: when.isocalendar().year,
    "quarter": lambda when: (when.month + 2) // 3,
    "month": lambda when: when.month,
    "week": lambda when: when.isocalendar().week,
    "day": lambda when: when.day,
    "week_day": lambda when: when.isoweekday() % 7 + 1,
    "iso_week_day": lambda when: when.isoweekday(),
    **_TIME_PARTS,
}

_DAYS: Final[dict[str, Callable[[datetime], date]]] = {
    "year": lambda when: date(when.year, 1, 1),
    "quarter": lambda when: date(when.year, (when.month - 1) // 3 * 3 + 1, 1),
    "month": lambda when: date(when.year, when.month, 1),
    "week": lambda when: when.date() - timedelta(days=when.weekday()),
    "day": lambda when: when.date(),
}

_TIMES: Final[dict[str, Callable[[time], str]]] = {
    "hour": lambda when: f"{when.hour:02d}:00:00",
    "minute": lambda when: f"{when.hour:02d}:{when.minute:02d}:00",
    "second": lambda when: when.isoformat("seconds"),
}
