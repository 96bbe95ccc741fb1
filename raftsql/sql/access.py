"""Users, roles and grants.

Users and grants are replicated state, which changes only through commands in the log (see
`apply_change`). The leader checks a write against the permissions that the user has at the write's
position in the log. Followers don't check it again.

A role applies to all tables, and includes the roles below it. A grant applies to one table.
Changing the schema requires the `write` role. Views and triggers confer no permissions. The user
needs permission for every table that a view or trigger accesses.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple

import msgspec


class Role(IntEnum):
    """A permission level, for all tables (a role) or for one table (a grant)."""

    NONE = 0
    READ = 1
    WRITE = 2
    ADMIN = 3


READS: Final = 1

WRITES: Final = 2

CHANGES_SCHEMA: Final = 3
"""The operations that need permission. CHANGES_SCHEMA does not apply to a specific table."""

Use = tuple[int, str]
"""An operation and the lowercase name of its table."""

MAX_USER_NUMBER: Final = 4095
"""The highest user ID. User IDs are limited because they must fit in a command's header."""

MAX_NAME_LENGTH: Final = 64
"""Maximum number of characters in a user name."""

_CROSS_TABLE_SOURCES: Final = frozenset(
    {"dbstat", "bytecode", "tables_used", "pragma_foreign_key_check"}
)
"""Tables that expose the pages or rowids of all tables. Reading them requires the `read` role."""

CATALOG_TABLES: Final = frozenset(
    {"sqlite_master", "sqlite_schema", "sqlite_temp_master", "sqlite_temp_schema"}
)
"""The schema tables. Every user may read them, because drivers and tools depend on that."""

ALL_TABLES: Final = ""
"""The key that represents all tables in `User.readable_since`."""


def share_left(own: int, total: int, limit: int) -> int:
    """Return how much more a user may take of a resource that all users share.

    The user already has `own`, and all users together have `total`. A user may have as much as
    remains free, which is half of `limit` for a user who is alone. The other users can therefore
    not be locked out.

    The limits on sessions and stored results use this rule, so it must be the same on every node.
    """
    return limit - total - own


def fold_name(name: str) -> str:
    """Return a name in lowercase, as SQLite compares names. Only ASCII letters are converted."""
    if name.isascii():
        return name.lower()
    return name.encode(errors="surrogatepass").lower().decode(errors="surrogatepass")


class User(msgspec.Struct, array_like=True, frozen=True):
    """A user account. Its `repr` omits the password hash."""

    number: int
    """The user ID, which every command carries. IDs are reused only after they wrap around."""
    name: str
    secret: bytes
    """The hash of the password, encrypted with the cluster's secret."""
    since: int
    """The log index at which the password was set. Tokens issued before this index are invalid."""
    role: Role = Role.NONE
    tables: dict[str, Role] = {}
    """The user's grants, keyed by lowercase table name."""
    readable_since: dict[str, int] = {}
    """A map from each granted table to the log index since which the user has been able to read the
    table without interruption. The key ALL_TABLES holds the equivalent index for the user's
    role."""
    readable_changed_at: int = 0
    """The log index at which the set of tables that the user can read last changed."""
    inherited: int = 0
    """For a user that `Inherit` manages, the version of the original's password. Otherwise 0."""

    def can_read_since(self, table: str) -> int | None:
        """Return the log index since which a table is readable, or None if it is not readable."""
        return self.readable_since.get(fold_name(table), self.readable_since.get(ALL_TABLES))

    def __repr__(self) -> str:
        return f"<user {self.name}, role {self.role.name.lower()}>"


class Access(msgspec.Struct, array_like=True, frozen=True):
    """The users at one position in the log."""

    users: dict[str, User] = {}
    last_number: int = 0

    @property
    def is_enabled(self) -> bool:
        """Whether clients must authenticate, which is the case once a user exists."""
        return bool(self.users)

    @property
    def numbers(self) -> set[int]:
        return {user.number for user in self.users.values()}

    def user_by_number(self, number: int) -> User | None:
        return next((user for user in self.users.values() if user.number == number), None)

    def permissions(self, number: int) -> Permissions | None:
        """Return the permissions of the user with this ID, or None if they are unrestricted."""
        if not self.users:
            return None
        user = self.user_by_number(number)
        if user is None:
            return Permissions("(removed)", Role.NONE, {})
        return None if user.role >= Role.WRITE else Permissions(user.name, user.role, user.tables)


class Permissions(NamedTuple):
    """The permissions of a user whose role is below `write`."""

    name: str
    role: Role
    tables: dict[str, Role]

    def denial_reason(self, uses: Iterable[Use], grant_tables: Mapping[str, str]) -> str | None:
        """Return the reason to deny a statement that needs the permissions in `uses`, or None.

        `grant_tables` maps each table and view to the table whose grants apply.
        Any other name is a common table expression or a table-valued function.
        """
        for operation, table in sorted(uses):
            if not self._allows(operation, table, grant_tables):
                return f"user {self.name} may not {_VERB[operation]} {table or 'the schema'}"
        return None

    def _allows(self, operation: int, table: str, grant_tables: Mapping[str, str]) -> bool:
        if operation == CHANGES_SCHEMA:
            return False
        if operation == READS and (self.role >= Role.READ or table in CATALOG_TABLES):
            return True
        grant_table = grant_tables.get(table)
        if grant_table is None:
            return operation == READS and not (
                table.startswith("sqlite_") or table in _CROSS_TABLE_SOURCES
            )
        return self.tables.get(grant_table, Role.NONE) >= operation


_VERB: Final = {READS: "read", WRITES: "write to", CHANGES_SCHEMA: "change"}

NO_USERS: Final = Access()
"""The access state of a cluster without users."""


# Changes.


class AddUser(msgspec.Struct, array_like=True, frozen=True, tag=1):
    name: str
    secret: bytes
    role: Role = Role.NONE


class SetSecret(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """A request to set a new password.

    Tokens and connections that used the old password become invalid.
    """

    name: str
    secret: bytes


class RemoveUser(msgspec.Struct, array_like=True, frozen=True, tag=3):
    name: str


class Grant(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Set a user's role or, if `table` is given, grant access to that table."""

    name: str
    role: Role
    table: str = ""


class Revoke(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """Remove a user's role or, if `table` is given, the grant for that table."""

    name: str
    table: str = ""


class Reencrypt(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """Replace a password hash with the same hash, encrypted with a new cluster secret.

    Only the leader makes this change. The change is ignored if the hash is no longer `before`,
    because the password has then been changed in the meantime.
    """

    name: str
    before: bytes
    secret: bytes


class Inherit(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """Replace the admins that are managed elsewhere. Only the leader makes this change.

    Such an admin replaces an ordinary user of the same name, and no user can change it.
    """

    admins: dict[str, tuple[int, bytes]]
    """The version and the encrypted hash of each admin's password, by name."""


class Account(msgspec.Struct, array_like=True, frozen=True):
    """The part of a `User` that a backup preserves."""

    name: str
    secret: bytes
    role: Role
    tables: dict[str, Role]


class ReplaceUsers(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """Replace the users with those of a backup.

    The requester and the inherited admins stay as they are, so the database keeps an admin.
    """

    accounts: list[Account]


Change = AddUser | SetSecret | RemoveUser | Grant | Revoke | Reencrypt | Inherit | ReplaceUsers

decode_access = msgspec.msgpack.Decoder(Access).decode

decode_change = msgspec.msgpack.Decoder(Change).decode


class InvalidAccessChange(Exception):
    """A change to users or grants is not allowed. The message is shown to the user."""


def apply_change(access: Access, change: Change, *, by: int, index: int) -> Access:
    """Apply a change to the users or grants, and return the new state.

    `by` is the ID of the requesting user, and `index` is the log index of the change.
    """
    _check_requester(access, change, by)
    if isinstance(change, AddUser):
        return _add_user(access, change, index)
    if isinstance(change, Inherit):
        return _inherit(access, change, index)
    if isinstance(change, ReplaceUsers):
        return _replace_users(access, change, by, index)
    user = access.users.get(change.name)
    if user is None:
        raise InvalidAccessChange(f"no such user: {change.name}")
    if user.inherited and not isinstance(change, Reencrypt):
        raise InvalidAccessChange(f"user {user.name} belongs to the database main; change it there")
    users = dict(access.users)
    match change:
        case RemoveUser():
            del users[user.name]
        case SetSecret(_, secret):
            users[user.name] = msgspec.structs.replace(user, secret=secret, since=index)
        case Reencrypt(_, before, secret):
            if user.secret == before:
                users[user.name] = msgspec.structs.replace(user, secret=secret)
        case Grant(_, role, ""):
            users[user.name] = msgspec.structs.replace(user, role=role)
        case Revoke(_, ""):
            users[user.name] = msgspec.structs.replace(user, role=Role.NONE)
        case Grant(_, role, table):
            if role not in (Role.READ, Role.WRITE):
                raise InvalidAccessChange("the permission on a table must be read or write")
            tables = {**user.tables, fold_name(table): role}
            users[user.name] = msgspec.structs.replace(user, tables=tables)
        case Revoke(_, table):
            tables = {t: r for t, r in user.tables.items() if t != fold_name(table)}
            users[user.name] = msgspec.structs.replace(user, tables=tables)
    if isinstance(change, Grant | Revoke):
        users[user.name] = _track_readable(user, users[user.name], index)
    if all(other.role != Role.ADMIN for other in users.values()):
        raise InvalidAccessChange(
            "cannot remove the last admin; give another user the admin role first"
        )
    return msgspec.structs.replace(access, users=users)


def _track_readable(before: User, after: User, index: int) -> User:
    """Update the user's `readable_since` after a change of permissions at the log index `index`."""
    names = [*after.tables, *([ALL_TABLES] if after.role >= Role.READ else [])]
    since = {name: before.can_read_since(name) or index for name in names}
    reads_same_tables = since.keys() == before.readable_since.keys() or (
        ALL_TABLES in since and ALL_TABLES in before.readable_since
    )
    changed_at = before.readable_changed_at if reads_same_tables else index
    return msgspec.structs.replace(after, readable_since=since, readable_changed_at=changed_at)


def _check_requester(access: Access, change: Change, by: int) -> None:
    """Check that the requesting user is still allowed to make the change."""
    if not access.is_enabled or isinstance(change, Reencrypt | Inherit):
        return
    requester = access.user_by_number(by)
    is_own_password = (
        isinstance(change, SetSecret) and requester is not None and requester.name == change.name
    )
    if requester is None or not (is_own_password or requester.role is Role.ADMIN):
        raise InvalidAccessChange("only an admin may change users")


def _inherit(access: Access, change: Inherit, index: int) -> Access:
    if not change.admins:  # Removing the last user would open the database to everyone.
        raise InvalidAccessChange("cannot remove all inherited admins")
    versions = {name: version for name, (version, _) in change.admins.items()}
    kept = {n: user for n, user in access.users.items() if user.inherited == versions.get(n, 0)}
    access = msgspec.structs.replace(access, users=kept)
    for name, (version, secret) in change.admins.items():
        if name not in kept:
            with suppress(InvalidAccessChange):  # The limit on users must not prevent a removal.
                access = _add_user(access, AddUser(name, secret, Role.ADMIN), index, version)
    return access


def _replace_users(access: Access, change: ReplaceUsers, by: int, index: int) -> Access:
    if not access.is_enabled:
        raise InvalidAccessChange("only an admin may replace the users; add an admin first")
    fixed = {name for name, user in access.users.items() if user.inherited or user.number == by}
    accounts = {account.name: account for account in change.accounts if account.name not in fixed}
    kept = {name: user for name, user in access.users.items() if name in fixed or name in accounts}
    access = msgspec.structs.replace(access, users=kept)
    for name, account in accounts.items():
        if any(role not in (Role.READ, Role.WRITE) for role in account.tables.values()):
            raise InvalidAccessChange("the permission on a table must be read or write")
        if name not in access.users:
            access = _add_user(access, AddUser(name, account.secret), index)
        before = access.users[name]
        after = msgspec.structs.replace(
            before,
            secret=account.secret,
            since=before.since if before.secret == account.secret else index,
            role=account.role,
            tables={fold_name(table): role for table, role in account.tables.items()},
        )
        access.users[name] = _track_readable(before, after, index)
    return access


def _add_user(access: Access, change: AddUser, index: int, inherited: int = 0) -> Access:
    name = change.name
    if not is_valid_name(name):
        raise InvalidAccessChange(
            f"invalid user name: {name[: MAX_NAME_LENGTH + 1]!r}; use 1 to {MAX_NAME_LENGTH} ASCII"
            " letters, digits and . _ - @ +, with at least one letter or digit"
        )
    if name in access.users:
        raise InvalidAccessChange(f"user {name} already exists")
    if not access.users and change.role is not Role.ADMIN:
        raise InvalidAccessChange(
            "the first user must be an admin, because only admins can add other users"
        )
    number = _free_number(access)
    user = User(number, name, change.secret, index, change.role, inherited=inherited)
    users = {**access.users, name: _track_readable(user, user, index)}
    return msgspec.structs.replace(access, users=users, last_number=number)


def is_valid_name(text: str) -> bool:
    letters = "".join(letter for letter in text if letter not in "._-@+")
    return (
        bool(letters) and len(text) <= MAX_NAME_LENGTH and letters.isascii() and letters.isalnum()
    )


def _free_number(access: Access) -> int:
    taken = access.numbers
    for step in range(1, MAX_USER_NUMBER + 1):
        number = (access.last_number + step - 1) % MAX_USER_NUMBER + 1
        if number not in taken:
            return number
    raise InvalidAccessChange(f"too many users (maximum {MAX_USER_NUMBER})")
