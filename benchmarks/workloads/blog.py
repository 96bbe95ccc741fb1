"""The Django application of the `Page` workload. Importing this module configures Django."""

from __future__ import annotations

from functools import cache
from random import Random
from typing import Any

import django
from django.conf import settings
from django.core.handlers.wsgi import WSGIHandler
from django.db import connections, models
from django.db.utils import ConnectionHandler
from django.http import HttpRequest, HttpResponse
from django.template import Context, Engine
from django.test import RequestFactory, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Inconsistent, Operation

QUERIES = 20

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DEBUG_PROPAGATE_EXCEPTIONS=True)
django.setup()


class Row(models.Model):
    id = models.IntegerField(primary_key=True)
    text = models.TextField()

    class Meta:
        abstract = True
        app_label = "blog"


class Author(Row):
    pass


class Category(Row):
    pass


class Post(Row):
    author = models.ForeignKey(Author, models.CASCADE)
    category = models.ForeignKey(Category, models.CASCADE)


class Comment(Row):
    post = models.ForeignKey(Post, models.CASCADE)


TEMPLATE = Engine().from_string("""
    <p>{{ user.text }}</p>
    {% for category in categories %}<a>{{ category.text }}</a>{% endfor %}
    <p>{{ total }} posts</p>
    {% for post in posts %}
      <p>{{ post.text }} by {{ post.author.text }}, {{ post.comment_set.count }} comments</p>
    {% endfor %}
""")


def front_page(request: HttpRequest, category: int) -> HttpResponse:
    posts = Post.objects.filter(category=category)
    context = {
        "user": Author.objects.get(id=category),
        "categories": Category.objects.all(),
        "total": posts.count(),
        "posts": posts.order_by("-id")[:8],
    }
    return HttpResponse(TEMPLATE.render(Context(context)))


urlpatterns = [path("<int:category>", front_page)]


@cache
def _database_for(client: Client) -> Any:
    """Return a Django connection to the client's database."""
    database = {**client.django_settings(), "CONN_MAX_AGE": None}
    return ConnectionHandler({"default": database})["default"]


def page_request(client: Client, rng: Random, categories: int) -> Operation:
    """Return an operation that requests a random page from the client's database."""
    database = connections["default"] = _database_for(client)
    has_replica = "replica" in database.settings_dict["OPTIONS"]
    middleware = ["raftsql.django.ReadBarrierMiddleware"] if has_replica else []
    with override_settings(MIDDLEWARE=middleware):
        handler = WSGIHandler()
    requests = [RequestFactory().get(f"/{category}").environ for category in range(categories)]

    def get_page() -> None:
        response = handler(rng.choice(requests), lambda status, headers: None)
        response.close()
        if response.status_code != 200:
            raise Inconsistent(f"the page returned status {response.status_code}")

    def get_local_page() -> None:
        before = database.connection.local_reads
        get_page()
        client.retried += database.connection.local_reads - before < QUERIES

    with CaptureQueriesContext(database) as queries:
        get_page()
    if len(queries) != QUERIES:
        raise Inconsistent(f"the page ran {len(queries)} queries instead of {QUERIES}")
    return get_local_page if has_replica else get_page
