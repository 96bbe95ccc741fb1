"""The marketplace's tables and data."""

from contextlib import closing
from datetime import UTC, datetime
from typing import Any

from django.db import connection, models

from benchmarks.systems.base import Client
from benchmarks.workloads.django_setup import use_database
from benchmarks.workloads.orm import Market

START = datetime(2020, 1, 1, tzinfo=UTC)
NOTES = 2000


def _text(**options: Any) -> models.CharField:
    return models.CharField(max_length=200, default="some ordinary text", **options)


class Row(models.Model):
    class Meta:
        abstract = True
        app_label = "market"


class Person(Row):
    name = _text()
    visits = models.IntegerField(default=0)
    joined = models.DateTimeField(default=START)


class Item(Row):
    """A wide row. The loops below bring it to 40 columns."""

    owner = models.ForeignKey(Person, models.CASCADE)
    title = _text()
    price = models.IntegerField()


for number in range(16):
    Item.add_to_class(f"text_field_{number}", _text())
for number in range(10):
    Item.add_to_class(f"number_field_{number}", models.IntegerField(default=number))
for number in range(6):
    Item.add_to_class(f"flag_field_{number}", models.BooleanField(default=True))
for number in range(4):
    Item.add_to_class(f"time_field_{number}", models.DateTimeField(default=START))


class Sale(Row):
    item = models.ForeignKey(Item, models.CASCADE)
    buyer = models.ForeignKey(Person, models.CASCADE)
    state = _text(db_index=True)
    amount = models.IntegerField()
    placed = models.DateTimeField(db_index=True)


class Note(Row):
    body = _text()
    rank = models.IntegerField(default=0)
    written = models.DateTimeField(default=START)


class Job(Row):
    state = _text()
    priority = models.IntegerField(default=0)

    class Meta(Row.Meta):
        indexes = (
            models.Index(fields=["priority"], condition=models.Q(state="waiting"), name="waiting"),
        )


def create_data(client: Client, market: Market) -> None:
    """Create the tables as a migration would, and fill them."""
    with closing(use_database(client)) as database:
        with database.schema_editor() as editor:
            for model in Person, Item, Sale, Note, Job:
                editor.create_model(model)
        is_postgresql = database.vendor == "postgresql"
        time = f"{START.timestamp():.0f} + i * 600"
        _fill(Person, market.people)
        _fill(Note, NOTES)
        _fill(Job, 5 * market.items, state="'finished'")
        _fill(Item, market.items, owner=f"i %% {market.people} + 1", price="i * 37 %% 1000")
        _fill(
            Sale,
            5 * market.items,
            item=f"i * 7919 %% {market.items} + 1",
            buyer=f"i * 31 %% {market.people} + 1",
            state="CASE WHEN i %% 50 = 0 THEN 'open' ELSE 'paid' END",
            amount="i %% 100",
            placed=f"to_timestamp({time})" if is_postgresql else f"datetime({time}, 'unixepoch')",
        )
    if is_postgresql:  # Autovacuum would do this within a minute. Nothing does it for SQLite.
        client.execute("VACUUM ANALYZE")


def _fill(model: type[Row], count: int, **expressions: str) -> None:
    """Insert rows. A field's value is its SQL expression of the row number `i`, or its default."""
    fields = [field for field in model._meta.fields if not field.primary_key]
    columns = ", ".join(field.column for field in fields)
    values = ", ".join(expressions.get(field.name, "%s") for field in fields)
    defaults = [
        field.get_db_prep_save(field.default, connection)
        for field in fields
        if field.name not in expressions
    ]
    connection.cursor().execute(
        f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})"
        f" INSERT INTO {model._meta.db_table} ({columns}) SELECT {values} FROM n",
        defaults,
    )
