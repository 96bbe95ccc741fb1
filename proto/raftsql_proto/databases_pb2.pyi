from raftsql_proto import admin_pb2 as _admin_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CreateDatabaseRequest(_message.Message):
    __slots__ = ("name", "source")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    source: str
    def __init__(self, name: _Optional[str] = ..., source: _Optional[str] = ...) -> None: ...

class CreateDatabaseResponse(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class DropDatabaseRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DropDatabaseResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListDatabasesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListDatabasesResponse(_message.Message):
    __slots__ = ("databases",)
    DATABASES_FIELD_NUMBER: _ClassVar[int]
    databases: _containers.RepeatedCompositeFieldContainer[_admin_pb2.DatabaseSummary]
    def __init__(self, databases: _Optional[_Iterable[_Union[_admin_pb2.DatabaseSummary, _Mapping]]] = ...) -> None: ...

class ListSpaceRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListSpaceResponse(_message.Message):
    __slots__ = ("available_bytes",)
    class AvailableBytesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    AVAILABLE_BYTES_FIELD_NUMBER: _ClassVar[int]
    available_bytes: _containers.ScalarMap[int, int]
    def __init__(self, available_bytes: _Optional[_Mapping[int, int]] = ...) -> None: ...

class ReadSpaceRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Space(_message.Message):
    __slots__ = ("available_bytes",)
    AVAILABLE_BYTES_FIELD_NUMBER: _ClassVar[int]
    available_bytes: int
    def __init__(self, available_bytes: _Optional[int] = ...) -> None: ...

class ReadPlanRequest(_message.Message):
    __slots__ = ("database_id",)
    DATABASE_ID_FIELD_NUMBER: _ClassVar[int]
    database_id: str
    def __init__(self, database_id: _Optional[str] = ...) -> None: ...

class Plan(_message.Message):
    __slots__ = ("hosts", "administrators")
    class HostsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bool
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bool] = ...) -> None: ...
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    ADMINISTRATORS_FIELD_NUMBER: _ClassVar[int]
    hosts: _containers.ScalarMap[int, bool]
    administrators: _containers.RepeatedCompositeFieldContainer[Administrator]
    def __init__(self, hosts: _Optional[_Mapping[int, bool]] = ..., administrators: _Optional[_Iterable[_Union[Administrator, _Mapping]]] = ...) -> None: ...

class Administrator(_message.Message):
    __slots__ = ("name", "secret", "since")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SECRET_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    secret: bytes
    since: int
    def __init__(self, name: _Optional[str] = ..., secret: _Optional[bytes] = ..., since: _Optional[int] = ...) -> None: ...
