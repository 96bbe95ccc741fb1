"""Tests for the Django backend with `"isolation_level": "CONCURRENT"`."""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

pytest.importorskip("django")

import raftsql
from raftsql.django import run_transaction
from tests.django import models
from tests.django.conftest import connect_databases
from tests.support.admin_cluster import AdminCluster

from django.db import OperationalError, connections, transaction  # isort: skip
from django.http import HttpRequest, HttpResponse  # isort: skip
from django.test import Client, override_settings  # isort: skip
from django.urls import path  # isort: skip

pytestmark = pytest.mark.e2e

Runner = Callable[[Callable[[], None]], object]


def view(request: HttpRequest) -> HttpResponse:
    request.META["work"]()
    return HttpResponse()


urlpatterns = [path("", view)]


def run_request(work: Callable[[], None]) -> None:
    with override_settings(ROOT_URLCONF=__name__):
        Client().get("/", work=work)


@pytest.fixture
def other(nodes: AdminCluster) -> Iterator[raftsql.Connection]:
    """Create an account with 100 cents, and yield another client."""
    connect_databases(f"{nodes.url}?isolation_level=CONCURRENT")
    models.create()
    with closing(raftsql.connect(nodes.url, autocommit=True)) as other:
        yield other
    connections.close_all()


def deposit() -> None:
    account = models.Account.objects.get()
    account.cents += 1
    with transaction.atomic():
        account.save()


def interfere(other: raftsql.Connection) -> None:
    other.execute("UPDATE bank_account SET cents = cents + 1000")


@pytest.mark.parametrize("run", [run_transaction, run_request])
def test_conflict_at_commit_is_retried_with_write_lock(
    other: raftsql.Connection, run: Runner
) -> None:
    levels = []

    def work() -> None:
        levels.append(connections["default"].connection.isolation_level)
        deposit()
        if len(levels) == 1:
            interfere(other)

    run(work)
    assert levels == ["CONCURRENT", "SERIALIZABLE IMMEDIATE"]
    assert models.Account.objects.get().cents == 1101


@pytest.mark.parametrize("run", [run_transaction, run_request])
def test_conflict_in_on_commit_hook_does_not_repeat_the_transaction(
    other: raftsql.Connection, run: Runner
) -> None:
    attempts: list[None] = []

    @transaction.atomic
    def hook() -> None:
        deposit()
        interfere(other)

    def work() -> None:
        deposit()
        if not attempts:
            transaction.on_commit(hook)
        attempts.append(None)

    with pytest.raises(OperationalError) as caught:
        run(work)
    assert isinstance(caught.value.__cause__, raftsql.SerializationFailure)
    assert models.Account.objects.get().cents == 1101


def test_migration_holds_the_write_lock(other: raftsql.Connection) -> None:
    database: Any = connections["default"]
    with database.schema_editor():
        models.Account.objects.get()
        with pytest.raises((raftsql.TimedOut, raftsql.TransactionLost, raftsql.Unavailable)):
            other.execute("BEGIN IMMEDIATE", timeout=0.3)
