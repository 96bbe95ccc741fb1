"""The classes of statements that Django sends."""

from datetime import timedelta
from functools import cache
from itertools import cycle
from random import Random

from django.db import connection
from django.db.models import Count, Exists, Max, Min, OuterRef, Sum
from django.db.models.functions import TruncMonth
from django.db.transaction import atomic

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation
from benchmarks.workloads.django_setup import use_database
from benchmarks.workloads.orm import QUERY_TEXTS, Market, StatementClass
from benchmarks.workloads.orm.models import START, Item, Job, Note, Person, Sale


def connect(client: Client, rng: Random, workload: StatementClass) -> Operation:
    """Return the workload's operation, after running each of its query texts once."""
    use_database(client)
    operation = getattr(DjangoStatements(rng, _sizes_for(client), workload), workload.name)
    for _ in range(QUERY_TEXTS // 10 if workload.name == "many_texts" else 1):
        operation()
    return operation


@cache
def _sizes_for(client: Client) -> Random:
    """Give every system the same sequence of list lengths, which continues in each turn."""
    return Random(0)


class DjangoStatements:
    def __init__(self, rng: Random, sizes: Random, market: Market) -> None:
        self._rng = rng
        self._market = market
        self._sizes = sizes
        fields = [field.attname for field in Item._meta.fields]
        self._selections = cycle(Random(seed).sample(fields, 30) for seed in range(QUERY_TEXTS))

    def _people(self, count: int) -> list[int]:
        return self._rng.choices(range(1, self._market.people + 1), k=count)

    def _items(self, count: int) -> list[int]:
        return self._rng.choices(range(1, self._market.items + 1), k=count)

    def _rank(self) -> int:
        return self._rng.getrandbits(30)

    def narrow_autocommit(self) -> None:
        for key in self._people(10):
            Person.objects.get(pk=key)

    narrow = atomic(narrow_autocommit)

    def wide_autocommit(self) -> None:
        for key in self._items(10):
            Item.objects.get(pk=key)

    wide = atomic(wide_autocommit)

    @atomic
    def wide_after_write(self) -> None:
        Note.objects.filter(pk=1).update(rank=self._rank())
        self.wide_autocommit()

    @atomic
    def many_texts(self) -> None:
        for key in self._items(10):
            Item.objects.values_list(*next(self._selections)).get(pk=key)

    @atomic
    def small_joins(self) -> None:
        for key in self._people(10):
            list(Sale.objects.filter(buyer=key).select_related("item", "buyer"))

    @atomic
    def subqueries(self) -> None:
        is_sold = Exists(Sale.objects.filter(item=OuterRef("pk")))
        for key in self._people(10):
            list(Item.objects.filter(is_sold, owner=key))

    @atomic
    def short_list(self) -> None:
        list(Item.objects.filter(pk__in=self._items(self._sizes.randint(1, 100))))

    @atomic
    def long_list(self) -> None:
        keys = self._items(self._sizes.randint(500, 999))
        list(Item.objects.filter(pk__in=keys).values_list("price"))

    @atomic
    def small_result(self) -> None:
        list(Item.objects.values_list()[:100])

    @atomic
    def wide_result(self) -> None:
        list(Item.objects.values_list()[:5000])

    @atomic
    def long_result(self) -> None:
        list(Sale.objects.values_list())

    @atomic
    def scan(self) -> None:
        Item.objects.filter(price=self._rng.randrange(1000)).count()

    @atomic
    def large_join(self) -> None:
        Sale.objects.filter(pk__lte=20_000).aggregate(Sum("item__price"))

    @atomic
    def skewed_range(self) -> None:
        day = START + timedelta(days=self._rng.randrange(600))
        Sale.objects.filter(state="paid", placed__range=(day, day + timedelta(days=1))).count()

    @atomic
    def skewed_join(self) -> None:
        Sale.objects.filter(state="paid", item__owner=self._people(1)[0]).count()

    @atomic
    def by_month(self) -> None:
        months = Sale.objects.filter(pk__lte=20_000).values(month=TruncMonth("placed"))
        list(months.annotate(Sum("amount")))

    @atomic
    def date_hierarchy(self) -> None:
        """Run the two queries that this option adds to a list in the admin."""
        Sale.objects.aggregate(Min("placed"), Max("placed"))
        list(Sale.objects.datetimes("placed", "year"))

    @atomic
    def annotated_page(self) -> None:
        list(Item.objects.select_related("owner").annotate(Count("sale")).order_by("-pk")[:20])

    @atomic
    def queue_poll(self) -> None:
        """Find no waiting job, like an idle worker."""
        waiting = Job.objects.filter(state="waiting").order_by("priority")
        waiting.select_for_update(skip_locked=True).first()

    def reconnect(self) -> None:
        connection.close()
        Person.objects.get(pk=1)

    @atomic
    def save(self) -> None:
        Item.objects.get(pk=self._items(1)[0]).save()

    @atomic
    def savepoints(self) -> None:
        for _ in range(10):
            with atomic():
                Note.objects.create()

    def bulk_create(self) -> None:
        Note.objects.bulk_create(Note() for _ in range(self._sizes.randint(50, 300)))

    def bulk_update(self) -> None:
        keys = range(1, self._sizes.randint(10, 200) + 1)
        notes = [Note(pk=key, rank=self._rank(), body="new") for key in keys]
        Note.objects.bulk_update(notes, ["rank", "body"])

    def update_list(self) -> None:
        Note.objects.filter(pk__in=range(self._sizes.randint(100, 900))).update(rank=self._rank())
