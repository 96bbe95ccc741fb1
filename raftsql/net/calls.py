"""Authorization of gRPC methods, and the audit records of administrative calls.

A call is authenticated once, before its request is read. The call is authorized again for every
message, because the caller's permissions can change while the call is open.

A node's credential authorizes only the methods in `NODE_METHODS`. When a node forwards an
administrative call, the node sends a token of the original user, and the leader authorizes that
user.
"""

import base64
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Final, Self

import grpc
from google.protobuf.json_format import MessageToDict

from raftsql.auth.authenticator import (
    NODE,
    PREFIX,
    Authenticator,
    AuthError,
    Caller,
    CallRejected,
    as_token,
)
from raftsql.net.dialer import Metadata, bearer
from raftsql.net.listener import AcceptedConnection
from raftsql.net.messages import role_name
from raftsql.sql.access import Role
from raftsql_common import routing
from raftsql_proto import databases_pb2, peers_pb2

type Context = grpc.aio.ServicerContext[Any, Any]

STATUS: Final = "/raftsql.v1.Admin/Status"

CHANGE_USER: Final = "/raftsql.v1.Users/Change"

PEER_METHODS: Final = frozenset(
    f"/raftsql.v1.{service}/{name}"
    for module, service in ((peers_pb2, "Peers"), (databases_pb2, "Hosts"))
    for name in module.DESCRIPTOR.services_by_name[service].methods_by_name
)
"""Methods that only nodes may call."""

NODE_METHODS: Final = PEER_METHODS | {STATUS}
"""Methods that a node may call with its own credential. The console polls every node's status."""

PUBLIC_METHODS: Final = frozenset(
    {
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/raftsql.v1.Users/Challenge",
        "/raftsql.v1.Users/Login",
    }
)
"""Methods that need no authentication."""

USER_METHODS: Final = frozenset(
    {
        STATUS,
        CHANGE_USER,
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        "/raftsql.v1.Database/Execute",
        "/raftsql.v1.Database/Query",
    }
)
"""Methods that need a login but no particular role. These methods check any further permissions
themselves.

A method requires the admin role unless it is in `USER_METHODS` or `PUBLIC_METHODS`.
"""

UNAUDITED_METHODS: Final = frozenset(
    {
        "/raftsql.v1.Users/List",
        "/raftsql.v1.Admin/Metrics",
        "/raftsql.v1.Admin/Inspect",
        "/raftsql.v1.Admin/RestoreTarget",
        "/raftsql.v1.Admin/Statements",
        "/raftsql.v1.Admin/Activity",
        "/raftsql.v1.Catalog/ListDatabases",
        "/raftsql.v1.Catalog/ListSpace",
    }
)
"""The administrative methods that are not audited, because they are called frequently and change
nothing."""

CALL: ContextVar[GrpcCall] = ContextVar("raftsql_call")
"""The call that the current task is serving."""


class GrpcCall:
    """One call of a gRPC method. As a context manager, it sets `CALL` and writes the audit
    record.

    The console also creates calls, in process, on behalf of the user of a browser session.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        method: str,
        connection: AcceptedConnection,
        caller: Caller | None = None,
    ) -> None:
        self.method = method
        self.connection = connection
        self.caller = caller
        """The authenticated caller, or None for an anonymous client."""
        self._authenticator = authenticator
        self._request: Any = None

    @property
    def is_forwarded(self) -> bool:
        """Whether another node makes this call on behalf of its client."""
        return self.connection.is_node

    async def authenticate(self, credentials: str) -> bool:
        """Identify the caller from `credentials`.

        Return whether the limits for unauthenticated connections may now be lifted. Raises
        AuthError.
        """
        authenticator = self._authenticator
        if self.method in NODE_METHODS and self.is_from_node(credentials):
            self.caller = NODE
            return True
        if self.method in PEER_METHODS:
            raise AuthError("the caller did not present the secret of this cluster")
        if self.method in PUBLIC_METHODS or self._is_status_of_new_node():
            return not authenticator.is_required
        if not self._creates_first_user():
            self.caller = await authenticator.identify(credentials, self.connection.peer)
        return True

    def authorize(self) -> None:
        """Raise AuthError unless the caller may use the method now."""
        if self.caller is NODE or self.method in PUBLIC_METHODS:
            return
        if self._is_status_of_new_node() or self._creates_first_user():
            return
        role = Role.NONE if self.method in USER_METHODS else Role.ADMIN
        self._authenticator.check_role(self.caller, role)

    def received(self, request: Any) -> None:
        """Authorize a request that has just arrived. Raises AuthError."""
        self._request = request
        self.authorize()

    def forwarding_metadata(self) -> Metadata:
        """Return the metadata with which the leader can authenticate the caller."""
        database = (routing.METADATA_KEY, self._authenticator.database)
        if self.caller is None:
            return (database,)
        user = self._authenticator.user_of(self.caller)
        assert user is not None, "an authenticated caller has a user"
        return (database, *bearer(self._authenticator.token_of(user)))

    def is_from_node(self, credentials: str) -> bool:
        """Return whether the caller has proven that it is a node of this database."""
        return self.connection.is_node and self._authenticator.secret.is_proof(credentials)

    def _is_status_of_new_node(self) -> bool:
        """Return whether this is a Status call to a new node that doesn't know the users yet.

        Such a call needs no login. The node has no data to protect, and the operator needs the
        status to see what the node is waiting for.
        """
        authenticator = self._authenticator
        is_new = not authenticator.knows_users()
        return self.method == STATUS and is_new and not authenticator.always_required

    def _creates_first_user(self) -> bool:
        """Return whether the call may create the cluster's first user without logging in.

        The cluster must have no users, and the client must run on this machine.
        """
        authenticator = self._authenticator
        if authenticator.expects_first_admin:
            return False
        has_no_users = authenticator.knows_users() and not authenticator.access().is_enabled
        is_local = self.connection.is_local and not self.is_forwarded
        return self.method == CHANGE_USER and has_no_users and is_local

    # The audit log.

    def __enter__(self) -> Self:
        CALL.set(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        if self.method == CHANGE_USER:
            event, details = "user", _describe_user_change(self._request)
        elif self.method in PUBLIC_METHODS | USER_METHODS | PEER_METHODS | UNAUDITED_METHODS:
            return
        else:
            event, details = self.method.rpartition("/")[2].lower(), _describe(self._request)
        if error is None:
            outcome = "done"
        else:
            outcome = f"rejected: {error}" if isinstance(error, CallRejected) else "aborted"
        user = "" if self.caller is None else self.caller.name
        self._authenticator.audit.record(
            event, user=user, peer=self.connection.peer, outcome=outcome, **details
        )


def _describe(request: Any) -> dict[str, Any]:
    """Describe a request for the audit log, without file contents or password verifiers."""
    if hasattr(request, "accounts"):
        return {"request": {"users": [account.name for account in request.accounts]}}
    is_loggable = request is not None and not hasattr(request, "data")
    return {"request": MessageToDict(request) if is_loggable else {}}


def _describe_user_change(request: Any) -> dict[str, Any]:
    """Describe a change of users for the audit log, without passwords."""
    if request is None:
        return {}
    action = request.WhichOneof("action") or "none"
    fields = {"action": action, "target_user": request.user}
    match action:
        case "add":
            fields["role"] = role_name(request.add.role)
        case "grant":
            fields |= {"role": role_name(request.grant.role), "table": request.grant.table}
        case "revoke":
            fields["table"] = request.revoke.table
    return {name: value for name, value in fields.items() if value}


def credentials_in(context: Context) -> str:
    """Return the token or `user:password` in a call's metadata, or an empty string."""
    for name, value in context.invocation_metadata() or ():
        if name == "authorization":
            scheme, _, credentials = str(value).partition(" ")
            if scheme.lower() == "bearer":
                return as_token(credentials.strip()) or PREFIX
            if scheme.lower() == "basic":
                return _decode_basic(credentials.strip())
    return ""


def database_in(context: Context) -> str:
    """Return the name of the database in a call's metadata."""
    return str(dict(context.invocation_metadata() or ()).get(routing.METADATA_KEY, routing.MAIN))


def _decode_basic(text: str) -> str:
    try:
        return base64.b64decode(text, validate=True).decode()
    except ValueError:
        return ":"  # Matches no user.
