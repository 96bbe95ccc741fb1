"""Fixtures that configure an in-memory Django project on real nodes."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.admin_cluster import AdminCluster

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper

collect_ignore = ["suite.py"]  # Django's own suite is run by tests/django/__main__.py.


def configured() -> None:
    """Configure Django once per process."""
    import django
    from django.conf import settings

    if not settings.configured:
        database: dict[str, Any] = {"ENGINE": "raftsql.django", "ATOMIC_REQUESTS": True}
        near = {
            "ATOMIC_REQUESTS": False,
            "OPTIONS": {"consistency": "stale"},
            "TEST": {"MIRROR": "default"},
        }
        settings.configure(
            DATABASES={"default": database, "near": database | near},
            INSTALLED_APPS=[
                f"django.contrib.{app}" for app in ("contenttypes", "auth", "sessions")
            ],
            MIDDLEWARE=["raftsql.django.RetryMiddleware"],
            ROOT_URLCONF="tests.django.test_retry",
            ALLOWED_HOSTS=["*"],
            SECRET_KEY="tests",
            TIME_ZONE="UTC",
        )
        django.setup()


def connect_databases(url: str) -> BaseDatabaseWrapper:
    """Point Django's databases at a cluster and return the default connection."""
    from django.db import connections

    configured()
    for connection in connections.all():
        connection.close()
        connection.settings_dict["NAME"] = url
        connections.settings[connection.alias]["NAME"] = url
    return connections["default"]


@pytest.fixture
def database(nodes: AdminCluster) -> Iterator[BaseDatabaseWrapper]:
    """Yield Django's default connection to an empty database."""
    from django.db import connections

    yield connect_databases(nodes.url)
    connections.close_all()
