"""The settings that the Django applications share. Importing this module configures Django."""

from functools import cache
from typing import Any

import django
from django.apps import AppConfig
from django.conf import settings
from django.db import connections
from django.db.utils import ConnectionHandler

from benchmarks.systems.base import Client


class MarketConfig(AppConfig):
    """A query can follow a foreign key backward only in an installed application."""

    name = "benchmarks.workloads"
    label = "market"


settings.configure(
    INSTALLED_APPS=[f"{__name__}.MarketConfig"],
    ROOT_URLCONF="benchmarks.workloads.orm.page",
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
    TIME_ZONE="UTC",
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
django.setup()


def use_database(client: Client) -> Any:
    """Make the client's database Django's default database, and return Django's connection."""
    database = connections["default"] = _database_for(client)
    return database


@cache
def _database_for(client: Client) -> Any:
    database = {**client.django_settings(), "CONN_MAX_AGE": None}
    return ConnectionHandler({"default": database})["default"]
