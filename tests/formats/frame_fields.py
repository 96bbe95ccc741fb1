"""Describes the driver's frames and the structures in them, with one line for each field."""

from collections.abc import Iterator
from enum import EnumType

import msgspec
from msgspec import inspect

from raftsql_common import frames, request_options, stored_types
from raftsql_common.stored_types import CommandResult, Many, Statement

ROOTS = frames.ClientFrame, frames.ServerFrame, CommandResult, Statement, Many
"""The last three are named here because the frames contain them as encoded bytes."""

BOUNDS = "ge", "le", "min_length", "max_length"
OPTIONS = "forbid_unknown_fields", "omit_defaults"


def describe_frames() -> list[str]:
    """Return the tags and options, each field's name, type and default, and the enums' values."""
    structs = (each for root in inspect.multi_type_info(ROOTS) for each in _structs_in(root))
    lines = {line for struct in structs for line in _describe(struct)}
    return sorted(lines.union(_enum_members()))


def _enum_members() -> Iterator[str]:
    """Describe every enum of the modules, because some are sent in plain integer fields."""
    for kind in (vars(frames) | vars(request_options) | vars(stored_types)).values():
        if isinstance(kind, EnumType):
            yield from (f"{kind.__name__}.{n} = {m.value}" for n, m in kind.__members__.items())


def _describe(struct: inspect.StructType) -> Iterator[str]:
    name = struct.cls.__name__
    if struct.tag is not None:
        yield f"{name} has the {struct.tag_field} {struct.tag}"
    yield from (f"{name} has {o}" for o in OPTIONS if getattr(struct.cls.__struct_config__, o))
    for position, field in enumerate(struct.fields):
        key = f"[{position}] " if struct.array_like else "."
        line = f"{name}{key}{field.encode_name}: {_name_of(field.type)}"
        if not field.required:
            has_factory = field.default is msgspec.NODEFAULT
            default = field.default_factory() if has_factory else field.default
            line += f" = {msgspec.json.encode(default).decode()}"
        yield line


def _name_of(kind: inspect.Type) -> str:
    if isinstance(kind, inspect.StructType | inspect.EnumType):
        return kind.cls.__name__
    name = type(kind).__name__.removesuffix("Type").lower()
    bounds = (f"{b}={limit}" for b in BOUNDS if (limit := getattr(kind, b, None)) is not None)
    parts = ", ".join([*map(_name_of, _parts_of(kind)), *bounds])
    return f"{name}[{parts}]" if parts else name


def _structs_in(kind: inspect.Type) -> Iterator[inspect.StructType]:
    if isinstance(kind, inspect.StructType):
        yield kind
    for part in _parts_of(kind):
        yield from _structs_in(part)


def _parts_of(kind: inspect.Type) -> tuple[inspect.Type, ...]:
    match kind:
        case inspect.StructType():
            return tuple(field.type for field in kind.fields)
        case inspect.UnionType():
            return kind.types
        case inspect.TupleType():
            return kind.item_types
        case inspect.DictType():
            return kind.key_type, kind.value_type
        case inspect.CollectionType():
            return (kind.item_type,)
    return ()
