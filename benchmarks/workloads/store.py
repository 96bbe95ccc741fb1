"""The Django application of the `Checkout` workload. Importing this module configures Django."""

from collections.abc import Callable
from contextlib import closing
from random import Random

from django.db import models, transaction
from django.db.models import F

from benchmarks.systems.base import Client
from benchmarks.workloads.base import BATCH_ROWS, text
from benchmarks.workloads.django_setup import use_database
from raftsql.django import run_transaction


class Row(models.Model):
    class Meta:
        abstract = True
        app_label = "store"


class Customer(Row):
    email = models.EmailField(unique=True)
    spent = models.BigIntegerField(default=0)


class Product(Row):
    name = models.CharField(max_length=100)
    price = models.PositiveIntegerField()


class Order(Row):
    customer = models.ForeignKey(Customer, models.CASCADE)
    total = models.PositiveIntegerField()
    placed_at = models.DateTimeField(auto_now_add=True)


class Line(Row):
    order = models.ForeignKey(Order, models.CASCADE)
    product = models.ForeignKey(Product, models.PROTECT)
    price = models.PositiveIntegerField()


class Purchase(Row):
    """How often a customer has bought a product, and in which order most recently."""

    customer = models.ForeignKey(Customer, models.CASCADE)
    product = models.ForeignKey(Product, models.CASCADE)
    last_order = models.ForeignKey(Order, models.CASCADE)
    times = models.PositiveIntegerField(default=0)

    class Meta(Row.Meta):
        constraints = (models.UniqueConstraint(fields=["customer", "product"], name="bought"),)


def email_of(customer: int) -> str:
    return f"customer{customer}@example.com"


def create_data(client: Client, customers: int, products: int) -> None:
    """Create the tables as a migration would, and add the customers and products."""
    rng = Random(0)
    with closing(use_database(client)) as database:
        with database.schema_editor() as editor:
            for model in Customer, Product, Order, Line, Purchase:
                editor.create_model(model)
        Customer.objects.bulk_create(
            (Customer(email=email_of(number)) for number in range(customers)), BATCH_ROWS
        )
        Product.objects.bulk_create(
            (Product(name=text(rng, 30), price=rng.randint(100, 10_000)) for _ in range(products)),
            BATCH_ROWS,
        )


def place_order(email: str, product_ids: list[int]) -> None:
    customer, _ = Customer.objects.get_or_create(email=email)
    products = list(Product.objects.filter(id__in=product_ids))
    order = Order.objects.create(customer=customer, total=sum(each.price for each in products))
    Line.objects.bulk_create(Line(order=order, product=each, price=each.price) for each in products)
    # In PostgreSQL, this locks the customer, so the statements below can't deadlock.
    Customer.objects.filter(id=customer.id).update(spent=F("spent") + order.total)
    with transaction.atomic():
        Purchase.objects.bulk_create(
            [Purchase(customer=customer, product=each, last_order=order) for each in products],
            update_conflicts=True,
            unique_fields=["customer", "product"],
            update_fields=["last_order"],
        )
        purchases = Purchase.objects.filter(customer=customer, product__in=product_ids)
        purchases.update(times=F("times") + 1)


def connect(client: Client) -> Callable[[str, list[int]], None]:
    """Return a function that runs `place_order` in a transaction on the client's database."""
    if use_database(client).settings_dict["ENGINE"] != "raftsql.django":
        return transaction.atomic(place_order)

    def place_with_retries(email: str, product_ids: list[int]) -> None:
        attempts = 0

        def attempt() -> None:
            nonlocal attempts
            attempts += 1
            place_order(email, product_ids)

        run_transaction(attempt)
        client.retried += attempts > 1

    return place_with_retries
