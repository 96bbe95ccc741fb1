"""Retrying rolled-back transactions with `run_transaction` and `RetryMiddleware`."""

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from io import BytesIO
from pathlib import Path
from tempfile import SpooledTemporaryFile
from threading import Barrier
from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("django")

import raftsql
from raftsql.django import run_transaction
from raftsql_driver.django.retry import RetryMiddleware
from raftsql_driver.state import ConnectionState
from tests.django import models
from tests.django.conftest import connect_databases
from tests.support import slow_transaction
from tests.support.admin_cluster import AdminCluster as SharedNodes
from tests.support.nodes import Nodes
from tests.support.usage import family
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

from django.conf import settings  # isort: skip
from django.core.files.storage import FileSystemStorage  # isort: skip
from django.core.files.uploadedfile import SimpleUploadedFile  # isort: skip
from django.core.handlers.asgi import ASGIRequest  # isort: skip
from django.core.handlers.base import BaseHandler  # isort: skip
from django.core.signals import request_finished  # isort: skip
from django.db import DatabaseError, OperationalError, connections, transaction  # isort: skip
from django.db.models import F  # isort: skip
from django.http import HttpRequest, HttpResponse  # isort: skip
from django.test import Client, RequestFactory, override_settings  # isort: skip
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
    with transaction.atomic():
        add(1)
    return HttpResponse()


def deposit_slowly(request: HttpRequest) -> HttpResponse:
    """Acquire the write lock, then stall."""
    models.Account.objects.update(cents=200)
    request.META["stall"]()
    return HttpResponse(str(models.Account.objects.get().cents))


@transaction.atomic
def deposit_one(request: HttpRequest) -> HttpResponse:
    add(1)
    return HttpResponse()


def deposit_twice(request: HttpRequest) -> HttpResponse:
    """Deposit in autocommit mode, and then in a transaction on a new connection."""
    models.Account.objects.update(cents=F("cents") + 1)
    connections.close_all()
    return deposit_one(request)


def deposit_and_remember(request: HttpRequest) -> HttpResponse:
    """Deposit, and store the balance in the session."""
    add(1)
    request.session["cents"] = models.Account.objects.get().cents
    if "now" in request.GET:
        request.session.save()
    return HttpResponse(request.session["cents"])


def deposit_after_unknown_outcome(request: HttpRequest) -> HttpResponse:
    """Deposit in autocommit mode, ignore that the response is lost, and deposit again."""
    lose_response = patch.object(ConnectionState, "record", side_effect=raftsql.OutcomeUnknown)
    with lose_response, suppress(OperationalError):
        models.Account.objects.update(cents=F("cents") + 1)
    return deposit_one(request)


def deposit_and_log(request: HttpRequest) -> HttpResponse:
    """Write to another backend, and deposit in a transaction that conflicts when it commits."""
    connections["log"].cursor().execute("INSERT INTO log VALUES (1)")
    account = models.Account.objects.get()
    models.Owner.objects.update(name=str(account.cents))
    if concurrent_actions:
        concurrent_actions.pop()()
    return HttpResponse()


urlpatterns = [
    path("given", lambda request: request.META["view"](request)),
    path("unknown", deposit_after_unknown_outcome),
    path("logged", deposit_and_log),
    path("one", deposit_one),
    path("twice", deposit_twice),
    path("remember", deposit_and_remember),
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


def test_next_request_after_conflict_takes_no_lock(account: models.Account, database: Any) -> None:
    concurrent_actions.append(concurrent_actions[0])
    database.close_at = None  # The effect of CONN_MAX_AGE = None.
    kept = database.connection
    for _ in range(2):
        with pytest.raises(OperationalError) as caught, transaction.atomic():
            add(1)
        assert isinstance(caught.value.__cause__, raftsql.SerializationFailure)
        request_finished.send(None)
    assert database.connection is kept


def test_function_is_not_retried_after_other_error(account: models.Account) -> None:
    attempts = []

    def work() -> None:
        attempts.append(1)
        models.Account.objects.extra(where=["nothing"]).get()

    with pytest.raises(OperationalError):
        run_transaction(work)
    assert len(attempts) == 1


@pytest.mark.smoke
def test_request_is_retried_after_conflict(
    account: models.Account, caplog: pytest.LogCaptureFixture
) -> None:
    body = {"cents": "1", "more": SimpleUploadedFile("more", b"10")}
    response = Client().post("/whole", body)
    assert (response.status_code, response.content) == (200, b"1111")
    (record,) = (each for each in caplog.records if each.name == "raftsql.django")
    assert "/whole" in record.getMessage()


@pytest.mark.parametrize("step", ["query", "fetch"])
def test_request_is_retried_after_its_read_view_is_lost(
    account: models.Account, database: Any, nodes: SharedNodes, step: str
) -> None:
    def kill_workers() -> None:
        _, _fork_server, *workers = family([nodes.processes[nodes.leader()].pid])
        for pid in workers:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in workers), "the reaping")

    def view(request: HttpRequest) -> HttpResponse:
        attempts.append(request)
        with database.cursor() as cursor:
            cursor.execute("SELECT zeroblob(200000) FROM json_each('[1, 2, 3, 4, 5]')")
            if len(attempts) == 1:
                kill_workers()
            rows = cursor.fetchall() if step == "fetch" else models.Account.objects.all()
            return HttpResponse(len(rows))

    attempts: list[HttpRequest] = []
    response = Client().get("/given", view=view)
    assert (response.content, len(attempts)) == (b"5" if step == "fetch" else b"1", 2)


@pytest.mark.parametrize("has_middleware", [False, True])
def test_concurrent_requests_lose_no_updates(
    account: models.Account, monkeypatch: pytest.MonkeyPatch, has_middleware: bool
) -> None:
    """All requests read the account before any of them saves it."""
    monkeypatch.setitem(
        connections.settings["default"], "OPTIONS", {"idle_transaction_timeout": 60}
    )
    count = 40
    everyone_has_read = Barrier(count, timeout=WAIT_TIMEOUT_SECONDS)
    concurrent_actions[:] = [everyone_has_read.wait] * count

    def post(_: int) -> int:
        try:
            status: int = Client(raise_request_exception=False).get("/one").status_code
            return status
        finally:
            connections.close_all()

    middleware = ["raftsql.django.RetryMiddleware"] if has_middleware else []
    with override_settings(MIDDLEWARE=middleware), ThreadPoolExecutor(count) as pool:
        succeeded = list(pool.map(post, range(count))).count(200)
    assert succeeded == (count if has_middleware else 1)
    assert models.Account.objects.get().cents == 100 + succeeded


@pytest.mark.parametrize(("path", "status", "cents"), [("/one", 200, 1101), ("/noted", 500, 1007)])
def test_request_without_atomic_requests_is_retried_unless_it_has_committed(
    account: models.Account, monkeypatch: pytest.MonkeyPatch, path: str, status: int, cents: int
) -> None:
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", False)
    # In this mode, the first attempt may change a row before it conflicts.
    with connections["default"].isolated("CONCURRENT"):
        assert Client(raise_request_exception=False).get(path).status_code == status
    assert models.Account.objects.get().cents == cents


@pytest.mark.parametrize("path", ["/twice", "/unknown"], ids=["reconnected", "unknown outcome"])
def test_request_is_not_retried_after_autocommit_write(
    account: models.Account, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", False)
    connections.close_all()
    assert Client(raise_request_exception=False).get(path).status_code == 500
    assert models.Account.objects.get().cents == 1101


@pytest.mark.parametrize(("commits_first", "status"), [(False, 200), (True, 500)])
def test_write_to_other_backend_is_not_doubled(
    account: models.Account, monkeypatch: pytest.MonkeyPatch, commits_first: bool, status: int
) -> None:
    ours = connections.settings
    log = {"log": ours["default"] | {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    monkeypatch.setattr(connections, "settings", log | ours if commits_first else ours | log)
    cursor = connections["log"].cursor()
    with closing(connections["log"].connection), ExitStack() as stack:
        stack.callback(connections.__delitem__, "log")
        stack.enter_context(connections["default"].isolated("CONCURRENT"))
        cursor.execute("CREATE TABLE log(a)")
        assert Client(raise_request_exception=False).get("/logged").status_code == status
        assert cursor.execute("SELECT a FROM log").fetchall() == [(1,)]


def test_session_needs_no_save_method(database: Any) -> None:
    request = RequestFactory().get("/")
    request.session = {}
    RetryMiddleware(HttpResponse).process_view(request)
    assert request.session == {}


@pytest.mark.parametrize("engine", ["db", "cached_db"])
@pytest.mark.parametrize("is_new", [True, False], ids=["insert", "update"])
@pytest.mark.parametrize("path", ["/remember", "/remember?now"], ids=["after view", "in view"])
def test_request_survives_lost_session_save(
    database: Any, account: models.Account, engine: str, is_new: bool, path: str
) -> None:
    from django.contrib.sessions.models import Session

    concurrent_actions.clear()
    with database.schema_editor() as editor:
        editor.create_model(Session)
    saves = []

    def lose_first_save(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
        result = execute(sql, *arguments)
        if "django_session" in sql and not sql.startswith("SELECT"):
            saves.append(sql)
            if len(saves) == 1:
                database.connection._transactions.abandon_on_close()
        return result

    with override_settings(
        MIDDLEWARE=[*settings.MIDDLEWARE, "django.contrib.sessions.middleware.SessionMiddleware"],
        SESSION_ENGINE=f"django.contrib.sessions.backends.{engine}",
    ):
        client = Client()
        cents = 101 if is_new else int(client.get(path).content) + 1
        with database.execute_wrapper(lose_first_save):
            assert client.get(path).status_code == 200
    assert len(saves) > 1
    assert models.Account.objects.get().cents == cents
    assert Session.objects.get().get_decoded() == {"cents": cents}


@pytest.mark.parametrize(("path", "cents"), [("/parts", 1100), ("/noted", 1007)])
def test_request_with_writes_outside_transaction_is_not_retried(
    account: models.Account, path: str, cents: int
) -> None:
    assert Client(raise_request_exception=False).get(path).status_code == 500
    assert models.Account.objects.get().cents == cents


@pytest.mark.slow
def test_transaction_survives_leader_failure() -> None:
    with Nodes(3, *STABLE_LEADER) as nodes:
        connect_databases(nodes.url)
        models.create()
        concurrent_actions[:] = [lambda: nodes.kill(nodes.wait_for_leader())]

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


def lose_transaction() -> None:
    connections["default"].connection._transactions.abandon_on_close()


@pytest.mark.parametrize("helper", ["middleware", "run_transaction"])
@pytest.mark.parametrize("savepoint", [True, False])
@pytest.mark.parametrize("continues", [True, False], ids=["queries again", "returns"])
def test_rollback_that_is_caught_around_nested_block_is_retried(
    account: models.Account, helper: str, savepoint: bool, continues: bool
) -> None:
    concurrent_actions[:] = [lose_transaction]

    def view(request: HttpRequest | None = None) -> HttpResponse:
        models.Owner.objects.create(name="Bob")
        with suppress(OperationalError), transaction.atomic(savepoint=savepoint):
            add(1)
        return HttpResponse(models.Owner.objects.count() if continues else "")

    if helper == "middleware":
        assert Client().get("/given", view=view).status_code == 200
    else:
        run_transaction(view)
    assert (models.Owner.objects.count(), models.Account.objects.get().cents) == (2, 101)


@pytest.mark.parametrize("cause", ["failover", "statement"])
@pytest.mark.parametrize("is_requested", [False, True])
def test_outer_block_rolls_back_silently_only_on_request(
    account: models.Account, database: Any, cause: str, is_requested: bool
) -> None:
    with nullcontext() if is_requested else pytest.raises(OperationalError), transaction.atomic():
        models.Owner.objects.create(name="Bob")
        with suppress(DatabaseError), transaction.atomic():
            if cause == "failover":
                lose_transaction()
            database.cursor().execute("INSERT OR ROLLBACK INTO bank_owner(name) VALUES ('Ada')")
        if is_requested:
            transaction.set_rollback(True)
    with transaction.atomic():
        assert models.Owner.objects.count() == 1


@pytest.mark.parametrize("level", ["session", "stale"])
def test_block_is_serializable_at_weaker_consistency_level(
    account: models.Account, database: Any, level: str
) -> None:
    database.connection.consistency = level
    with pytest.raises(OperationalError) as caught, transaction.atomic():
        add(1)
    assert isinstance(caught.value.__cause__, raftsql.SerializationFailure)


LINES = b"".join(b"line %d\n" % number for number in range(1_000))


@pytest.mark.parametrize("interface", ["wsgi", "asgi"])
@pytest.mark.parametrize(
    "read",
    [lambda request: request.body, lambda request: request.read(), b"".join],
    ids=["body", "read", "lines"],
)
def test_retry_reads_the_same_body(
    account: models.Account, interface: str, read: Callable[[HttpRequest], bytes]
) -> None:
    bodies = []

    def view(request: HttpRequest) -> HttpResponse:
        bodies.append(read(request))
        add(1)
        return HttpResponse()

    if interface == "wsgi":
        request = RequestFactory().post("/given", LINES, "text/plain")
    else:
        request = ASGIRequest({"method": "POST", "path": "/given"}, BytesIO(LINES))
    assert handle(request, view).status_code == 200
    assert bodies == [LINES, LINES]


def handle(request: HttpRequest, view: Callable[[HttpRequest], HttpResponse]) -> HttpResponse:
    """Pass a request through the middleware to a view."""
    handler = BaseHandler()
    request.META["view"] = view
    handler.load_middleware()
    with closing(handler.get_response(request)) as response:
        return response


def test_unread_body_stays_readable_after_the_response(database: Any) -> None:
    response = Client().post("/given", {"name": "Ada"}, view=lambda request: HttpResponse())
    assert response.wsgi_request.POST["name"] == "Ada"


def test_retry_continues_partly_read_stream_of_server(account: models.Account) -> None:
    def view(request: HttpRequest) -> HttpResponse:
        stream = request.META["wsgi.input"]
        if concurrent_actions:
            assert stream.read(10) == LINES[:10]
            request.META["attempted"] = True
        else:
            assert "attempted" not in request.META
            assert [stream.read(2), stream.readline(), *stream] == [
                b"li",
                b"ne 0\n",
                *LINES.splitlines(keepends=True)[1:],
            ]
        add(1)
        return HttpResponse()

    assert handle(RequestFactory().post("/given", LINES, "text/plain"), view).status_code == 200
    assert models.Account.objects.get().cents == 1101


def upload() -> HttpRequest:
    return RequestFactory().post("/given", {"file": SimpleUploadedFile("lines", LINES)})


@override_settings(FILE_UPLOAD_MAX_MEMORY_SIZE=100)
def test_retry_gets_upload_that_was_moved(account: models.Account, tmp_path: Path) -> None:
    def view(request: HttpRequest) -> HttpResponse:
        name = FileSystemStorage(tmp_path).save("lines", request.FILES["file"])
        add(1)
        return HttpResponse(name)

    response = handle(upload(), view)
    assert (tmp_path / response.content.decode()).read_bytes() == LINES
    assert models.Account.objects.get().cents == 1101


@pytest.mark.parametrize("problem", ["earlier middleware", "cannot record"])
def test_request_fails_if_its_body_cannot_be_presented_again(
    account: models.Account, problem: str, caplog: pytest.LogCaptureFixture
) -> None:
    def view(request: HttpRequest) -> HttpResponse:
        assert request.FILES["file"].read() == LINES
        add(1)
        return HttpResponse()

    request = upload()
    if problem == "earlier middleware":
        assert request.FILES
    with patch.object(SpooledTemporaryFile, "write", side_effect=OSError("disk full")):
        assert handle(request, view).status_code == 500
    assert problem in caplog.text
    assert models.Account.objects.get().cents == 1100


def test_request_fails_if_an_earlier_middleware_holds_its_session(account: models.Account) -> None:
    def view(request: Any) -> HttpResponse:
        add(request.session.pop("cents", 0))
        return HttpResponse()

    request: Any = RequestFactory().post("/given")
    request.session = {"cents": 1}
    assert handle(request, view).status_code == 500
