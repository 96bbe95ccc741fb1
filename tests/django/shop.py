"""A site for test_gunicorn.py, configured as in the Django guide.

A request can kill the leader at a chosen point. Its query string names that point, the processes of
the nodes, and a file that the first attempt deletes so that a retry kills nothing.
"""

import os
import signal
from collections.abc import Callable
from threading import Timer
from typing import Any

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path

settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "raftsql.django",
            "NAME": "raftsql://",
            "ATOMIC_REQUESTS": True,
            "CONN_MAX_AGE": None,
        }
    },
    MIDDLEWARE=[
        "raftsql.django.RetryMiddleware",
        f"{__name__}.kill_in_session_save",
        "django.contrib.sessions.middleware.SessionMiddleware",
    ],
    INSTALLED_APPS=["django.contrib.sessions"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="tests",
)


def is_due(request: HttpRequest, point: str) -> bool:
    if request.GET.get("point") != point or not os.path.exists(request.GET["once"]):
        return False
    os.unlink(request.GET["once"])
    return True


def send(request: HttpRequest, nodes: str, number: signal.Signals) -> None:
    for pid in request.GET.getlist(nodes):
        os.kill(int(pid), number)


def kill_in_session_save(get_response: Callable[..., Any]) -> Callable[..., Any]:
    def middleware(request: HttpRequest) -> HttpResponse:
        def execute(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
            result = execute(sql, *arguments)
            is_save = "django_session" in sql and not sql.startswith("SELECT")
            if is_save and is_due(request, "session save"):
                send(request, "leader", signal.SIGKILL)
            return result

        with connection.execute_wrapper(execute):
            return get_response(request)

    return middleware


def order(request: HttpRequest, name: str) -> HttpResponse:
    """Store an order, update the stock, and return the number of the session's orders."""

    def end_commit() -> None:
        send(request, "leader", signal.SIGKILL)
        send(request, "followers", signal.SIGCONT)

    request.session["orders"] = request.session.get("orders", 0) + 1
    with connection.cursor() as cursor:
        (sold,) = cursor.execute("SELECT sold FROM stock").fetchone()
        cursor.execute("INSERT INTO orders VALUES (%s)", [name])
        if is_due(request, "view"):
            send(request, "leader", signal.SIGKILL)
        cursor.execute("UPDATE stock SET sold = %s", [sold + 1])
    if is_due(request, "before commit"):
        send(request, "leader", signal.SIGKILL)
    if is_due(request, "during commit"):  # The leader replicates the commit, but can't respond.
        send(request, "followers", signal.SIGSTOP)
        Timer(0.3, end_commit).start()
    return HttpResponse(request.session["orders"])


urlpatterns = [path("<name>", order)]
application = get_wsgi_application()
