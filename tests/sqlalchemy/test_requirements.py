"""Consistency checks for the feature lists of the dialect suite."""

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy
from sqlalchemy.testing.requirements import SuiteRequirements

from tests.sqlalchemy.suite.requirements import MISSING_IN_SQLITE, REJECTED, SUPPORTED, Requirements


def test_every_disabled_feature_has_reason() -> None:
    for name, reason in {**REJECTED, **MISSING_IN_SQLITE}.items():
        assert reason
        assert not getattr(Requirements(), name).enabled


@pytest.mark.skipif(sqlalchemy.__version__ < "2.1", reason="some names were added in 2.1")
def test_every_feature_name_is_known_to_suite() -> None:
    for name in {*SUPPORTED, *REJECTED, *MISSING_IN_SQLITE}:
        assert hasattr(SuiteRequirements, name), name


def test_supported_features_are_enabled_and_lists_are_disjoint() -> None:
    assert len(set(SUPPORTED)) == len(SUPPORTED)
    assert not set(SUPPORTED) & {*REJECTED, *MISSING_IN_SQLITE}
    assert all(getattr(Requirements(), name).enabled for name in SUPPORTED)
