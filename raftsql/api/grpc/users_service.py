"""The `raftsql.v1.Users` gRPC service: login, and management of users and their permissions.

Each change is proposed as a command in the Raft log. The leader hashes passwords first, so the log
contains only encrypted verifiers. Permissions are stored by table name, so the leader checks that
the table exists.
"""

import asyncio
import difflib
import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Final

import grpc
import msgspec

from raftsql.auth import authenticator as auth
from raftsql.auth.authenticator import TOKEN_SECONDS, Authenticator, AuthError, Caller, CallRejected
from raftsql.auth.secret import WrongSecret
from raftsql.cluster.leader_proxy import (
    LeaderService,
)
from raftsql.net.calls import CALL, Context, GrpcCall
from raftsql.net.dialer import Dialer
from raftsql.replica.database import Database, Preemption, RequestError
from raftsql.sql.access import (
    Account,
    AddUser,
    Grant,
    Reencrypt,
    RemoveUser,
    ReplaceUsers,
    Revoke,
    Role,
    SetSecret,
    User,
    fold_name,
)
from raftsql.sql.access import Change as AnyChange
from raftsql.sql.commands import CommandKind, encode, of_user
from raftsql_common.frames import decode_rows
from raftsql_common.routing import MAIN
from raftsql_common.stored_types import Failed, Settings, decode_result
from raftsql_proto import users_pb2
from raftsql_proto.users_pb2_grpc import UsersStub

log = logging.getLogger("raftsql.api")

CHANGE_SECONDS: Final = 10.0

CATCH_UP_SECONDS: Final = 1.0
"""Maximum time to wait for recent changes to the users before a login fails or they are listed."""

ABORT_AFTER_SECONDS: Final = 2.0
"""Maximum time that an open transaction may block a change to the users. The transaction is then
rolled back, because it may belong to the user who is being removed."""

REENCRYPT_POLL_SECONDS: Final = 1.0
"""Interval at which the leader looks for passwords to encrypt with a new cluster secret."""

FIRST_ADMIN: Final = "root"
"""The name of the administrator whose password is in `admin_password_file`."""

FIRST_ADMIN_POLL_SECONDS: Final = 0.1

MAX_SUGGESTION_TABLES: Final = 1000
"""Maximum number of table names that are searched for a spelling suggestion."""

_NAMES_SQL: Final = (
    "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view')"
    " AND name NOT LIKE 'sqlite\\_raftsql\\_%' ESCAPE '\\'"
    f" ORDER BY name <> ?1 COLLATE NOCASE, name LIMIT {MAX_SUGGESTION_TABLES}"
)
"""A query that lists tables and views. A name that matches the parameter sorts first, so the LIMIT
clause never omits that name."""

_ROLES: Final = {
    users_pb2.ROLE_NONE: Role.NONE,
    users_pb2.ROLE_READ: Role.READ,
    users_pb2.ROLE_WRITE: Role.WRITE,
    users_pb2.ROLE_ADMIN: Role.ADMIN,
}
_ROLE_MESSAGES: Final = {role: number for number, role in _ROLES.items()}


class UsersService(LeaderService):
    """The Users service. Users can be changed only after `attach` has been called."""

    _stub = UsersStub

    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator
        self.changing_users: Callable[[], AbstractAsyncContextManager[object]] = nullcontext
        """Returns the context in which the leader changes the users."""

    def attach(self, database: Database, dialer: Dialer, address: str) -> None:
        """Enable changes. Call this once the node has joined a cluster."""
        self._database = database
        self._dialer = dialer
        self._address = address

    async def create_first_admin(self, password: str) -> None:
        """Wait until the cluster has users. If this node leads before then, add FIRST_ADMIN."""
        database = self.running
        while not self._authenticator.access().is_enabled:
            if database.group.is_confirmed_leader:
                with suppress(RequestError):
                    await self._add_first_admin(password)
            await asyncio.sleep(FIRST_ADMIN_POLL_SECONDS)

    async def _add_first_admin(self, password: str) -> None:
        change = AddUser(FIRST_ADMIN, await self._secret(FIRST_ADMIN, password), Role.ADMIN)
        await self.running.catch_up(CHANGE_SECONDS)  # The log may have users that aren't applied.
        if not self._authenticator.access().is_enabled:
            await self.running.propose(CommandKind.ACCESS, encode(change), CHANGE_SECONDS)
            log.info("created the administrator %s from admin_password_file", FIRST_ADMIN)

    async def reencrypt_passwords(self) -> None:
        """While this node leads, encrypt all password verifiers with the current secret.

        The older secrets can then be removed without a password change. Runs until it is canceled.
        """
        database, secret = self.running, self._authenticator.secret
        reported: set[bytes] = set()
        while True:
            await asyncio.sleep(REENCRYPT_POLL_SECONDS)
            if not database.group.leads:
                continue
            for user in self._authenticator.users_to_reencrypt():
                if (verifier := self._verifier_of(user)) is None:
                    if user.secret not in reported:
                        reported.add(user.secret)
                        log.error(
                            "cannot decrypt the password of user %r with any cluster secret; add"
                            " the old secret to the secret file, or set a new password", user.name,
                        )  # fmt: skip
                    continue
                change = Reencrypt(user.name, user.secret, secret.encrypt(verifier, user.name))
                # After a failure, the user is still counted in the status, and is tried again.
                with suppress(RequestError):
                    await database.propose(CommandKind.ACCESS, encode(change), CHANGE_SECONDS)

    # The gRPC methods.

    async def Challenge(
        self, request: users_pb2.ChallengeRequest, context: Context
    ) -> users_pb2.ChallengeResponse:
        peer = CALL.get().connection.peer
        challenge = await self._authenticator.challenge(request.user, peer)
        if not self._authenticator.access().is_enabled:
            raise CallRejected("this cluster has no users")
        return users_pb2.ChallengeResponse(**msgspec.structs.asdict(challenge))

    async def Login(
        self, request: users_pb2.LoginRequest, context: Context
    ) -> users_pb2.LoginResponse:
        call = CALL.get()
        user, signature = self._authenticator.prove(
            request.user, request.nonce, request.client_nonce, request.proof, call.connection.peer
        )
        call.caller = Caller(user.name, user.number, user.since)
        token = self._authenticator.token_of(user)
        return users_pb2.LoginResponse(token=token, seconds=TOKEN_SECONDS, signature=signature)

    async def Change(
        self, request: users_pb2.ChangeRequest, context: Context
    ) -> users_pb2.ChangeResponse:
        call = CALL.get()
        self._check_may_change(request, call)

        async def change() -> users_pb2.ChangeResponse:
            self._check_may_change(request, call)  # Check again with the leader's current users.
            async with self.changing_users():
                return await self._propose(await self._change_of(request), call)

        return await self.lead(context, "Change", request, change, CHANGE_SECONDS)

    async def List(self, _: users_pb2.ListRequest, context: Context) -> users_pb2.ListResponse:
        if self._database is not None:  # The caller's last change may have gone to another node.
            await self._database.refresh_access(CATCH_UP_SECONDS)
        users = [
            users_pb2.UserPermissions(
                user=user.name,
                role=_ROLE_MESSAGES[user.role],
                tables={table: _ROLE_MESSAGES[role] for table, role in user.tables.items()},
            )
            for _, user in sorted(self._authenticator.access().users.items())
        ]
        return users_pb2.ListResponse(users=users)

    async def ExportUsers(
        self, request: users_pb2.ExportUsersRequest, context: Context
    ) -> users_pb2.ExportUsersResponse:
        if self.is_for_other_member(request):
            return await self.relay(context, "ExportUsers", request, users_pb2.ExportUsersResponse)
        if not request.stale:
            try:
                await self.running.catch_up(CHANGE_SECONDS)
            except RequestError as error:
                raise CallRejected(f"cannot read the users: {error}") from error
        self._check_is_admin_of_main(CALL.get())
        response = users_pb2.ExportUsersResponse()
        for name, user in sorted(self._authenticator.access().users.items()):
            if user.inherited:
                continue
            if (verifier := self._verifier_of(user)) is None:
                raise CallRejected(
                    f"cannot decrypt the password of user {name}; add the old cluster secret to the"
                    " secret file, or set a new password"
                )
            tables = {table: _ROLE_MESSAGES[role] for table, role in user.tables.items()}
            response.accounts.add(
                name=name, verifier=verifier, role=_ROLE_MESSAGES[user.role], tables=tables
            )
        return response

    async def ImportUsers(
        self, request: users_pb2.ImportUsersRequest, context: Context
    ) -> users_pb2.ChangeResponse:
        call = CALL.get()

        async def replace() -> users_pb2.ChangeResponse:
            self._check_is_admin_of_main(call)
            change = ReplaceUsers([self._account_of(account) for account in request.accounts])
            async with self.changing_users():
                return await self._propose(change, call)

        return await self.lead(context, "ImportUsers", request, replace, CHANGE_SECONDS)

    def _check_is_admin_of_main(self, call: GrpcCall) -> None:
        call.authorize()
        user = self._authenticator.user_of(call.caller)
        if user is not None and self._authenticator.database != MAIN and not user.inherited:
            raise AuthError(
                f"permission denied: user {user.name} is not an admin of the database main",
                grpc.StatusCode.PERMISSION_DENIED,
            )

    def _verifier_of(self, user: User) -> bytes | None:
        try:
            return self._authenticator.secret.decrypt(user.secret, user.name)
        except WrongSecret:
            return None

    def _account_of(self, account: users_pb2.Account) -> Account:
        """Encrypt an imported verifier. An unchanged password keeps its tokens and connections."""
        name = account.name
        try:
            auth.decode_verifier(account.verifier)
        except msgspec.DecodeError as error:
            raise CallRejected(f"invalid password verifier for user {name[:80]!r}") from error
        user = self._authenticator.access().users.get(name)
        if user is not None and self._verifier_of(user) == account.verifier:
            secret = user.secret
        else:
            secret = self._authenticator.secret.encrypt(account.verifier, name)
        tables = {table: _role(role) for table, role in sorted(account.tables.items())}
        return Account(name, secret, _role(account.role), tables)

    def _check_may_change(self, request: users_pb2.ChangeRequest, call: GrpcCall) -> None:
        """Raise CallRejected unless the caller is an admin, is changing their own password, or may
        create the first user."""
        if call.caller is None:
            self._check_may_create_first_user(call)
        elif not (request.WhichOneof("action") == "password" and request.user == call.caller.name):
            self._authenticator.check_role(call.caller, Role.ADMIN)

    async def _propose(self, change: AnyChange, call: GrpcCall) -> users_pb2.ChangeResponse:
        """Propose a change to the users.

        If a transaction blocks an administrator's change for `ABORT_AFTER_SECONDS`, roll the
        transaction back. Other users wait for it.
        """
        database, actor = self.running, 0 if call.caller is None else call.caller.number
        await self._check_table(change)
        user = self._authenticator.access().user_by_number(actor)
        may_preempt = actor == 0 or (user is not None and user.role is Role.ADMIN)
        index, encoded = await database.propose(
            CommandKind.ACCESS,
            encode(change),
            CHANGE_SECONDS,
            of_user(Settings.FOREIGN_KEYS, actor),
            Preemption(ABORT_AFTER_SECONDS, "permissions are being changed")
            if may_preempt
            else None,
        )
        result = decode_result(encoded)
        if isinstance(result, Failed):
            raise CallRejected(result.message)
        return users_pb2.ChangeResponse(index=index)

    async def _change_of(self, request: users_pb2.ChangeRequest) -> AnyChange:
        name = request.user
        match request.WhichOneof("action"):
            case "add":
                role = _role(request.add.role)
                return AddUser(name, await self._secret(name, request.add.password), role)
            case "password":
                return SetSecret(name, await self._secret(name, request.password))
            case "remove":
                return RemoveUser(name)
            case "grant":
                return Grant(
                    name, _role(request.grant.role, at_least=Role.READ), request.grant.table
                )
            case "revoke":
                return Revoke(name, request.revoke.table)
            case _:
                raise CallRejected(
                    "the request has no action; set add, password, remove, grant or revoke"
                )

    async def _check_table(self, change: AnyChange) -> None:
        """Raise CallRejected if a grant or revocation names an unknown table.

        An existing grant on a dropped table can still be revoked. The check runs before the change
        is proposed. If the check ran in `apply`, nodes with different releases would all have to
        reach the same result.
        """
        if not isinstance(change, Grant | Revoke) or not change.table:
            return
        user = self._authenticator.access().users.get(change.name)
        if isinstance(change, Revoke) and user and fold_name(change.table) in user.tables:
            return
        problem = await unknown_table_error(self.running, change.table, CHANGE_SECONDS)
        if problem is not None:
            raise CallRejected(problem)

    async def _secret(self, name: str, password: str) -> bytes:
        problem = auth.password_error(password)
        if problem is not None:
            raise CallRejected(problem)
        return await self._authenticator.hashed(name, password)

    def _check_may_create_first_user(self, call: GrpcCall) -> None:
        """Raise CallRejected unless the client runs on a node's machine.

        If a follower has forwarded the call, the follower has already checked its client. However,
        a leader that requires authentication rejects anonymous forwarded calls. The client must
        then run on the leader's machine.
        """
        if self._authenticator.database != MAIN:
            raise CallRejected(
                f"cannot add users to {self._authenticator.database} while anyone may administer"
                " the cluster; add an admin to the database main first, and log in as that user"
            )
        if not (call.connection.is_local or call.is_forwarded):
            raise AuthError(
                "the first user cannot be created from a remote address; run `raftsql user add`"
                " on the machine of a node",
                grpc.StatusCode.PERMISSION_DENIED,
            )
        if self._authenticator.always_required and not self.running.group.leads:
            address = self.running.group.leader_address or "currently unknown"
            raise CallRejected(
                f"the first user must be created on the leader's machine ({address})"
            )


def _role(number: users_pb2.Role, *, at_least: Role = Role.NONE) -> Role:
    role = _ROLES.get(number)
    if role is None or role < at_least:
        raise CallRejected(
            f"invalid role {number}: expected ROLE_READ, ROLE_WRITE or ROLE_ADMIN",
            grpc.StatusCode.INVALID_ARGUMENT,
        )
    return role


async def unknown_table_error(database: Database, table: str, seconds: float) -> str | None:
    """Return an error message if no table or view has this name, and otherwise None."""
    rows = await database.catch_up(seconds, _NAMES_SQL, table)
    names = {fold_name(name): str(name) for (name,) in decode_rows(rows)}
    if fold_name(table) in names:
        return None
    matches = difflib.get_close_matches(fold_name(table), names, n=1)
    hint = f"; did you mean {names[matches[0]]}?" if matches else ""
    return f"no such table: {table}{hint}"
