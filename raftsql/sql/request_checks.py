"""Checks the SQL and the parameters of a request before it is executed.

Applications repeat the same few statements, so validation results are cached. A parameter must be
a 64-bit integer, a double, text, bytes or NULL.
"""

from collections.abc import Callable, Iterable
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from raftsql.sql.classify import (
    Classification,
    DeterminismMode,
    FixedSetting,
    Pinned,
    Rejected,
    SettingChange,
    StatementKind,
    StatementRejected,
    ValidationResult,
    VolatileCall,
    leading_word,
    rejection_message,
)
from raftsql.sql.commands import decode_many, decode_script, decode_statement
from raftsql.sql.repeats import Shortened
from raftsql.sql.validator import validate
from raftsql_common.stored_types import MAX_STATEMENTS, Many, Parameters, Statement
from raftsql_common.tokens import MAX_STATEMENT_CHARACTERS, SEMICOLON, Control, tokenize


class StatementInfo(NamedTuple):
    """The classification and validation result of a statement."""

    text: str
    kind: StatementKind
    validation: ValidationResult
    control: Control = Control.NONE
    """The transaction control operation. Set only if the statement's kind is TRANSACTION."""
    setting: SettingChange | FixedSetting | None = None
    """The setting that the statement reads or changes. Set only if its kind is SETTING."""
    message: str = ""
    """The error message, if the kind is REJECTED."""
    trimmed: str = ""
    """The SQL to run instead of `text`, or "" if `text` can run as it is. See `_trimmed`."""
    word: str = ""
    """The first word after any WITH clause, in uppercase. Finding it after many comments would
    block the event loop."""


_SKIPPED_AT_END: Final = "; \t\r\n"
"""The characters that APSW skips after a statement."""

MAX_CACHED_STATEMENTS: Final = 4_096
"""Maximum number of statements in one generation of the cache."""

MAX_CACHED_CHARACTERS: Final = 8 * 1024 * 1024
"""Maximum total length of the statements in one generation of the cache."""

MAX_CACHED_STATEMENT_LENGTH: Final = 64 * 1024
"""Maximum length of a cached statement. Longer statements are rarely sent twice."""


def statement_info(text: str, mode: DeterminismMode = DeterminismMode.PINNED) -> StatementInfo:
    validation: ValidationResult
    try:
        classification, validation = validate(text, mode)
        message = ""
    except StatementRejected as rejection:
        classification = Classification(StatementKind.REJECTED)
        validation = rejection.validation
        message = rejection_message(text, validation)
    return StatementInfo(
        text,
        classification.kind,
        validation,
        classification.control,
        classification.setting,
        message,
        "" if classification.kind is StatementKind.REJECTED else _trimmed(text),
        classification.verb_after_with or leading_word(text),
    )


def _trimmed(text: str) -> str:
    """Return a statement without the harmful text at its end, or "" if there is no such text.

    APSW takes anything after a semicolon for another statement. It would then report an error, such
    as a surplus parameter, only after the first statement has run.

    ALTER TABLE copies the end of its text into the table's definition. An open comment would hide
    the part of the definition that follows, such as its constraints.
    """
    alters = leading_word(text) == "ALTER"
    if not alters and ";" not in text.rstrip(_SKIPPED_AT_END):
        return ""
    tokens = tokenize(text)
    end = len(text)
    while tokens and tokens[-1].kind is SEMICOLON:
        end = tokens.pop().end
    if alters and tokens:
        copied = text[tokens[-1].end : end].rstrip("; \t\n\v\f\r")
        if not tokenize(f"{copied})"):  # A comment hides the parenthesis that SQLite would append.
            end = tokens[-1].end
    return text[:end] if text[end:].strip(_SKIPPED_AT_END) else ""


class StatementCache:
    """A two-generation cache of `StatementInfo`, keyed by SQL."""

    def __init__(self, mode: DeterminismMode = DeterminismMode.PINNED) -> None:
        self.mode = mode
        self._young: dict[str, StatementInfo] = {}
        self._old: dict[str, StatementInfo] = {}
        self._characters = 0

    def get(self, text: str) -> StatementInfo:
        """Classify and validate a statement. Raise RejectedValue if it is too long."""
        return self._young.get(text) or self._remember(text)

    def __len__(self) -> int:
        return len(self._young) + len(self._old)

    def _remember(self, text: str) -> StatementInfo:
        check_length(len(text), MAX_STATEMENT_CHARACTERS, "statement")
        result = self._old.get(text) or self._validate(text)
        if len(text) > MAX_CACHED_STATEMENT_LENGTH:
            return result
        if len(self._young) >= MAX_CACHED_STATEMENTS or self._characters > MAX_CACHED_CHARACTERS:
            self._old, self._young, self._characters = self._young, {}, 0
        self._young[text] = result
        self._characters += len(text)
        return result

    def _validate(self, text: str) -> StatementInfo:
        """Validate a statement, or reuse the result for the same statement with shorter lists."""
        short = Shortened(text)
        if short.text == text:
            return statement_info(text, self.mode)
        info = self.get(short.text)
        validation = _with_original_positions(info.validation, short)
        return info._replace(
            text=text,
            validation=validation,
            message=rejection_message(text, validation) if isinstance(validation, Rejected) else "",
            trimmed=info.trimmed and _trimmed(text),
        )


def _with_original_positions(validation: ValidationResult, short: Shortened) -> ValidationResult:
    match validation:
        case Pinned(calls):
            positions = short.original_positions([call.position for call in calls])
            return Pinned(tuple(map(VolatileCall, [call.name for call in calls], positions)))
        case Rejected(position=position, length=length):
            first, last = short.original_positions([position, position + length - 1])
            return msgspec.structs.replace(validation, position=first, length=last - first + 1)
        case _:
            return validation


MIN_INTEGER: Final = -(1 << 63)

MAX_INTEGER: Final = (1 << 63) - 1

MAX_PARAMETERS: Final = 32_766
"""Maximum number of parameters in a statement (SQLITE_MAX_VARIABLE_NUMBER)."""

MAX_LENGTH: Final = 64 * 1024 * 1024
"""Maximum size of a string or BLOB in bytes (SQLITE_MAX_LENGTH)."""

MAX_VALUES: Final = 1 << 20
"""Maximum number of msgpack values in a request body, including rows and parameter names. The
driver's `executemany` chunks stay within this limit, because a chunk has at most `MAX_VALUES` bytes
and each value takes at least one byte."""

MAX_CONTAINERS: Final = 2 * MAX_STATEMENTS + 1
"""Maximum number of arrays and maps in a request body. The limit allows a script with
`MAX_STATEMENTS` statements."""

_VALUE_TYPES: Final = frozenset({int, str, bytes, float, bool, type(None)})

# msgspec checks these constraints while it decodes, at no extra cost. It cannot decode a union of
# str and bytes, so blobs take the slower path. So do invalid values, which get a better error
# there.
_CheckedValue = (
    Annotated[int, msgspec.Meta(ge=MIN_INTEGER, le=MAX_INTEGER)] | float | str | bool | None
)

_CheckedList = Annotated[list[_CheckedValue], msgspec.Meta(max_length=MAX_PARAMETERS)]

_CheckedMap = Annotated[dict[str, _CheckedValue], msgspec.Meta(max_length=MAX_PARAMETERS)]


class _CheckedStatement(Statement, array_like=True, frozen=True):
    """A statement whose parameters are validated by the decoder."""

    parameters: _CheckedList | _CheckedMap | None = None


class _CheckedMany(Many, array_like=True, frozen=True):
    """An executemany whose parameter rows are validated by the decoder."""

    rows: Annotated[list[_CheckedList | _CheckedMap], msgspec.Meta(max_length=MAX_STATEMENTS)]


class RejectedValue(Exception):
    """A request contains an invalid value or exceeds a limit. Nothing was executed."""


def check_length(characters: int, maximum: int, subject: str) -> None:
    if characters > maximum:
        raise RejectedValue(
            f"{subject} too long: {characters} characters of SQL (maximum {maximum}); pass large"
            " values as parameters"
        )


def check(parameters: Parameters, prefix: str = "") -> None:
    """Raise RejectedValue for the first parameter that SQLite cannot store."""
    if not parameters:
        return
    if len(parameters) > MAX_PARAMETERS:
        problem = f"too many parameters: {len(parameters)} (maximum {MAX_PARAMETERS})"
        raise RejectedValue(prefix + problem)
    named: Iterable[tuple[int | str, Any]] = (
        parameters.items() if isinstance(parameters, dict) else enumerate(parameters, 1)
    )
    for name, value in named:
        reason = _value_problem(value)
        if reason:
            raise RejectedValue(f"{prefix}parameter {name}: {reason}")


# Layouts of msgpack values by their first byte (https://github.com/msgpack/msgpack, spec.md).

_FIXED_SIZES: Final = {
    **dict.fromkeys([*range(0x80), 0xC0, 0xC2, 0xC3, *range(0xE0, 0x100)], 1),  # fixint, nil, bool
    **{0xA0 + length: 1 + length for length in range(32)},  # fixstr
    0xCA: 5,  # float 32
    0xCB: 9,  # float 64
    **{first + n: 1 + (1 << n) for first in (0xCC, 0xD0) for n in range(4)},  # uint, int
    **{0xD4 + n: 2 + (1 << n) for n in range(5)},  # fixext
}
"""The total size in bytes of each fixed-size msgpack value, keyed by the value's first byte."""

_SIZED_HEADERS: Final = {
    **{first + n: (1 << n, 0) for first in (0xC4, 0xD9) for n in range(3)},  # bin, str
    **{0xC7 + n: (1 << n, 1) for n in range(3)},  # ext
}
"""The header layout of msgpack strings, bytes and extension values, keyed by the first byte. Each
layout is the width of the length field, and the number of bytes between the length field and the
data."""

_CONTAINER_HEADERS: Final = {
    **dict.fromkeys(range(0x80, 0x90), (0, 2)),  # fixmap
    **dict.fromkeys(range(0x90, 0xA0), (0, 1)),  # fixarray
    0xDC: (2, 1),  # array 16
    0xDD: (4, 1),  # array 32
    0xDE: (2, 2),  # map 16
    0xDF: (4, 2),  # map 32
}
"""The header layout of msgpack arrays and maps, keyed by the first byte. Each layout is the width
of the length field and the number of values per entry. The width is 0 if the first byte contains
the length."""


def _check_value_count(body: bytes) -> None:
    """Raise RejectedValue if decoding a body would create too many objects.

    A decoder holds the GIL, and can turn each byte into an object. A msgspec type can't limit the
    number of objects, because msgspec has no type that accepts both text and bytes but no arrays.
    This function reads only the headers of values, and leaves syntax errors to the decoder.
    """
    position = seen = containers = 0
    declared = 1
    end = len(body)
    while seen < declared and position < end:
        first = body[position]
        seen += 1
        if first in _FIXED_SIZES:
            position += _FIXED_SIZES[first]
        elif first in _SIZED_HEADERS:
            width, gap = _SIZED_HEADERS[first]
            position += 1 + width
            position += gap + int.from_bytes(body[position - width : position])
        elif first in _CONTAINER_HEADERS:
            width, values_per_entry = _CONTAINER_HEADERS[first]
            position += 1 + width
            length = int.from_bytes(body[position - width : position]) if width else first & 0x0F
            declared += length * values_per_entry
            containers += 1
            if declared > MAX_VALUES or containers > MAX_CONTAINERS:
                raise RejectedValue(
                    f"too many values in one request: the limits are {MAX_VALUES} values and"
                    f" {MAX_STATEMENTS} rows or statements; split the data into several requests"
                )
        else:
            return


_DECODE_ERRORS: Final = (msgspec.MsgspecError, ValueError, OverflowError, RecursionError)


def _validating_decoder[T](
    constrained: Any,
    exact: Callable[[bytes], T],
    rows_of: Callable[[T], Iterable[tuple[str, Parameters]]],
) -> Callable[[bytes], T]:
    """Return a function that decodes and validates a body.

    The function first tries the type `constrained`. If decoding fails, the function decodes
    the body with the type `exact`, and checks each parameter in the rows that `rows_of` returns.
    """
    decode: Callable[[bytes], T] = msgspec.msgpack.Decoder(constrained).decode

    def checked(body: bytes) -> T:
        if len(body) <= MAX_VALUES:  # Every value takes at least one byte.
            try:
                return decode(body)
            except _DECODE_ERRORS:
                pass  # The slower path accepts blobs, or reports the problem.
        _check_value_count(body)
        try:
            result = exact(body)
        except _DECODE_ERRORS as error:
            raise RejectedValue(f"malformed request body: {error}") from error
        for prefix, parameters in rows_of(result):
            check(parameters, prefix)
        return result

    return checked


check_statement: Final = _validating_decoder(
    _CheckedStatement, decode_statement, lambda statement: [("", statement.parameters)]
)

check_many: Final = _validating_decoder(
    _CheckedMany,
    decode_many,
    lambda many: ((f"row {n}: ", row) for n, row in enumerate(many.rows)),
)

check_script: Final = _validating_decoder(
    Annotated[list[_CheckedStatement], msgspec.Meta(max_length=MAX_STATEMENTS)],
    decode_script,
    lambda script: [("", statement.parameters) for statement in script],
)


def _value_problem(value: Any) -> str:
    """Return why a parameter is invalid, or "" if it is valid."""
    if type(value) is int:
        fits = MIN_INTEGER <= value <= MAX_INTEGER
        return "" if fits else f"{value} is out of range for a 64-bit integer"
    if type(value) in _VALUE_TYPES:
        return ""
    return (
        f"{_describe_type(value)} is not a valid SQL value;"
        " pass an integer, float, text, bytes or NULL"
    )


def _describe_type(value: Any) -> str:
    if type(value) is msgspec.msgpack.Ext:
        return f"a msgpack extension (code {value.code})"
    kind = type(value).__name__
    return {"datetime": "a msgpack timestamp", "list": "a list", "dict": "a map"}.get(kind, kind)
