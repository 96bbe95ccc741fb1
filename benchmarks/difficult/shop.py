"""A shop, configured as in the Django guide. gunicorn imports this module.

The variable DATABASE holds the database's settings as JSON. A request with the parameter `service`
calls a slow outside service on that port. That service is the benchmark, which thus learns how far
the request has come, and decides when it continues.
"""

import json
import os
import random
import socket
import time
from contextlib import suppress

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import OperationalError, connection, migrations, models, transaction
from django.db.migrations.state import ModelState, ProjectState
from django.http import HttpRequest, HttpResponse
from django.urls import path

PRODUCTS = 1000
COUNT = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n{}) SELECT count(*) FROM n"

_database = json.loads(os.environ["DATABASE"])
IS_RAFTSQL = _database["ENGINE"] == "raftsql.django"

settings.configure(
    DATABASES={"default": {**_database, "ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None}},
    MIDDLEWARE=["raftsql.django.RetryMiddleware"] if IS_RAFTSQL else [],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
application = get_wsgi_application()


class Product(models.Model):
    price = models.IntegerField()
    sold = models.IntegerField(default=0)

    class Meta:
        app_label = "shop"


class Order(models.Model):
    product = models.ForeignKey(Product, models.CASCADE)
    total = models.IntegerField()

    class Meta:
        app_label = "shop"


def call_service(request: HttpRequest) -> bytes:
    """Wait for the outside service if the request names one, and return its response."""
    if "service" not in request.GET:
        return b""
    with socket.create_connection(("127.0.0.1", int(request.GET["service"]))) as service:
        return service.recv(100)


@transaction.non_atomic_requests
def install(request: HttpRequest) -> HttpResponse:
    with connection.schema_editor() as editor:
        editor.create_model(Product)
        editor.create_model(Order)
    Product.objects.bulk_create(Product(price=100 + number) for number in range(PRODUCTS))
    return HttpResponse()


def page(request: HttpRequest) -> HttpResponse:
    """Show a product. If the service responds with a number of seconds, run a query that long."""
    product = Product.objects.get(pk=random.randint(1, PRODUCTS))
    if seconds := call_service(request):
        _run_endless_query(float(seconds))
    similar = Product.objects.filter(pk__gt=product.pk).order_by("pk")[:5]
    return HttpResponse(" ".join(str(each.price) for each in (product, *similar)))


def _run_endless_query(seconds: float) -> None:
    started, milliseconds = time.monotonic(), round(seconds * 1000)
    with connection.cursor() as cursor:
        cursor.execute(f"{'PRAGMA' if IS_RAFTSQL else 'SET'} statement_timeout = {milliseconds}")
        with suppress(OperationalError), transaction.atomic():
            cursor.execute(COUNT.format(""))
    if time.monotonic() - started < seconds * 0.9:
        raise RuntimeError("the query ended early")


def order(request: HttpRequest) -> HttpResponse:
    """Read a price, store an order, and then pay through the service."""
    number = random.randint(1, PRODUCTS)
    product = Product.objects.filter(pk=number)
    Order.objects.create(product_id=number, total=product.values_list("price", flat=True).get())
    product.update(sold=models.F("sold") + 1)
    call_service(request)
    return HttpResponse()


def lock(request: HttpRequest) -> HttpResponse:
    """Block all orders for some seconds, as building an index would, without being idle."""
    with connection.cursor() as cursor:
        if IS_RAFTSQL:
            Product.objects.select_for_update().first()
        else:
            cursor.execute("LOCK TABLE shop_order IN SHARE MODE")
    call_service(request)
    deadline = time.monotonic() + float(request.GET["seconds"])
    while time.monotonic() < deadline:
        Product.objects.first()
        time.sleep(0.1)
    return HttpResponse()


@transaction.non_atomic_requests
def migrate(request: HttpRequest) -> HttpResponse:
    """Add a column, and run a slow statement between two calls of the service."""
    state = ProjectState()
    for model in Product, Order:
        state.add_model(ModelState.from_model(model))
    call = migrations.RunPython(lambda *_: call_service(request))
    migration = migrations.Migration("add_note", "shop")
    migration.operations = [
        migrations.AddField("Order", "note", models.TextField(null=True)),
        call,
        migrations.RunSQL([COUNT.format(" WHERE i < 3000000")]),
        call,
    ]
    with connection.schema_editor() as editor:
        migration.apply(state, editor)
    return HttpResponse()


def columns(request: HttpRequest) -> HttpResponse:
    with connection.cursor() as cursor:
        cursor.execute("SELECT * FROM shop_order LIMIT 1")
        return HttpResponse(" ".join(column[0] for column in cursor.description))


urlpatterns = [path(view.__name__, view) for view in (install, page, order, lock, migrate, columns)]
