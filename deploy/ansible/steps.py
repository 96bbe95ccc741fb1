"""The playbook's steps that need Python. They run on the workstation, in the cluster's directory.

    renew HOST...    Renew the certificates that expire soon.
    check-archive    Wait until every database has a base backup, and fail if an upload fails.

Both can be interrupted and repeated.
"""

import os
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509

from raftsql.cli.main import main as raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError

CERTS = Path("certs")

RENEW_BEFORE = timedelta(days=90)

POLL_SECONDS = 2.0

FAILURE_SECONDS = 30.0
"""How long a failure must last. The leader may not have retried since its cause was fixed."""

UPLOAD_SECONDS = 3_600.0
"""Maximum time for the first base backup of a database."""


def renew(hosts: list[str]) -> None:
    """Renew the certificates that expire soon, and warn about those that can't be renewed."""
    soon = datetime.now(UTC) + RENEW_BEFORE
    authority_expiry = _expiry(CERTS / "ca.crt")
    if authority_expiry < soon:
        print(
            f"WARNING: The CA is valid only until {authority_expiry:%Y-%m-%d}. Replace it as"
            " described in docs/operations/certificates.md."
        )
    for host in hosts:
        expiry = _expiry(CERTS / host / "node.crt")
        if expiry >= min(soon, authority_expiry):  # No certificate outlasts its CA.
            continue
        if not (CERTS / "ca.key").exists():
            print(
                f"WARNING: The certificate of {host} is valid only until {expiry:%Y-%m-%d}."
                " Replace it, or provide certs/ca.key and run the playbook again."
            )
        elif exit_code := raftsql(["cert", "renew", host]):
            sys.exit(exit_code)


def _expiry(path: Path) -> datetime:
    return x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc


def check_archive(admin: AdminClient) -> None:
    """Wait until a database has a base backup and no failure. Raises CommandError."""
    started = worked_at = time.monotonic()
    while time.monotonic() - started < UPLOAD_SECONDS:
        status = admin.leader()
        archive = status["archive"] if status["role"] == "leader" else None
        if archive and not archive["failure"]:
            if archive["base_index"]:
                return
            worked_at = time.monotonic()
        elif time.monotonic() - worked_at > FAILURE_SECONDS:
            failure = archive["failure"] if archive else "no leader is archiving"
            raise CommandError(f"the archive of {admin.database} doesn't work: {failure}")
        time.sleep(POLL_SECONDS)
    raise CommandError(f"{admin.database} still has no base backup; check `raftsql status`")


def main(arguments: list[str]) -> None:
    match arguments:
        case ["renew", *hosts]:
            renew(hosts)
        case ["check-archive"]:
            admin = AdminClient(parse(os.environ["RAFTSQL_URL"]))
            for name in admin.database, *admin.other_databases():
                check_archive(admin.for_database(name))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except CommandError as error:
        sys.exit(str(error))
