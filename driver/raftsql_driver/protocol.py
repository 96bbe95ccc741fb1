"""A client's stream to a node, without sockets, threads and event loops.

`BaseStream` keeps the requests of all connections of a process. Waiting requests are sent in one
message, and each answer goes to its ticket. In `transport` the calling threads drive the handshake
and the stream, in `transport_async` an event loop.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any, Final, Protocol

from raftsql_driver.conninfo import ConnInfo, tls_context
from raftsql_driver.errors import (
    AuthenticationFailed,
    InterfaceError,
    Unavailable,
    from_refused,
    hint,
)
from raftsql_driver.generators import Lost, next_id
from raftsql_proto import scram
from raftsql_proto.frames import (
    PROTOCOL,
    Challenge,
    Examine,
    Hello,
    Leader,
    Page,
    Proof,
    Refused,
    Release,
    Welcome,
    Why,
    decode_server_frames,
    encode,
    from_message,
    portion,
    to_message,
)
from raftsql_wire import dial
from raftsql_wire.call import CallState
from raftsql_wire.http2 import ProtocolError, Status

CONNECT: Final = "/raftsql.v1.Client/Connect"

# The handshake.


class Login:
    """The client's side of a login, which proves the password without sending it (SCRAM)."""

    def __init__(self, user: str, password: str) -> None:
        self.user = user
        self.nonce = secrets.token_bytes(16)
        self._password = password
        self._signature = b""

    def prove(self, salt: bytes, cost: int, block: int, nonce: bytes) -> bytes:
        """Return the answer to a node's challenge, which takes a tenth of a second."""
        message = scram.message_of(self.user, self.nonce, nonce)
        try:
            proof, self._signature = scram.prove(self._password, salt, cost, block, message)
        except ValueError as error:
            raise AuthenticationFailed(f"the login was aborted: {error}") from error
        return proof

    def check(self, signature: bytes) -> None:
        """Raise AuthenticationFailed if the node asked for a proof, and does not know the user. A
        cluster without users asks for none."""
        if self._signature and not secrets.compare_digest(signature, self._signature):
            raise AuthenticationFailed(
                "the node can't prove that it knows this user: check the address, it may be false"
            )


class Handshake:
    """The opening of a stream: a login with the token of an earlier welcome, or by a proof.

    The transport sends `call.output` and passes what it reads to `receive`, until there are
    `frames`.
    """

    def __init__(self, node: str, address: ConnInfo, token: str) -> None:
        self.context = tls_context(address)
        self.call = CallState(node, CONNECT, encrypted=self.context is not None)
        self.frames: list[Any] = []
        """The welcome, and the frames that followed it."""
        self._node = node
        self._login: Login | None = None
        name = address.application_name or "raftsql-python"
        if address.user and not token:
            self._login = Login(address.user, address.password)
            self._send(Hello(PROTOCOL, name, user=address.user, nonce=self._login.nonce))
        else:
            self._send(Hello(PROTOCOL, name, token))

    @property
    def may_block(self) -> bool:
        """Whether `receive` may have to compute a proof."""
        return self._login is not None and not self.frames

    def _send(self, frame: Hello | Proof) -> None:
        self.call.output += self.call.send(to_message(encode([frame])))

    def receive(self, data: bytes) -> None:
        """Process bytes from the node. Raises if it refuses this client."""
        for message in self.call.receive(data):
            try:
                frames = decode_server_frames(from_message(message))
            except ValueError as error:
                raise InterfaceError(f"{self._node} speaks another protocol: {error}") from error
            for frame in frames:
                if self.frames:
                    self.frames.append(frame)
                else:
                    self._handle(frame)
        if self.call.ended is not None:
            raise self.error(status_text(self.call.ended), self.call.ended[0])

    def _handle(self, frame: Any) -> None:
        node, login = self._node, self._login
        if type(frame) is Refused:
            if frame.why == Why.BAD_REQUEST:
                raise InterfaceError(f"{node}: {frame.message}")
            raise from_refused(frame)
        if type(frame) is Challenge:
            if login is None:
                raise InterfaceError(f"{node} asks for a password in spite of a token")
            self._send(Proof(login.prove(frame.salt, frame.cost, frame.block, frame.nonce)))
            return
        if type(frame) is not Welcome:
            raise InterfaceError(f"{node} did not answer the handshake with a welcome")
        if frame.protocol != PROTOCOL:
            older = "driver" if frame.protocol > PROTOCOL else "server"
            raise InterfaceError(
                f"{node} speaks protocol {frame.protocol} (raftsql {frame.version}), this driver "
                f"speaks {PROTOCOL}: upgrade the {older}"
            )
        if login is not None:
            login.check(frame.signature)
        self.frames.append(frame)

    def error(self, details: str, status: Status = Status.UNAVAILABLE) -> Exception:
        """Return the error for a handshake that ended without a welcome."""
        advice = hint(details, tls=self.context is not None)
        reason = f"{self._node}: {details}" + (f" ({advice})" if advice else "")
        if status in (Status.UNAUTHENTICATED, Status.PERMISSION_DENIED):
            return AuthenticationFailed(reason)
        if status in (Status.FAILED_PRECONDITION, Status.INVALID_ARGUMENT):
            return InterfaceError(reason)
        if status == Status.UNIMPLEMENTED:
            return InterfaceError(f"{self._node} speaks gRPC, but is no raftsql node: {reason}")
        return Unavailable(reason)

    @contextmanager
    def translating_errors(self, seconds: float) -> Iterator[None]:
        """Raise errors of the network as the driver's; `seconds` is the handshake's timeout."""
        try:
            yield
        except TimeoutError:
            reason = f"{self._node}: no answer to the handshake within {round(seconds, 2):g} s"
            raise Unavailable(reason) from None
        except ProtocolError as error:
            raise self.error(self.call.lost(error)) from error
        except OSError as error:
            raise self.error(dial.reason(error)) from error


def status_text(ended: tuple[Status, str]) -> str:
    """Return the reason for which a node has ended a call."""
    status, details = ended
    return details or f"the node ended the stream ({status.name})"


# The stream.

SILENCE_S: Final = 1.5
"""A node that has requests and sends nothing for so long is probed; after as long again it
counts as lost. A stopped process or a cut cable ends no stream by itself."""

LONG_BYTES: Final = 64 << 10

SLOW_BYTES_S: Final = 128 << 10
"""A message above `LONG_BYTES` may travel so slowly once written: the kernel holds megabytes."""

_next_serial: Final = count(1).__next__


class Ticket(Protocol):
    """Receives an answer: the part of a future that a stream needs."""

    def done(self) -> bool: ...

    def set_result(self, outcome: Any, /) -> None: ...


class BaseStream:
    """The requests of an open stream, without the means to send them."""

    cancelled_errors: tuple[type[Exception], ...] = ()
    """The errors that a cancelled ticket raises from `set_result`."""

    def __init__(self, node: str, frames: list[Any]) -> None:
        self.node = node
        self.serial = _next_serial()
        """Distinguishes this stream from earlier and later ones to the same node."""
        self.welcome: Welcome
        self.welcome, *self.early_frames = frames
        self.closed = ""
        """The reason for which it is closed; empty while it is open."""
        self.on_leader: Callable[[Leader], None] = lambda leader: None
        self.on_close: Callable[[BaseStream], None] = lambda stream: None
        self._pending: dict[int, Ticket] = {}
        self._waiting: list[Any] = []
        """Requests that were not sent yet. Threads only append; the sender takes from the front."""
        self._is_probed = False
        """The node was probed, and has sent nothing since."""
        self._grace_s = 0.0
        """Further silence that is tolerated, because long messages are on their way."""

    def submit(self, frame: Any, ticket: Ticket | None) -> None:
        """Send a frame without waiting; its answer goes to the ticket."""
        raise NotImplementedError

    def next_message(self) -> bytes:
        """Take the waiting requests, as many as one message may hold."""
        waiting = self._waiting
        number = 1 if len(waiting) == 1 else portion(waiting)
        batch = encode(waiting[:number])
        del waiting[:number]
        if len(batch) > LONG_BYTES:
            self._grace_s += len(batch) / SLOW_BYTES_S
        return to_message(batch)

    def dispatch(self, frames: list[Any]) -> None:
        """Give each of the node's answers to its ticket."""
        for frame in frames:
            if isinstance(frame, Leader):
                self.on_leader(frame)
                continue
            assert not isinstance(frame, Welcome | Challenge), "a stream has one handshake"
            ticket = self._pending.pop(frame.id, None)
            if ticket is None:
                self.discard(frame)
                continue
            try:
                ticket.set_result(frame)
            except self.cancelled_errors:
                self.discard(frame)

    def discard(self, answer: Any) -> None:
        """Drop an answer that came too late: the node need not keep the rest of its rows."""
        if type(answer) is Page and answer.cursor:
            self._waiting.append(Release(answer.cursor))

    def on_silence(self) -> None:
        """Probe a node that owes answers and was silent for `SILENCE_S`; the next time, close."""
        if self._grace_s > 0:
            self._grace_s -= SILENCE_S
        elif self._is_probed:
            self.end(f"{self.node} has not answered for {2 * SILENCE_S:g} s")
        else:
            self._is_probed = True
            self._waiting.append(Examine(next_id(), "SELECT 1"))

    def end(self, reason: str) -> None:
        """Close the stream. Requests without an answer get `Lost`. An interrupt may leave some of
        this to the next call."""
        self.closed = self.closed or reason
        unsent = {getattr(frame, "id", 0) for frame in self._waiting}
        self._waiting.clear()
        self.on_close(self)
        while self._pending:
            number, ticket = self._pending.popitem()
            if not ticket.done():
                ticket.set_result(Lost(self.closed, sent=number not in unsent))
