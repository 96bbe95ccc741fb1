"""The Django application of the `Page` workload. Importing this module configures Django."""

from __future__ import annotations

from random import Random

from django.core.handlers.wsgi import WSGIHandler
from django.db import models
from django.http import HttpRequest, HttpResponse
from django.template import Context, Engine
from django.test import RequestFactory, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Inconsistent, Operation
from benchmarks.workloads.django_setup import use_database

QUERIES = 20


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


def page_request(client: Client, rng: Random, categories: int) -> Operation:
    """Return an operation that requests a random page from the client's database."""
    database = use_database(client)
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
