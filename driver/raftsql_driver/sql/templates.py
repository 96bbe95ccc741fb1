"""Converts a template string, such as `t"SELECT {x}"`, to SQL and parameters.

No value can change a statement's structure, because each interpolation becomes whole tokens:

- The text before an interpolation must end outside all quotes and comments. So must a template's
  last text, because the template may be part of another one.
- A space separates an interpolation from any character that could merge with it, as `-` would with
  `-1`.
- Only a negative literal and an empty collection are not one token per value. They are accepted
  only where they can't combine with their neighbors.

The formats `i`, `l` and `q` follow psycopg. A trailing comma applies a format to each item of a
collection.
"""

import array
import math
import re
from collections.abc import Collection, Mapping
from functools import lru_cache
from operator import attrgetter, length_hint
from string.templatelib import Template
from typing import Any, Final, NamedTuple

from raftsql_common import tokens
from raftsql_driver.errors import Error, InvalidType, ProgrammingError, describe_type
from raftsql_driver.sql import conversion
from raftsql_driver.sql.conversion import NATIVE_TYPES, Parameters, PrepareProtocol
from raftsql_driver.sql.statements import MAX_CACHED_LENGTH, numbered_parameters

_FORMATS: Final = ("", "i", "l", "q")

_PUNCTUATION: Final = frozenset(" \t\n\f\r(),;.+-*/%&|~<>=!")
"""The characters that may touch a value. Any other would suggest that the two form one token."""

_BEFORE_OPERAND: Final = tokens.words(
    "ALL AND BETWEEN CASE DEFAULT DISTINCT ELSE FROM HAVING IS LIMIT NOT ON OR RETURNING SELECT"
    " THEN WHEN WHERE"
)
"""The keywords after which a minus sign is never a subtraction. None of them can be a name."""

_NOT_IN_SQL: Final = re.compile("[\0\ud800-\udfff]")

_CONTAINERS: Final = frozenset({list, tuple, set, frozenset, range, array.array, Template})
"""The types that are mistaken for a single value if their format is forgotten."""

_OPENS_LIST: Final = re.compile(r"\bIN\s*\(\s*\Z", re.IGNORECASE)

_PARAMETER_IN_SCHEMA: Final = re.compile(
    "parameters are not allowed|cannot use variables|is not constant|number of bindings"
)
"""SQLite's errors for a parameter in a view, a trigger, a default and a virtual table. Unlike its
other errors for a misplaced parameter, they have no position."""


class _Field(NamedTuple):
    """An interpolation without its value, and the SQL that follows it."""

    expression: str
    format: str
    is_collection: bool
    is_in_parentheses: bool
    following: str


class _Layout(NamedTuple):
    """The part of a template that doesn't depend on its values."""

    start: str
    fields: tuple[_Field, ...]
    has_placeholders: bool
    fixed_sql: str | None
    """The whole SQL, if every value is a single parameter, as in most templates."""


def expand(template: Template, given: Parameters | None) -> tuple[str, Parameters | None]:
    """Return a statement's SQL and parameters. `given` are the call's separate parameters."""
    layout, values = _layout_of(template), template.values
    is_given = given is not None and length_hint(given, 1) > 0
    if layout.fixed_sql and not is_given and NATIVE_TYPES.issuperset(map(type, values)):
        return layout.fixed_sql, values
    builder = _Builder(layout, values)
    if builder.parameter is None:
        return "".join(builder.parts), given
    if is_given or builder.has_placeholders:
        problem = "the statement also has placeholders or separate parameters"
        raise _invalid(builder.parameter, f"{problem}; put every value in the template")
    return "".join(builder.parts), builder.values


def expand_without_parameters(template: Template, method: str) -> str:
    """Return the SQL for a method that can't take parameters from a template."""
    builder = _Builder(_layout_of(template), template.values)
    if (name := builder.parameter) is not None:
        problem = f"{method}() takes no parameters from a template"
        raise _invalid(name, f"{problem}; write {{{name}:l}} for a literal, or call execute()")
    return "".join(builder.parts)


def add_format_hint(error: Error, sql: str) -> None:
    """Add a hint to the error of an expanded template, if SQLite has rejected a parameter."""
    is_at_parameter = sql[: error.position + 1].rstrip(" (.").endswith("?")
    if is_at_parameter or ("?" in sql and _PARAMETER_IN_SCHEMA.search(str(error))):
        error.args = (
            f"{str(error).removesuffix('.')}; in a template, {{value}} becomes the parameter ?, so"
            " write {value:i} for a name or {value:l} for a literal",
        )


def unsupported(interface: str) -> InvalidType:
    """Return the error for a template in another library's interface, which has its own syntax."""
    return InvalidType(f"{interface} doesn't accept template strings; pass a str and parameters")


class _Builder:
    """Collects the SQL and the parameters of a template and of the templates inside it."""

    def __init__(self, layout: _Layout, values: tuple[Any, ...]) -> None:
        self.parts: list[str] = []
        self.values: list[Any] = []
        self.parameter: str | None = None
        """The expression of a field that stands for parameters, even for an empty collection."""
        self.has_placeholders = False
        self._add_template(layout, values)

    def _add_template(self, layout: _Layout, values: tuple[Any, ...]) -> None:
        self.has_placeholders |= layout.has_placeholders
        self.parts.append(layout.start)
        for field, value in zip(layout.fields, values, strict=True):
            if not field.format:
                self.parameter = field.expression
            if field.is_collection:
                self._add_items(field, value)
            else:
                self._add(field, value)
            self.parts.append(field.following)

    def _add_items(self, field: _Field, value: Any) -> None:
        # An iterator would silently be empty if the template ran again.
        if not isinstance(value, Collection) or isinstance(value, (str, bytes, bytearray, Mapping)):
            raise _invalid(field.expression, f"it is {describe_type(value)}; pass a list of items")
        if _is_array(value) and len(getattr(value, "shape", ())) > 1:
            raise _invalid(field.expression, "it has rows and columns; pass one column")
        items = list(value)
        if not items and not field.is_in_parentheses:
            raise _invalid(field.expression, "it is empty; pass at least one item")
        if not field.format and NATIVE_TYPES.issuperset(map(type, items)):
            self.values += items
            self.parts.append(", ".join("?" * len(items)))
            return
        for index, item in enumerate(items):
            if index:
                self.parts.append(", ")
            self._add(field, item)

    def _add(self, field: _Field, value: Any) -> None:
        name, kind = field.expression, type(value)
        if field.format == "q":
            if kind is not Template:
                hint = 'write SQL as a template, such as t"DESC"'
                raise _invalid(name, f":q needs a template, not {describe_type(value)}; {hint}")
            self._add_template(_layout_of(value), value.values)
        elif self._has_items(field, value) and (kind, PrepareProtocol) not in conversion.adapters:
            spec = "q" if kind is Template else f"{field.format},"
            hint = "pass single values" if field.is_collection else f"write {{{name}:{spec}}}"
            if hasattr(value, "tobytes"):
                hint += ", or call tobytes() for a blob"
            raise _invalid(name, f"{describe_type(value)} is not a single value; {hint}")
        elif _is_raw_scalar(value) and (kind, PrepareProtocol) not in conversion.adapters:
            raise _invalid(name, f"{describe_type(value)} would become a blob; convert it first")
        elif not field.format:
            self.values.append(value)
            self.parts.append("?")
        elif field.format == "i":
            self.parts.append(_name(name, value))
        else:
            literal = _literal(name, value)
            if literal[0] == "-" and not self._expects_operand():
                raise _invalid(name, "its sign could be a subtraction; put it in parentheses")
            self.parts.append(literal)

    def _has_items(self, field: _Field, value: Any) -> bool:
        """Return whether a value is a collection. A vector is one value, except in `IN (...)`."""
        if conversion.is_numpy_vector(value):
            return not field.is_collection and bool(_OPENS_LIST.search(self.parts[-1]))
        return type(value) in _CONTAINERS or _is_array(value)

    def _expects_operand(self) -> bool:
        for part in reversed(self.parts):
            for last in tokens.tokenize(part)[-1:]:
                if last.kind is tokens.OPERATOR:
                    return last.key != ")"
                return last.kind is tokens.WORD and last.key in _BEFORE_OPERAND
        return False


def _is_array(value: Any) -> bool:
    """Return whether a value is an array or a data frame. NumPy's scalars have an empty shape."""
    return hasattr(type(value), "__array__") and getattr(value, "shape", None) != ()


def _is_raw_scalar(value: Any) -> bool:
    """Return whether a value is a NumPy date, duration or record, for which SQLite has no type."""
    return getattr(getattr(value, "dtype", None), "kind", "") in ("M", "m", "V")


def _name(expression: str, value: Any) -> str:
    """Quote a name in backticks. In double quotes, a misspelled name would become a string."""
    if not isinstance(value, str):
        raise _invalid(expression, f"it is {describe_type(value)}; pass a name as a str")
    name = str.__str__(value)  # A subclass could override `replace`.
    if _NOT_IN_SQL.search(name):
        raise _invalid(expression, "it contains a NUL or a lone surrogate; choose another name")
    return "`" + name.replace("`", "``") + "`"


def _literal(expression: str, value: Any) -> str:
    """Return a literal for what SQLite would receive if the value were a parameter."""
    value = conversion.native_value(f"{{{expression}}}", value)
    if type(value) is str and _NOT_IN_SQL.search(value):
        raise _invalid(expression, "it contains a NUL or a lone surrogate; use a parameter")
    if type(value) is float and math.isnan(value):
        return "NULL"
    return tokens.literal(int(value) if type(value) is bool else value)


_form_of: Final = attrgetter("expression", "conversion", "format_spec")


def _layout_of(template: Template) -> _Layout:
    strings, forms = template.strings, tuple(map(_form_of, template.interpolations))
    is_short = len("?".join(strings)) <= MAX_CACHED_LENGTH
    return _cached_layout(strings, forms) if is_short else _layout(strings, forms)


def _layout(strings: tuple[str, ...], forms: tuple[tuple[str, str | None, str], ...]) -> _Layout:
    """Check a template's text and formats, and separate the text from the interpolations."""
    texts = list(strings)
    for index, (name, converter, spec) in enumerate(forms):
        before, after = strings[index], strings[index + 1]
        if not _ends_between_tokens(before):
            hint = f"move it out, as in a = {{{name}}} or a LIKE '%' || {{{name}}} || '%'"
            raise _invalid(name, f"it is inside quotes or a comment; {hint}")
        if converter:
            raise _invalid(name, f"!{converter} is not supported; convert the value in Python")
        if spec.removesuffix(",") not in _FORMATS:
            hint = "use :i for a name, :l for a literal or :q for a template"
            raise _invalid(name, f"unknown format {spec!r}; {hint}, and a comma for a collection")
        follows_value = index > 0 and not before and forms[index - 1][2] != "q"
        if spec != "q" and (follows_value or not _PUNCTUATION.issuperset(before[-1:] + after[:1])):
            hint = "add a space, or build the whole name or value in Python"
            raise _invalid(name, f"it can't be a part of a name or a value; {hint}")
        if (before or index) and not before.endswith((" ", "\n", "(", ",")):
            texts[index] += " "
        if after and not after.startswith((" ", "\n", ")", ",", ";")):
            texts[index + 1] = " " + after
    if not _ends_between_tokens(texts[-1]):
        texts[-1] += "\n"  # This ends a line comment.
        if not _ends_between_tokens(texts[-1]):
            raise ProgrammingError(
                f"a template ends inside quotes or a comment: {strings[-1][-40:]!r}; close them"
            )
    fields = []
    for (name, _, spec), before, after in zip(forms, texts, texts[1:], strict=False):
        is_enclosed = before.rstrip().endswith("(") and after.lstrip().startswith(")")
        fields.append(_Field(name, spec.removesuffix(","), spec.endswith(","), is_enclosed, after))
    has_placeholders = any(map(numbered_parameters, texts))
    is_fixed = not has_placeholders and not any(spec for _, _, spec in forms)
    return _Layout(texts[0], tuple(fields), has_placeholders, "?".join(texts) if is_fixed else None)


_cached_layout: Final = lru_cache(maxsize=2048)(_layout)


def _ends_between_tokens(text: str) -> bool:
    """Return whether a semicolon after `text` would be a token of its own."""
    return any(token.start == len(text) for token in tokens.iter_tokens(text + ";"))


def _invalid(expression: str, reason: str) -> ProgrammingError:
    return ProgrammingError(f"cannot use {{{expression}}} in a template: {reason}")
