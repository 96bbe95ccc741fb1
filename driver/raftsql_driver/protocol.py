"""A client's stream to a node, without sockets, threads and event loops.

`BaseStream` keeps the requests of all connections of a process. Those that wait leave in one
message, and each answer goes to its ticket. The threads that call drive both in `transport`, and an
event loop in `transport_async`.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Protocol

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
from raftsql_wire.http2 import Status

if TYPE_CHECKING:
    from raftsql_driver.conninfo import ConnInfo

CONNECT: Final = "/raftsql.v1.Client/Connect"

# The greeting.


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
            raise AuthenticationFailed(f"the login was given up: {error}") from error
        return proof

    def check(self, signature: bytes) -> None:
        """Raise AuthenticationFailed if the node asked for a proof, and does not know the user. A
        cluster without users asks for none."""
        if self._signature and not secrets.compare_digest(signature, self._signature):
            raise AuthenticationFailed(
                "the node can't prove that it knows this user: check the address, it may be false"
            )


class Greeting:
    """The client's side of a greeting: with the token of an earlier welcome, or else with a proof
    of the password."""

    def __init__(self, node: str, address: ConnInfo, token: str) -> None:
        self._node = node
        self._login: Login | None = None
        name = address.application_name or "raftsql-python"
        hello = Hello(PROTOCOL, name, token)
        if address.user and not token:
            self._login = Login(address.user, address.password)
            hello = Hello(PROTOCOL, name, user=address.user, nonce=self._login.nonce)
        self.hello = to_message(encode([hello]))
        self.frames: list[Any] = []
        """A welcome, and what came with it."""

    def answer(self, messages: list[bytes]) -> bytes:
        """Take the node's first messages. Return the answer to them; empty after the welcome. A
        proof takes a tenth of a second."""
        self.frames = _greeting(self._node, messages)
        first, login = self.frames[0], self._login
        if type(first) is Challenge:
            if login is None:
                raise InterfaceError(f"{self._node} asks for a password in spite of a token")
            proof = login.prove(first.salt, first.cost, first.block, first.nonce)
            return to_message(encode([Proof(proof)]))
        if login is not None:
            login.check(first.signature)
        return b""


def _greeting(node: str, messages: list[bytes]) -> list[Any]:
    try:
        frames = [
            frame for message in messages for frame in decode_server_frames(from_message(message))
        ]
        first = frames[0]
    except (ValueError, IndexError) as error:
        raise InterfaceError(f"{node} speaks another protocol: {error}") from error
    if type(first) is Refused:
        if first.why == Why.BAD_REQUEST:
            raise InterfaceError(f"{node}: {first.message}")
        raise from_refused(first)
    if type(first) is Challenge:
        return frames
    if type(first) is not Welcome:
        raise InterfaceError(f"{node} did not answer the greeting with a welcome")
    if first.protocol != PROTOCOL:
        newer = "driver" if first.protocol > PROTOCOL else "server"
        raise InterfaceError(
            f"{node} speaks protocol {first.protocol} (raftsql {first.version}), this driver "
            f"speaks {PROTOCOL}: upgrade the {newer}"
        )
    return frames


def handshake_error(
    node: str, address: ConnInfo, said: str, status: Status = Status.UNAVAILABLE
) -> Exception:
    """Return the error for a greeting without a welcome."""
    meant = hint(said, tls=address.tls)
    reason = f"{node}: {said}" + (f" ({meant})" if meant else "")
    if status in (Status.UNAUTHENTICATED, Status.PERMISSION_DENIED):
        return AuthenticationFailed(reason)
    if status in (Status.FAILED_PRECONDITION, Status.INVALID_ARGUMENT):
        return InterfaceError(reason)
    if status == Status.UNIMPLEMENTED:
        return InterfaceError(f"{node} speaks gRPC, but is no raftsql node: {reason}")
    return Unavailable(reason)


def status_text(ended: tuple[Status, str]) -> str:
    """Return the reason for which a node has ended a call."""
    status, details = ended
    return details or f"the node ended the stream ({status.name})"


# The stream.

SILENCE_S: Final = 1.5
"""A node that has requests and sends nothing for so long is asked for a sign of life; after as long
again it counts as lost. A stopped process or a cut cable ends no stream by itself."""

LONG_BYTES: Final = 64 << 10

SLOW_BYTES_S: Final = 128 << 10
"""A longer message may need so much time after it was written: the kernel holds megabytes."""

_next_serial: Final = count(1).__next__


class Ticket(Protocol):
    """Receives an answer: the part of a future that a stream needs."""

    def done(self) -> bool: ...

    def set_result(self, outcome: Any, /) -> None: ...


class BaseStream:
    """The requests of an open stream, without the means to send them."""

    given_up: tuple[type[Exception], ...] = ()
    """What a ticket raises whose caller does not wait any more."""

    def __init__(self, node: str, frames: list[Any]) -> None:
        """`frames` came with the greeting."""
        self.node = node
        self.serial = _next_serial()
        """Distinguishes this stream from earlier and later ones to the same node."""
        self.welcome: Welcome
        self.news: list[Leader]
        """Frames that came with the welcome."""
        self.welcome, *self.news = frames
        self.closed = ""
        """The reason for which it is closed; empty while it is open."""
        self.on_leader: Callable[[Leader], None] = lambda leader: None
        self.on_close: Callable[[BaseStream], None] = lambda stream: None
        self._pending: dict[int, Ticket] = {}
        self._waiting: list[Any] = []
        """Requests that were not sent yet. Threads only append; the sender takes from the front."""
        self._is_probed = False
        """The node was asked for a sign of life, and has sent nothing since."""
        self._grace_s = 0.0
        """The time that a long message may need."""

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
        """Take frames of the node, and give each answer to its ticket."""
        for frame in frames:
            if isinstance(frame, Leader):
                self.on_leader(frame)
                continue
            assert not isinstance(frame, Welcome | Challenge), "a stream is greeted once"
            ticket = self._pending.pop(frame.id, None)
            if ticket is None:
                self.discard(frame)
                continue
            try:
                ticket.set_result(frame)
            except self.given_up:
                self.discard(frame)

    def discard(self, answer: Any) -> None:
        """Drop an answer that came too late: the node need not keep the rest of its rows."""
        if type(answer) is Page and answer.cursor:
            self._waiting.append(Release(answer.cursor))

    def on_silence(self) -> None:
        """Answers have been missing for `SILENCE_S`, and nothing has come: ask the node for a sign
        of life, and the next time give it up."""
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
