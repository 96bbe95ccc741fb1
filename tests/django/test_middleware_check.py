"""The warning about a missing retry middleware."""

from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("django")

from raftsql.django import RetryMiddleware
from tests.django.conftest import configured

from django.core import checks  # isort: skip
from django.db import connections  # isort: skip
from django.test import override_settings  # isort: skip


class Subclass(RetryMiddleware):
    pass


@pytest.mark.parametrize(
    ("database", "middleware", "warns"),
    [
        ({}, [], True),
        ({}, ["django.middleware.gzip.GZipMiddleware", "missing.Middleware"], True),
        ({"OPTIONS": {"isolation_level": "CONCURRENT"}}, [], True),
        ({}, ["raftsql.django.RetryMiddleware"], False),
        ({}, [f"{__name__}.Subclass"], False),
        ({"OPTIONS": {"isolation_level": "READ COMMITTED"}}, [], False),
        ({"ATOMIC_REQUESTS": False}, [], False),
        ({"ENGINE": "django.db.backends.sqlite3"}, [], False),
    ],
)
def test_warns_of_serializable_requests_without_retries(
    database: dict[str, Any], middleware: list[str], warns: bool
) -> None:
    configured()
    with (
        patch.dict(connections.settings["default"], database),
        override_settings(MIDDLEWARE=middleware, ROOT_URLCONF=None),
    ):
        hints = [each.hint for each in checks.run_checks() if each.id == "raftsql.W001"]
    assert ["raftsql.django.RetryMiddleware" in hint for hint in hints] == [True] * warns
