"""Handles a client's sessions, and the statements that the client runs outside a transaction.

Each admitted frame becomes a `Read` or a `Write` for the replica. A follower forwards writes to the
leader. A follower serves a read locally, unless it is being repaired, or the read would have to
wait while the node can't serve. PRAGMAs that set an option of the connection are neither reads nor
writes. The client keeps those options and sends them with every request.
"""

from collections.abc import Callable

from msgspec import Struct

from raftsql.engine.queries.reader import ConnectionCounters
from raftsql.engine.statements.changed_rows import MAX_ROWID
from raftsql.engine.writes.chunks import needs_chunks
from raftsql.engine.writes.sessions import MAX_KEEP_MS, UNKNOWN, user_nonce
from raftsql.replica.database import (
    CommandReply,
    Database,
    Read,
    Write,
)
from raftsql.session.admission import AdmittedRequest, settings_of, sql_error
from raftsql.session.forwarding import Forwardable
from raftsql.session.identity import StreamIdentity
from raftsql.session.metrics import READ, WRITE, RequestKind
from raftsql.session.open_requests import OpenRequests, Responder
from raftsql.session.vacuum import VacuumResponder
from raftsql.sql.classify import FixedSetting, StatementKind
from raftsql.sql.commands import CommandKind, Counters, ExecuteMany, OpenSessionBody, encode
from raftsql_common import frames
from raftsql_common.request_options import DEFAULT_OPTIONS, TIMEOUT_PRAGMAS, StatementOptions
from raftsql_common.stored_types import Column, Done, ErrorCode, Failed, Settings, Statement, Work
from raftsql_common.tokens import Control

NOTHING = Done(0, 0)
"""The result of a statement that has no effect."""


class _WriteContext(Struct, frozen=True, kw_only=True):
    """The checks and settings shared by a message's writes with the same session and options."""

    owns_session: bool
    denial: str = ""
    """The reason why the user may not write, if any."""
    is_fenced: bool = False
    """Whether the client only wants the outcome of an attempt that an earlier leader received."""
    disk_full: Failed | None = None
    settings: Settings = Settings.FOREIGN_KEYS
    options: StatementOptions = DEFAULT_OPTIONS


class Autocommit:
    """Handles the requests of one stream that are outside a transaction."""

    def __init__(
        self,
        database: Database,
        identity: StreamIdentity,
        requests: OpenRequests,
        forward: Callable[[Forwardable], bool],
    ) -> None:
        """Create the autocommit handler for one stream.

        `forward` is a callback that sends a request to the leader, and returns False if the request
        can't be forwarded.
        """
        self._database = database
        self._identity = identity
        self._requests = requests
        self._forward = forward
        self.write_contexts: dict[object, _WriteContext] = {}
        """The contexts for the current message. The stream clears them when a message arrives."""

    def run(self, run: frames.Run, admitted: AdmittedRequest) -> None:
        requests = self._requests
        if admitted.kind is StatementKind.READ:
            self._read(run, admitted)
        elif admitted.kind is StatementKind.TRANSACTION:
            requests.respond(run.id, _no_transaction_error(admitted.info.control))
        elif admitted.kind is StatementKind.SETTING:
            requests.respond(run.id, setting_result(run, admitted, self._identity))
        elif admitted.kind is StatementKind.EMPTY or not admitted.statements:
            requests.respond(run.id, NOTHING)
        elif self._database.group.leads or not self._forward(run):
            self._write(run, admitted)

    def _read(self, run: frames.Run, admitted: AdmittedRequest) -> None:
        read = read_of(run, admitted, self._identity, self._requests)
        if self._database.should_forward_read(read) and self._forward(run):
            return
        self._requests.track(run.id, read, READ)
        self._database.read(read)

    def _write(self, run: frames.Run, admitted: AdmittedRequest) -> None:
        requests = self._requests
        key = run.session, run.user, run.max_term, run.options
        if (context := self.write_contexts.get(key)) is None:
            context = self.write_contexts[key] = self._context_of(run)
        kind = _command_kind(admitted)
        reply = Responder(requests, run.id)
        if not context.owns_session:
            reply.result(UNKNOWN, 0)
            return
        stored = self._database.state.stored_result(run.session, run.sequence)
        if kind is CommandKind.VACUUM:
            reply = VacuumResponder(
                requests, run.id, database=self._database, timeout_ms=run.timeout_ms
            )
            if stored is not None:  # A poll avoids the log, which a single node's VACUUM blocks.
                requests.track(run.id, None, WRITE)
                reply.result(stored, 0)
                return
        if context.is_fenced or stored is not None:
            self._repeat_result(run, reply)
            return
        if context.disk_full is not None and not admitted.frees_space:
            requests.respond(run.id, context.disk_full)
            return
        if context.denial:
            reply.rejected(ErrorCode.PERMISSION_DENIED, context.denial)
            return
        body = b"" if kind is CommandKind.VACUUM else admitted.body
        write = Write(
            kind=kind,
            body=body,
            reply=reply,
            settings=context.settings,
            session=run.session,
            sequence=run.sequence,
            acknowledged=run.acknowledged,
            deadline_ms=requests.deadline_ms(run.timeout_ms),
            work=admitted.work,
            counters=counters_of(run),
            options=context.options,
            may_use_disk_reserve=admitted.frees_space,
            statement=_decoded_body(admitted),
        )
        requests.track(run.id, write, WRITE)
        self._database.write(write)

    def _context_of(self, run: frames.Run) -> _WriteContext:
        identity = self._identity
        database = self._database
        if not identity.may_use_session(run):
            return _WriteContext(owns_session=False)
        denial = "" if identity.is_anonymous else identity.write_denial(run)
        # Without a session there is no result to repeat, and a non-writer must not use the log.
        is_fenced = 0 < run.max_term < database.group.term and bool(run.session or not denial)
        return _WriteContext(
            owns_session=True,
            denial=denial,
            is_fenced=is_fenced,
            disk_full=database.disk_rejection(),
            settings=identity.with_user(settings_of(run), run),
            options=identity.options(run),
        )

    def _repeat_result(self, run: frames.Run, reply: Responder) -> None:
        """Respond to a retried write with the result of its first attempt.

        The original result is returned even if the write would now be rejected. The result is
        looked up through the log, so it is known to be committed. If the first attempt was not
        applied, the session stores NOT_APPLIED, which prevents a delayed attempt from being applied
        later.
        """
        query = Write(
            kind=CommandKind.QUERY_OUTCOME,
            body=b"",
            reply=reply,
            session=run.session,
            sequence=run.sequence,
            acknowledged=run.acknowledged,
            deadline_ms=self._requests.deadline_ms(run.timeout_ms),
        )
        self._requests.track(run.id, query, WRITE)
        self._database.write(query)

    def open_session(self, frame: frames.OpenWriteSession) -> None:
        requests = self._requests
        if not self._database.group.leads and self._forward(frame):
            return
        nonce = user_nonce(frame.nonce, self._identity.user(frame))
        # A retry with an idempotency key must find its session after a permission was revoked.
        is_new = not self._database.state.has_session(nonce)
        if is_new and (denial := self._identity.write_denial(frame)):
            requests.respond(frame.id, Failed(ErrorCode.PERMISSION_DENIED, 0, denial))
            return
        write = Write(
            kind=CommandKind.OPEN_SESSION,
            body=encode(OpenSessionBody(nonce, min(frame.keep_ms, MAX_KEEP_MS))),
            reply=Responder(requests, frame.id),
            deadline_ms=requests.deadline_ms(frame.timeout_ms),
        )
        requests.track(frame.id, write, RequestKind.SESSION)
        self._database.write(write)

    def close_session(self, frame: frames.CloseWriteSession) -> None:
        """Close the session of a client that is exiting.

        On a follower, this method does nothing, and the session expires later.
        """
        if self._database.group.leads and self._identity.owns(frame.session):
            reply = CommandReply()
            self._database.write(Write(CommandKind.CLOSE_SESSION, encode(frame.session), reply))


def read_of(
    run: frames.Run, admitted: AdmittedRequest, identity: StreamIdentity, requests: OpenRequests
) -> Read:
    """Build the `Read` for a Run frame. Raises RejectedValue."""
    statement = admitted.statements[0]
    assert isinstance(statement, Statement), "only writes have several rows of parameters"
    user = 0 if identity.is_anonymous else identity.user(run)
    return Read(
        sql=statement.sql,
        parameters=statement.parameters,
        reply=Responder(requests, run.id),
        options=identity.options(run),
        counters=ConnectionCounters(run.last_insert_rowid, run.changes, run.total_changes, user),
        bookmark_index=run.token,
        page_rows=run.page_rows,
        deadline_ms=requests.deadline_ms(run.timeout_ms),
        is_forwardable=True,
        wait_deadline_ms=requests.deadline_ms(run.max_wait_ms),
    )


def setting_result(run: frames.Run, admitted: AdmittedRequest, identity: StreamIdentity) -> Done:
    """Return the result of a PRAGMA that reads or sets an option of the connection."""
    change = admitted.info.setting
    assert change is not None, "a SETTING statement must name a setting"
    row: dict[str, str | int] = {}
    if isinstance(change, FixedSetting):
        row.update(change.row)
        if (timeout := TIMEOUT_PRAGMAS.get(change.name)) is not None:
            row[change.name] = getattr(identity.options(run).timeouts, timeout)
    elif change.value is None:
        row[(change.setting.name or "").lower()] = int(bool(settings_of(run) & change.setting))
    if not row:
        return NOTHING
    return Done(-1, 0, [Column(name, None) for name in row], [list(row.values())])


def _no_transaction_error(control: Control) -> Failed:
    """Return the error for COMMIT or a similar statement outside a transaction."""
    keyword = control.name.replace("_", " ")
    if control is Control.BEGIN:
        return sql_error(
            "BEGIN requires a transaction number; set `transaction` and `begin` in the request"
        )
    if control in (Control.COMMIT, Control.ROLLBACK):
        return sql_error(f"cannot {keyword.lower()} - no transaction is active")
    return sql_error(f"{keyword} can only be used in a transaction; run BEGIN first")


def counters_of(run: frames.Run) -> Counters:
    """Return the connection's last_insert_rowid(), changes() and total_changes() from a request."""
    return Counters(min(run.last_insert_rowid, MAX_ROWID), run.changes, run.total_changes)


def _decoded_body(admitted: AdmittedRequest) -> Statement | ExecuteMany | None:
    """Return the statement that a write keeps, so that the engine need not decode its body.

    A large write keeps none, because a second copy would stay in memory until it is committed.
    """
    if admitted.work is Work.SCRIPT or needs_chunks(admitted.body):
        return None
    return admitted.statements[0]


def _command_kind(admitted: AdmittedRequest) -> CommandKind:
    is_vacuum = (
        admitted.kind is StatementKind.MAINTENANCE
        and admitted.work is Work.EXECUTE
        and admitted.info.word == "VACUUM"
    )
    return CommandKind.VACUUM if is_vacuum else CommandKind.WRITE
