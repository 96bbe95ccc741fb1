"""The user that a client's stream is authenticated as, and that user's permissions.

The handshake sets the identity once. The identity is checked again for each message, because the
user may be removed or get a new password in the meantime. A stream from another node carries the
requests of that node's clients, so each forwarded request specifies a user.
"""

import msgspec

from raftsql.auth.authenticator import Authenticator, AuthError, Caller
from raftsql.replica.database import Database, RequestError
from raftsql.session.forwarding import Forwardable
from raftsql.sql.access import Access, Role
from raftsql.sql.commands import of_user
from raftsql.sql.request_checks import RejectedValue
from raftsql_common import frames
from raftsql_common.request_options import UNSET_TIMEOUTS, StatementOptions
from raftsql_common.stored_types import ErrorCode, Settings

_UserFrame = frames.Run | frames.Commit | frames.OpenWriteSession | frames.Watch
"""The request types that carry a user number when a node forwards them."""


class StreamIdentity:
    """The authenticated user of a stream, and the permission checks for the stream's requests."""

    __slots__ = ("_access", "_authenticator", "_database", "caller", "is_anonymous")

    def __init__(
        self, authenticator: Authenticator, database: Database, caller: Caller | None
    ) -> None:
        self._authenticator = authenticator
        self._database = database
        self.caller = caller
        """The authenticated caller, or None if authentication is not required."""
        self.is_anonymous = not authenticator.is_required
        """Whether anonymous access was allowed when the last message arrived."""
        self._access: Access | None = None
        """Users and grants as of the last check."""

    def check(self) -> None:
        """Raise AuthError if the caller's login is no longer valid.

        This check runs for each message, and is cheap unless users or grants have changed.
        """
        access = self._authenticator.access()
        if access is self._access:
            return
        self.is_anonymous = not self._authenticator.is_required
        if not self.is_anonymous and (self.caller is None or not self.caller.is_node):
            self._authenticator.user_of(self.caller)
        self._access = access

    def user(self, frame: _UserFrame) -> int:
        """Return the user number for a request, or 0 if the cluster has no users."""
        if self.is_anonymous:
            return 0
        try:
            return self._authenticator.number_of(self.caller, frame.user)
        except AuthError as denied:
            raise RejectedValue(str(denied)) from None

    def with_user(self, settings: Settings, frame: _UserFrame) -> Settings:
        """Return `settings` with the request's user number added."""
        return settings if self.is_anonymous else of_user(settings, self.user(frame))

    def write_denial(self, frame: _UserFrame) -> str:
        """Return an error message if a request's user may not take the write lock, or an empty
        string.

        The lock blocks all other writers, so it requires write permission on at least one table.
        """
        permissions = self._authenticator.access().permissions(self.user(frame))
        if permissions is None or Role.WRITE in permissions.tables.values():
            return ""
        if not self._database.group.leads:
            return ""  # Only the leader executes writes, so it decides.
        if not self._database.state.includes_earlier_terms:  # The log may contain a newer grant.
            raise RequestError(
                ErrorCode.OVERLOADED, "the new leader has not applied all permission changes yet"
            )
        return f"permission denied: user {permissions.name} cannot write to any table"

    def options(self, run: frames.Run) -> StatementOptions:
        """Return a statement's options, with the timeouts that its user's permissions allow."""
        policy = self._database.timeouts
        timeouts = policy.defaults
        if run.options.timeouts is not UNSET_TIMEOUTS:
            may_change_schema = self._authenticator.access().permissions(self.user(run)) is None
            timeouts = policy.resolve(run.options.timeouts, may_raise=may_change_schema)
        return msgspec.structs.replace(run.options, timeouts=timeouts)

    def may_use_session(self, frame: frames.Run | frames.Commit) -> bool:
        """Return False if the request names a session that its user may not look up.

        A session stores the results of writes, so no other user may access the session. Looking up
        an unknown session takes a log entry, so it requires write permission.
        """
        if not frame.session or self.is_anonymous:
            return True
        owner = self._database.state.session_owner(frame.session)
        # A write with a guessed number could be mistaken for the first write of the real owner.
        if owner is None and self._database.state.is_future_session(frame.session):
            raise RequestError(ErrorCode.OVERLOADED, "the session is not open yet")
        return not self.write_denial(frame) if owner is None else owner == self.user(frame)

    def owns(self, session: int) -> bool:
        """Return whether an open session belongs to the user that this stream is authenticated
        as."""
        if self.is_anonymous:
            return True
        user = self._authenticator.user_of(self.caller)
        return user is not None and self._database.state.session_owner(session) == user.number

    def for_leader(self, frame: Forwardable) -> Forwardable:
        """Return a request with its user number filled in, ready to be forwarded."""
        if not self.is_anonymous and isinstance(frame, _UserFrame):
            return msgspec.structs.replace(frame, user=self.user(frame))
        return frame
