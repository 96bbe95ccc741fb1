"""How a connection selects a database other than `main`.

Before TLS, the client sends an HTTP CONNECT request (RFC 9110, section 9.3.6) for the host
`NAME.raftsql.invalid`, and waits for the response. The node passes the socket to that database's
process. gRPC libraries send the same request if they use the node as their HTTP proxy.

The request is not encrypted, so a client repeats the name inside TLS: in its `Hello` frame, or in
the gRPC metadata `METADATA_KEY`. A process rejects a client that names another database.
"""

import re
from enum import IntEnum
from typing import Final

MAIN: Final = "main"
"""The database that every cluster has. Connections to it send no CONNECT request."""

METADATA_KEY: Final = "raftsql-database"

DIRECTORY: Final = "databases"
"""The subdirectory of a node's data directory that contains the other databases, named by ID."""

END: Final = b"\r\n\r\n"
"""The last bytes of a request or a response."""

MAX_BYTES: Final = 1024
"""Maximum size of a request or a response."""

_DOMAIN: Final = ".raftsql.invalid"
_NAME: Final = re.compile(r"[a-z][a-z0-9_-]{0,62}")
_REQUEST: Final = re.compile(rf"CONNECT ([a-z0-9_.-]+){re.escape(_DOMAIN)}(:\d+)? HTTP/1\.[01]\r\n")


class Route(IntEnum):
    """The outcome of a CONNECT request, as an HTTP status code."""

    CONNECTED = 200
    NO_SUCH_DATABASE = 404
    """The cluster has no such database, so there is no point in asking another node."""
    NOT_RUNNING = 503
    """This node doesn't run the database at the moment."""

    def response(self) -> bytes:
        return f"HTTP/1.1 {self.value} {self.name.replace('_', ' ').title()}".encode() + END

    @classmethod
    def parse(cls, response: bytes) -> Route | None:
        """Return the outcome in a response, or None if the response is not from a node."""
        return next((route for route in cls if route.response() == response), None)


def name_error(name: str) -> str:
    """Return the reason why a database name is invalid, or an empty string."""
    if _NAME.fullmatch(name):
        return ""
    return (
        f"invalid database name: {name[:80]!r}; use up to 63 lowercase letters, digits, _ and -,"
        " starting with a letter"
    )


def unknown_database(name: str) -> str:
    """Return the error message for a database that doesn't exist."""
    return f"no such database: {name}; `raftsql database list` shows the databases"


def authority(database: str) -> str:
    """Return the host:port that stands for a database in a request."""
    return f"{database}{_DOMAIN}:443"


def request(database: str) -> bytes:
    target = authority(database)
    return f"CONNECT {target} HTTP/1.1\r\nHost: {target}".encode() + END


def parse_request(data: bytes) -> str:
    """Return the database in a request, or an empty string if the request is invalid."""
    match = _REQUEST.match(data.decode("latin-1"))
    return match[1] if match else ""


def grpc_options(address: str) -> dict[str, int | str]:
    """Return the options for a grpcio channel to an `authority` through the node at `address`."""
    return {
        "grpc.enable_http_proxy": 1,
        "grpc.http_proxy": f"http://{address}",
        # The certificate must be valid for the node, not for the database's placeholder.
        "grpc.ssl_target_name_override": address.rpartition(":")[0],
    }
