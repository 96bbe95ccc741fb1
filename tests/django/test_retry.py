"""Retrying rolled-back transactions with `run_transaction` and `RetryMiddleware`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

pytest.importorskip("django")

import raftsql
from raftsql.django import run_transaction
from raftsql_driver.django.retry import _fresh_copy
from tests.django import models
from tests.django.conftest import connect_databases
from tests.support import slow_transaction
from tests.support.admin_cluster import AdminCluster as SharedNodes
from tests.support.nodes import Nodes

from django.core.files.uploadedfile import SimpleUploadedFile  # isort: skip
from django.db import OperationalError, connections, transaction  # isort: skip
from django.http import HttpRequest, HttpResponse  # isort: skip
from django.test import Client, RequestFactory  # isort: skip
from django.urls import path  # isort: skip
from tests.support.nodes import STABLE_LEADER

pytestmark = pytest.mark.e2e

concurrent_actions: list[Callable[[], Any]] = []
"""Actions that simulate a concurrent client.

Each attempt of a transaction runs one action between its read and its write.
"""


def add(cents: int) -> None:
    """Add `cents` to the account with a read followed by a write."""
    account = models.Account.objects.get()
    if concurrent_actions:
        concurrent_actions.pop()()
    account.cents += cents
    account.save()


def deposit(request: HttpRequest) -> HttpResponse:
    """Deposit the amounts posted in a form field and in a file."""
    add(int(request.POST["cents"]) + int(request.FILES["more"].read()))
    return HttpResponse(str(models.Account.objects.get().cents))


@transaction.non_atomic_requests
def deposit_without_transaction(request: HttpRequest) -> HttpResponse:
    """Deposit outside of a per-request transaction."""
    with transaction.atomic():
        add(1)
    return HttpResponse()


def deposit_with_side_write(request: HttpRequest) -> HttpResponse:
    """Write outside the request's transaction, then deposit."""
    models.Account.objects.using("near").update(cents=7)
    add(1)
    return HttpResponse()


def deposit_slowly(request: HttpRequest) -> HttpResponse:
    """Acquire the write lock, then stall."""
    models.Account.objects.update(cents=200)
    request.META["stall"]()
    return HttpResponse(str(models.Account.objects.get().cents))


urlpatterns = [
    path("whole", deposit),
    path("parts", deposit_without_transaction),
    path("noted", deposit_with_side_write),
    path("slow", deposit_slowly),
]


@pytest.fixture
def account(database: Any, nodes: SharedNodes) -> Iterator[models.Account]:
    """Yield an account with 100 cents that another client updates during the next transaction."""
    other = raftsql.connect(nodes.url, autocommit=True)
    concurrent_actions[:] = [lambda: other.execute("UPDATE bank_account SET cents = cents + 1000")]
    yield models.create()
    other.close()


def test_function_is_retried_after_conflict(account: models.Account) -> None:
    run_transaction(lambda: add(1))
    assert models.Account.objects.get().cents == 1101


def test_function_is_not_retried_after_other_error(account: models.Account) -> None:
    attempts = []

    def work() -> None:
        attempts.append(1)
        models.Account.objects.extra(where=["nothing"]).get()

    with pytest.raises(OperationalError):
        run_transaction(work)
    assert len(attempts) == 1


@pytest.mark.smoke
def test_request_is_retried_after_conflict(database: Any, account: models.Account) -> None:
    body = {"cents": "1", "more": SimpleUploadedFile("more", b"10")}
    with database.isolated("SERIALIZABLE"):
        response = Client().post("/whole", body)
    assert (response.status_code, response.content) == (200, b"1111")


@pytest.mark.parametrize(("path", "cents"), [("/parts", 1100), ("/noted", 1007)])
def test_request_with_writes_outside_transaction_is_not_retried(
    database: Any, account: models.Account, path: str, cents: int
) -> None:
    with database.isolated("SERIALIZABLE"):
        assert Client(raise_request_exception=False).get(path).status_code == 500
    assert models.Account.objects.get().cents == cents


@pytest.mark.slow
def test_transaction_survives_leader_failure() -> None:
    with Nodes(3, *STABLE_LEADER) as nodes:
        connect_databases(nodes.url)
        models.create()
        concurrent_actions[:] = [lambda: nodes.kill(nodes.leader())]

        def work() -> None:
            models.Account.objects.update(cents=200)
            add(1)

        run_transaction(work)
        assert models.Account.objects.get().cents == 201
        connections.close_all()


@pytest.mark.parametrize("helper", ["middleware", "run_transaction"])
def test_timed_out_transaction_is_not_retried(helper: str) -> None:
    with Nodes(1, *slow_transaction.FLAGS) as nodes:
        connect_databases(nodes.url)
        models.create()
        stall = slow_transaction.Stall(nodes.url)
        attempt: Callable[[], object] = {
            "middleware": lambda: Client().get("/slow", stall=stall),
            "run_transaction": lambda: run_transaction(
                lambda: deposit_slowly(RequestFactory().get("/slow", stall=stall))
            ),
        }[helper]
        with pytest.raises(OperationalError) as caught:
            attempt()
        assert isinstance(caught.value.__cause__, raftsql.TransactionTimeout)
        assert stall.calls == 1
        assert models.Account.objects.get().cents == 100
        connections.close_all()


def test_request_without_form_can_be_retried() -> None:
    for used in (RequestFactory().get("/"), RequestFactory().post("/", {}, "application/json")):
        untouched = dict(used.__dict__)
        body = used.body
        assert _fresh_copy(used, untouched).body == body
