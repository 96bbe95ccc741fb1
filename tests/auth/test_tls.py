"""Tests of certificate expiry dates and warnings."""

import logging
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftsql.auth.tls import WARNING_DAYS, Certificates, Validity, expiry_warning, validity_of
from tests.support.certificates import Authority

NOW = datetime(2026, 11, 21, tzinfo=UTC)


def in_days(days: int) -> object:
    return pytest.approx(time.time() + days * 86_400, abs=600)


def timestamp(validity: Validity | None) -> float:
    assert validity is not None
    return validity.end.timestamp()


def warning(*, days_left: float, lifetime_days: int = 365) -> str:
    end = NOW + timedelta(days=days_left)
    return expiry_warning(Validity(end - timedelta(days=lifetime_days), end), NOW)


@pytest.mark.parametrize("days", [1, 20_000, -1])
def test_reads_expiry_date(tmp_path: Path, days: int) -> None:
    certificate, _ = Authority(tmp_path, "authority").sign("node", days)
    assert timestamp(validity_of(certificate.read_bytes())) == in_days(days)


def test_reads_expiry_date_of_first_certificate_in_chain(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "authority")
    certificate, key = authority.sign("node", 5)
    chain = b"about it\n" + b"".join(
        path.read_bytes() for path in (key, certificate, authority.certificate)
    )
    assert timestamp(validity_of(chain)) == in_days(5)


def test_no_expiry_date_or_warning_without_certificate() -> None:
    assert validity_of(b"nothing") is None
    assert expiry_warning(None, NOW) == ""


def test_warns_about_expiring_and_expired_certificates() -> None:
    assert warning(days_left=WARNING_DAYS) == ""
    assert "expires on 2026-11-22 00:00" in warning(days_left=1)
    assert "expired on 2026-11-20 00:00" in warning(days_left=-1)


@pytest.mark.parametrize("days", [1, 30, 90])
def test_warns_about_short_lived_certificate_only_in_its_last_quarter(days: int) -> None:
    assert not warning(days_left=days / 3, lifetime_days=days)
    assert warning(days_left=days / 5, lifetime_days=days)


def test_logs_warning_when_loading_expired_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = Authority(tmp_path, "authority").sign("node", -1)
    with caplog.at_level(logging.WARNING):
        certificates = Certificates(certificate, key)
    assert f"the certificate in {certificate} expired on" in caplog.text
    assert timestamp(certificates.expiry.certificate) == in_days(-1)


def test_certificate_is_a_problem_until_it_is_renewed(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "authority")
    certificates = Certificates(*authority.sign("node", WARNING_DAYS - 1), authority.certificate)
    (problem,) = certificates.problems()
    assert "node.crt" in problem
    authority.sign("node", WARNING_DAYS + 1)
    assert not certificates.problems()


def test_expiring_authority_is_a_problem_only_while_it_is_needed(tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old", days=5), Authority(tmp_path, "new")
    both = tmp_path / "both.crt"
    both.write_bytes(new.certificate.read_bytes() + old.certificate.read_bytes())
    assert "both.crt" in Certificates(*old.sign("node"), both).problems()[-1]
    assert not Certificates(*new.sign("node"), both).problems()
    assert "old.crt" in Certificates(*new.sign("node"), old.certificate).problems()[-1]


def test_missing_file_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    certificate, key = Authority(tmp_path, "authority").sign("node")
    certificates = Certificates(certificate, key)
    key.unlink()
    for _ in range(3):
        certificates.refresh()
    assert len(caplog.records) == 1
