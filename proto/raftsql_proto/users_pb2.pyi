from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_NONE: _ClassVar[Role]
    ROLE_READ: _ClassVar[Role]
    ROLE_WRITE: _ClassVar[Role]
    ROLE_ADMIN: _ClassVar[Role]
ROLE_NONE: Role
ROLE_READ: Role
ROLE_WRITE: Role
ROLE_ADMIN: Role

class ChallengeRequest(_message.Message):
    __slots__ = ("user",)
    USER_FIELD_NUMBER: _ClassVar[int]
    user: str
    def __init__(self, user: _Optional[str] = ...) -> None: ...

class ChallengeResponse(_message.Message):
    __slots__ = ("salt", "cost", "block", "nonce")
    SALT_FIELD_NUMBER: _ClassVar[int]
    COST_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    salt: bytes
    cost: int
    block: int
    nonce: bytes
    def __init__(self, salt: _Optional[bytes] = ..., cost: _Optional[int] = ..., block: _Optional[int] = ..., nonce: _Optional[bytes] = ...) -> None: ...

class LoginRequest(_message.Message):
    __slots__ = ("user", "nonce", "client_nonce", "proof")
    USER_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NONCE_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    user: str
    nonce: bytes
    client_nonce: bytes
    proof: bytes
    def __init__(self, user: _Optional[str] = ..., nonce: _Optional[bytes] = ..., client_nonce: _Optional[bytes] = ..., proof: _Optional[bytes] = ...) -> None: ...

class LoginResponse(_message.Message):
    __slots__ = ("token", "seconds", "signature")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    token: str
    seconds: int
    signature: bytes
    def __init__(self, token: _Optional[str] = ..., seconds: _Optional[int] = ..., signature: _Optional[bytes] = ...) -> None: ...

class ChangeRequest(_message.Message):
    __slots__ = ("user", "add", "password", "remove", "grant", "revoke")
    USER_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    user: str
    add: AddUser
    password: str
    remove: bool
    grant: GrantPermission
    revoke: RevokePermission
    def __init__(self, user: _Optional[str] = ..., add: _Optional[_Union[AddUser, _Mapping]] = ..., password: _Optional[str] = ..., remove: _Optional[bool] = ..., grant: _Optional[_Union[GrantPermission, _Mapping]] = ..., revoke: _Optional[_Union[RevokePermission, _Mapping]] = ...) -> None: ...

class AddUser(_message.Message):
    __slots__ = ("password", "role")
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    password: str
    role: Role
    def __init__(self, password: _Optional[str] = ..., role: _Optional[_Union[Role, str]] = ...) -> None: ...

class GrantPermission(_message.Message):
    __slots__ = ("role", "table")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    role: Role
    table: str
    def __init__(self, role: _Optional[_Union[Role, str]] = ..., table: _Optional[str] = ...) -> None: ...

class RevokePermission(_message.Message):
    __slots__ = ("table",)
    TABLE_FIELD_NUMBER: _ClassVar[int]
    table: str
    def __init__(self, table: _Optional[str] = ...) -> None: ...

class ChangeResponse(_message.Message):
    __slots__ = ("index",)
    INDEX_FIELD_NUMBER: _ClassVar[int]
    index: int
    def __init__(self, index: _Optional[int] = ...) -> None: ...

class ListRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListResponse(_message.Message):
    __slots__ = ("users",)
    USERS_FIELD_NUMBER: _ClassVar[int]
    users: _containers.RepeatedCompositeFieldContainer[UserPermissions]
    def __init__(self, users: _Optional[_Iterable[_Union[UserPermissions, _Mapping]]] = ...) -> None: ...

class UserPermissions(_message.Message):
    __slots__ = ("user", "role", "tables")
    class TablesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Role
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Role, str]] = ...) -> None: ...
    USER_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    user: str
    role: Role
    tables: _containers.ScalarMap[str, Role]
    def __init__(self, user: _Optional[str] = ..., role: _Optional[_Union[Role, str]] = ..., tables: _Optional[_Mapping[str, Role]] = ...) -> None: ...

class ExportUsersRequest(_message.Message):
    __slots__ = ("stale", "member")
    STALE_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    stale: bool
    member: str
    def __init__(self, stale: _Optional[bool] = ..., member: _Optional[str] = ...) -> None: ...

class ExportUsersResponse(_message.Message):
    __slots__ = ("accounts",)
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    accounts: _containers.RepeatedCompositeFieldContainer[Account]
    def __init__(self, accounts: _Optional[_Iterable[_Union[Account, _Mapping]]] = ...) -> None: ...

class ImportUsersRequest(_message.Message):
    __slots__ = ("accounts",)
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    accounts: _containers.RepeatedCompositeFieldContainer[Account]
    def __init__(self, accounts: _Optional[_Iterable[_Union[Account, _Mapping]]] = ...) -> None: ...

class Account(_message.Message):
    __slots__ = ("name", "verifier", "role", "tables")
    class TablesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Role
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Role, str]] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    name: str
    verifier: bytes
    role: Role
    tables: _containers.ScalarMap[str, Role]
    def __init__(self, name: _Optional[str] = ..., verifier: _Optional[bytes] = ..., role: _Optional[_Union[Role, str]] = ..., tables: _Optional[_Mapping[str, Role]] = ...) -> None: ...
