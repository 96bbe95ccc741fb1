"""Settings and test runner for Django's own suite, which imports this module by name.

The URLs of the two clusters come from environment variables. The result counts are written to a
file.
"""

import os
from pathlib import Path
from typing import Any

import django
from django.db import connection
from django.test.runner import DiscoverRunner


def _database(url: str) -> dict[str, Any]:
    return {
        "ENGINE": "raftsql.django",
        "NAME": f"{url}real",
        "OPTIONS": {"timeout": 300},
        "TEST": {"NAME": url},
    }


DATABASES = {
    alias: _database(url)
    for alias, url in zip(
        ("default", "other"), os.environ["RAFTSQL_SUITE_URLS"].split(), strict=True
    )
}
SECRET_KEY = "django_tests_secret_key"  # A Django test expects this value.
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
if django.VERSION < (6,):  # Matches Django's own test settings.
    DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
TEST_RUNNER = "suite.Runner"


class Runner(DiscoverRunner):
    """A test runner that also writes the result counts to a file."""

    def setup_databases(self, **options: Any) -> Any:
        # Django applies the backend's skips and expected failures only when it creates a database.
        connection.creation.mark_expected_failures_and_skips()
        return super().setup_databases(**options)

    def suite_result(self, suite: Any, result: Any, **options: Any) -> int:
        outcomes = result.failures, result.errors, result.skipped, result.expectedFailures
        counts = [result.testsRun, *map(len, outcomes)]
        counts[1] += len(result.unexpectedSuccesses)
        Path(os.environ["RAFTSQL_SUITE_COUNTS"]).write_text(" ".join(map(str, counts)))
        unsuccessful: int = super().suite_result(suite, result, **options)
        return unsuccessful
