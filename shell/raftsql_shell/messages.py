"""Converts protobuf messages to the plain values that commands display and print as JSON.

protobuf's own JSON mapping doesn't suit scripts: it prints 64-bit integers as strings, and omits
fields that are not set.
"""

from typing import Any

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp


def to_dict(message: Message) -> Any:
    """Return every field of a message, in the order of the .proto file.

    An unset optional field or submessage becomes None. An enum value becomes the last word of its
    name in lowercase, and a timestamp becomes an RFC 3339 string. `raftsql_proto.responses` has the
    types of the results.
    """
    return {field.name: _field(message, field) for field in message.DESCRIPTOR.fields}


def _field(message: Message, field: Any) -> Any:
    value = getattr(message, field.name)
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        value_field = field.message_type.fields_by_name["value"]
        return {key: _value(value_field, value[key]) for key in sorted(value)}
    if field.is_repeated:
        return [_value(field, item) for item in value]
    if field.has_presence and not message.HasField(field.name):
        return None
    return _value(field, value)


def _value(field: Any, value: Any) -> Any:
    if isinstance(value, Timestamp):
        return value.ToJsonString()
    if isinstance(value, Message):
        return to_dict(value)
    if field.enum_type is not None:
        known = field.enum_type.values_by_number.get(value)  # The node may be a newer release.
        return "unknown" if known is None else known.name.rpartition("_")[2].lower()
    return value
