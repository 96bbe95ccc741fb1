"""Builds protobuf messages from reports such as the node's status.

A report has the same field names as its message, so the conversion needs no list of fields. The
inverse is `raftsql_shell.messages.to_dict`.
"""

from typing import Any

import msgspec
from google.protobuf.json_format import ParseDict
from google.protobuf.message import Message

from raftsql_proto import users_pb2


def to_message[M: Message](kind: type[M], report: object) -> M:
    """Convert `report`, a dict or a struct, to a protobuf message of the class `kind`.

    A value of None leaves the field unset. The report specifies an enum value by the last word of
    its name. For example, "leader" means NODE_ROLE_LEADER. Raises KeyError if the report contains a
    field or an enum value that the message doesn't define.
    """
    return ParseDict(_fields(kind.DESCRIPTOR, msgspec.to_builtins(report)), kind())


def role_name(role: int) -> str:
    """Convert a role from a request to "read", "write" or "admin".

    Return an empty string for any other value.
    """
    if role == users_pb2.ROLE_NONE or role not in users_pb2.Role.values():
        return ""
    return users_pb2.Role.Name(role).removeprefix("ROLE_").lower()


def _fields(descriptor: Any, report: dict[str, Any]) -> dict[str, Any]:
    return {name: _value(descriptor.fields_by_name[name], item) for name, item in report.items()}


def _value(field: Any, value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_value(field, item) for item in value]
    if isinstance(value, dict):
        if not field.message_type.GetOptions().map_entry:
            return _fields(field.message_type, value)
        value_field = field.message_type.fields_by_name["value"]
        return {key: _value(value_field, item) for key, item in value.items()}
    if field.enum_type is not None and value is not None:
        names = field.enum_type.values_by_name
        return {name.rpartition("_")[2].lower(): name for name in names}[value]
    return value
