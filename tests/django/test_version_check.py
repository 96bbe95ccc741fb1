"""The warning about a release of Django that the backend has not been tested with."""

from pathlib import Path

import pytest

pytest.importorskip("django")

from raftsql_driver.django.version_check import NEWEST_TESTED
from tests.django.conftest import configured

from django.core import checks  # isort: skip

MAJOR, MINOR = NEWEST_TESTED


@pytest.mark.parametrize(
    ("version", "warns"),
    [((5, 2, 0), False), ((MAJOR, MINOR, 99), False), ((MAJOR, MINOR + 1, 0), True)],
)
def test_warns_about_untested_release(
    monkeypatch: pytest.MonkeyPatch, version: tuple[int, ...], warns: bool
) -> None:
    configured()
    monkeypatch.setattr("django.VERSION", (*version, "final", 0))
    messages = checks.run_checks(tags=[checks.Tags.database], databases=["default"])
    assert ("raftsql.W002" in [message.id for message in messages]) is warns


def test_constraints_pin_newest_tested_release() -> None:
    constraints = Path(__file__).parents[2] / "constraints.txt"
    assert f"\ndjango=={MAJOR}.{MINOR}." in constraints.read_text()
