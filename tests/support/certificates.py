"""Certificate authorities for tests."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

from raftsql.cli.certificates import LOCAL_HOSTS, create_authority, issue

_issued_a_year_ago = patch("raftsql.cli.certificates._BACKDATE", timedelta(days=365))


class Authority:
    """A certificate authority that writes its files to a directory."""

    @_issued_a_year_ago
    def __init__(self, directory: Path, name: str, days: int = 365) -> None:
        self.directory = directory
        self.name = name
        self.certificate = directory / f"{name}.crt"
        self._pair = create_authority(name, _in_days(days))
        self._pair.write_certificate(self.certificate)

    @_issued_a_year_ago
    def sign(
        self, name: str, days: int = 365, hosts: Sequence[str] = LOCAL_HOSTS
    ) -> tuple[Path, Path]:
        """Issue a certificate for `hosts`, and return the paths of the certificate and its key.

        Existing files with the same name are replaced. A negative `days` gives an expired
        certificate.
        """
        certificate, key = self.directory / f"{name}.crt", self.directory / f"{name}.key"
        new_certificate, new_key = certificate.with_suffix(".new-crt"), key.with_suffix(".new-key")
        pair = issue(self._pair, hosts, _in_days(days))
        pair.write_certificate(new_certificate)
        pair.write_key(new_key)
        new_key.replace(key)
        new_certificate.replace(certificate)
        return certificate, key


def _in_days(days: int) -> datetime:
    return datetime.now(UTC) + timedelta(days=days)
