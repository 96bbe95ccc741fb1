"""A person's account page, with lookups, joins, lists, aggregates, subqueries and N+1 loops.

Each request goes through Django's WSGI handler, the middleware, the ORM and a template. As in real
applications, the template causes about half of the queries.
"""

from random import Random

from django.core.handlers.wsgi import WSGIHandler
from django.db import connections
from django.db.models import Count, Exists, OuterRef, Sum
from django.http import HttpRequest
from django.template import engines
from django.template.response import TemplateResponse
from django.test import RequestFactory, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Inconsistent, Operation
from benchmarks.workloads.django_setup import use_database
from benchmarks.workloads.orm import PAGE_QUERIES, Page
from benchmarks.workloads.orm.models import Item, Note, Person, Sale

TEMPLATE = engines["django"].from_string("""
    <h1>{{ person.name }}</h1>
    {% for note in notes %}<a>{{ note.body }}</a>{% endfor %}
    {% for offer in offers %}<p>{{ offer.item.title }}: {{ offer.revenue }}</p>{% endfor %}
    {% for item in suggestions %}<a>{{ item.title }}</a>{% endfor %}
    {% for sale in purchases %}
      <p>{{ sale.item.title }} by {{ sale.item.owner.name }}, {{ sale.item.sale_set.count }}</p>
    {% endfor %}
""")


def account(request: HttpRequest, key: int) -> TemplateResponse:
    person = Person.objects.get(pk=key)
    purchases = person.sale_set.order_by("-placed")
    sold = Item.objects.filter(Exists(Sale.objects.filter(item=OuterRef("pk"))))
    context = {
        "person": person,
        "offers": [_describe_offer(item) for item in person.item_set.prefetch_related("sale_set")],
        "states": list(person.sale_set.values("state").annotate(Count("pk"))),
        "spent": purchases.aggregate(Sum("item__price")),
        "largest": list(purchases.select_related("item__owner").order_by("-amount")[:5]),
        "cheap": Item.objects.filter(pk__range=(key, key + 1000), price__lt=100).count(),
        "sellers": list(Person.objects.filter(pk__in=purchases.values("item__owner"))),
        "notes": Note.objects.order_by("pk")[:10],
        "suggestions": sold.filter(pk__range=(key, key + 4)),
        "purchases": purchases[:7],
    }
    return TemplateResponse(request, TEMPLATE, context)


def _describe_offer(item: Item) -> dict[str, object]:
    sales = Sale.objects.filter(item=item)
    latest = sales.select_related("buyer").latest("placed")
    return {"item": item, "latest": latest, **sales.aggregate(revenue=Sum("amount"))}


urlpatterns = [path("<int:key>", account)]


def connect(client: Client, rng: Random, page: Page) -> Operation:
    """Return an operation that requests a random page from the client's database."""
    database = use_database(client)
    database.settings_dict["ATOMIC_REQUESTS"] = page.is_atomic
    options = database.settings_dict["OPTIONS"]
    middleware = []
    if database.settings_dict["ENGINE"] == "raftsql.django":
        middleware.append("raftsql.django.RetryMiddleware")
    if "replica" in options or "load_balance_hosts" in options:
        middleware.append("raftsql.django.ReadBarrierMiddleware")
    with override_settings(MIDDLEWARE=middleware):
        handler = WSGIHandler()
    connections.settings["default"] = database.settings_dict  # The handler looks there.

    def get_page() -> None:
        request = RequestFactory().get(f"/{rng.randint(1, page.people)}")
        response = handler(request.environ, lambda status, headers: None)
        response.close()
        if response.status_code != 200:
            raise Inconsistent(f"the page returned status {response.status_code}")

    def get_local_page() -> None:
        before = database.connection.local_reads
        get_page()
        client.retried += database.connection.local_reads - before < PAGE_QUERIES

    with CaptureQueriesContext(database) as statements:
        get_page()
    queries = sum(statement["sql"].startswith("SELECT") for statement in statements)
    if queries != PAGE_QUERIES:
        raise Inconsistent(f"the page ran {queries} queries instead of {PAGE_QUERIES}")
    if (statements[0]["sql"] == "BEGIN") != page.is_atomic:
        raise Inconsistent("the page ignored ATOMIC_REQUESTS")
    return get_local_page if "replica" in options else get_page
