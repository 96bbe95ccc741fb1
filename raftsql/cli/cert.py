"""`raftsql cert`: a private certificate authority (CA) for the nodes of a cluster.

The commands work offline, in one directory:

    certs/ca.crt, certs/ca.key      The CA. Its key never leaves the operator's machine.
    certs/HOST/                     The files to copy to one node: node.crt, node.key and ca.crt.

No command overwrites a private key. Renewal keeps the node's key, so that the operator replaces
only one file on the node.
"""

import argparse
import re
import secrets
import sys
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from raftsql.cli import Flags, add_arguments
from raftsql.cli.certificates import (
    KeyPair,
    create_authority,
    issue,
    renew,
    write_certificate,
)
from raftsql_shell.output import CommandError
from raftsql_shell.shell import FAILED

DEFAULT_DAYS: Final = 3650
MAX_DAYS: Final = 36_500

_HOST_NAME: Final = re.compile(r"(\*\.)?([\w-]{1,63}\.)*(?!\d+$)\w[\w-]{0,62}", re.ASCII)
"""Matches a host name. A numeric last label indicates a mistyped IP address, and doesn't match."""


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Parse the arguments of `raftsql cert`, run the subcommand, and return its exit code."""
    actions = parser.add_subparsers(dest="action", required=True, metavar="COMMAND")
    for action, (text, flags, _) in _ACTIONS.items():
        add_arguments(actions.add_parser(action, help=text, description=text), flags)
    options = parser.parse_args(arguments)
    try:
        _ACTIONS[options.action][2](options)
    except (CommandError, OSError) as error:
        print(f"raftsql {name}: {error}", file=sys.stderr)
        return FAILED
    return 0


def _create_ca(options: argparse.Namespace) -> None:
    certificate, key = options.dir / "ca.crt", options.dir / "ca.key"
    for path in (key, certificate):
        if path.exists():
            raise CommandError(
                f"a CA already exists: {path}. To add a node, run `raftsql cert create-node`."
                " To create another CA, pass a different --dir"
            )
    # The suffix distinguishes the old and the new CA while the operator replaces one.
    authority = create_authority(f"raftsql CA {secrets.token_hex(4)}", _after(options.days))
    options.dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority.write_key(key)
    authority.write_certificate(certificate)
    print(f"created {certificate} and {key}, {_validity(authority.certificate)}")


def _create_node(options: argparse.Namespace) -> None:
    authority = _read_authority(options.dir)
    host = options.host[0]
    directory = options.dir / host
    if directory.exists():
        raise CommandError(
            f"a certificate for {host} already exists: {directory}. To extend it, run"
            f" `raftsql cert renew {host}`. To change its key or names, delete the directory first"
        )
    node = issue(authority, options.host, _expiry(authority, options.days))
    with tempfile.TemporaryDirectory(dir=options.dir) as scratch:
        staged = Path(scratch, "node")
        staged.mkdir(mode=0o700)
        node.write_key(staged / "node.key")
        node.write_certificate(staged / "node.crt")
        authority.write_certificate(staged / "ca.crt")
        staged.rename(directory)
    print(f"created {directory} for {', '.join(options.host)}, {_validity(node.certificate)}")


def _renew(options: argparse.Namespace) -> None:
    authority = _read_authority(options.dir)
    path = options.dir / options.host / "node.crt"
    if not path.exists():
        raise CommandError(
            f"certificate not found: {path}. Create it with `raftsql cert create-node`"
        )
    current = _read_certificate(path)
    try:
        current.verify_directly_issued_by(authority.certificate)
    except ValueError, TypeError, InvalidSignature:
        raise CommandError(
            f"{path} was issued by a different CA. Delete its directory, and run"
            " `raftsql cert create-node`"
        ) from None
    renewed = renew(authority, current, _expiry(authority, options.days))
    staged = path.with_suffix(".new")
    write_certificate(renewed, staged)
    staged.replace(path)
    print(f"renewed {path}, {_validity(renewed)}")


def _read_authority(directory: Path) -> KeyPair:
    certificate_path, key_path = directory / "ca.crt", directory / "ca.key"
    for path in (key_path, certificate_path):
        if not path.exists():
            raise CommandError(
                f"CA file not found: {path}. Pass the directory of your CA with --dir, or create"
                " a CA for a new cluster with `raftsql cert create-ca`"
            )
    certificate = _read_certificate(certificate_path)
    try:
        key = load_pem_private_key(key_path.read_bytes(), password=None)
    except ValueError, TypeError:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CommandError(
            f"invalid CA key: {key_path}. Expected an unencrypted elliptic curve key, as"
            " `raftsql cert create-ca` writes it"
        )
    if key.public_key() != certificate.public_key():
        raise CommandError(
            f"{key_path} is not the key of {certificate_path}. Restore both from your backup"
        )
    return KeyPair(certificate, key)


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError:
        raise CommandError(f"invalid certificate: {path}. Expected a PEM file") from None


def _expiry(authority: KeyPair, days: int) -> datetime:
    """Return the expiry of a node certificate, which can't outlast its CA."""
    limit = authority.certificate.not_valid_after_utc
    if limit <= datetime.now(UTC):
        raise CommandError(
            f"the CA expired on {limit:%Y-%m-%d}. Replace it as described in"
            " docs/operations/certificates.md"
        )
    return min(_after(days), limit)


def _after(days: int) -> datetime:
    return datetime.now(UTC) + timedelta(days=days)


def _validity(certificate: x509.Certificate) -> str:
    return f"valid until {certificate.not_valid_after_utc:%Y-%m-%d}"


def _host(text: str) -> str:
    try:
        address = ip_address(text)
    except ValueError:
        if _HOST_NAME.fullmatch(text):
            return text
        raise argparse.ArgumentTypeError(
            f"invalid host: {text!r}; expected an IP address or a host name, without brackets"
            " or a port"
        ) from None
    if "%" in text:
        raise argparse.ArgumentTypeError(
            f"invalid host: {text!r}; a certificate can't list an IPv6 zone, so omit it"
        )
    if address.is_unspecified:
        raise argparse.ArgumentTypeError(
            f"invalid host: {text!r}; use the address that clients and other nodes connect to"
        )
    return text


def _days(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= MAX_DAYS:
        raise argparse.ArgumentTypeError(f"invalid number of days: {text!r}; use 1 to {MAX_DAYS}")
    return int(text)


_COMMON: Final[Flags] = {
    "--dir": {
        "type": Path,
        "default": Path("certs"),
        "help": "Directory of the CA and the node certificates (default: %(default)s)",
    },
    "--days": {
        "type": _days,
        "default": DEFAULT_DAYS,
        "metavar": "N",
        "help": "Validity of the certificate in days (default: %(default)s)",
    },
}
_HOSTS: Final[Flags] = {
    "host": {
        "nargs": "+",
        "type": _host,
        "metavar": "HOST",
        "help": "IP addresses and host names of one node. The first names the node's directory",
    }
}
_FIRST_HOST: Final[Flags] = {
    "host": {"type": _host, "metavar": "HOST", "help": "First host that was given to create-node"}
}

_ACTIONS: Final[dict[str, tuple[str, Flags, Callable[[argparse.Namespace], None]]]] = {
    "create-ca": ("Create a certificate authority (CA)", _COMMON, _create_ca),
    "create-node": (
        "Create the certificate and key of one node",
        _HOSTS | _COMMON,
        _create_node,
    ),
    "renew": (
        "Renew a node's certificate, keeping its key and names",
        _FIRST_HOST | _COMMON,
        _renew,
    ),
}
"""The subcommands of `cert`: description, arguments and implementation."""
