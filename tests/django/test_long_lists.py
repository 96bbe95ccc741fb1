"""Long IN lists, and the number of statements that bulk operations take."""

from decimal import Decimal
from typing import Any
from unittest.mock import Mock
from uuid import UUID

import apsw
import pytest

pytest.importorskip("django")

from raftsql_driver.django.compiler.long_lists import MAX_SHORT_LIST, pack_long_lists
from raftsql_driver.orm import insert_batches
from tests.django.models import Account, Owner, create

from django.db import IntegrityError, NotSupportedError, models, transaction  # isort: skip
from django.db import connection as default_database  # isort: skip
from django.test.utils import CaptureQueriesContext  # isort: skip

VALUES: list[Any] = [None, True, 0, 7, 2**53, -(2**63), 0.1, 7.0, b"a"]
VALUES += ["7", "07", "7.0", "a", "A", "a ", "a\0b", "", "é🙂", '"\\\n', "[1]", "null"]

FILLER = list(range(1_000, 1_000 + MAX_SHORT_LIST))

LONG_LIST = f"({'%s, ' * MAX_SHORT_LIST}%s)"


class Item(models.Model):
    code = models.UUIDField(unique=True)
    name = models.TextField(unique=True)
    rank = models.IntegerField(default=0)

    class Meta:
        app_label = "lists"
        constraints = (models.CheckConstraint(name="c", condition=models.Q(rank__in=range(200))),)


@pytest.fixture
def items(database: Any) -> list[Item]:
    """Create the table, and return 1,000 unsaved objects."""
    with database.schema_editor() as editor:
        editor.create_model(Item)
    return [Item(code=UUID(int=n), name=str(n)) for n in range(1, 1_001)]


@pytest.mark.parametrize("index", ["", "CREATE INDEX i ON t (a)"])
@pytest.mark.parametrize(
    "column", ["", "integer", "real", "decimal", "text", "text COLLATE NOCASE", "COLLATE RTRIM"]
)
def test_long_list_matches_same_rows_as_short_list(column: str, index: str) -> None:
    connection = apsw.Connection(":memory:")
    connection.execute(f"CREATE TABLE t (a {column}); {index}")
    connection.executemany("INSERT INTO t VALUES (?)", [[value] for value in VALUES])
    for operand in ("a", "a NOT", "a COLLATE NOCASE", "lower(a)", "rowid"):
        query = f"SELECT rowid FROM t WHERE {operand} IN "
        for value in VALUES:
            sql, params = pack_long_lists(query + LONG_LIST, [value, *FILLER])
            expected = set(connection.execute(f"{query}(?, ?)", [value, FILLER[0]]))
            assert set(connection.execute(sql.replace("%s", "?"), params)) == expected, (sql, value)


def test_keeps_other_parameters_in_place() -> None:
    query = f"SELECT '%%s', %s IN {LONG_LIST}, %s IN {LONG_LIST}, %s IN {LONG_LIST}, %s"
    given = [2**62 + 1, 2**62 + 1, *FILLER, b"a", b"a", *FILLER, "1.5", Decimal("1.5"), *FILLER, 9]
    sql, params = pack_long_lists(query, given)
    assert sql.count("json_each") == 2
    rows = apsw.Connection(":memory:").execute(sql % tuple("?" * len(params)), params)
    assert rows.fetchall() == [("%s", 1, 1, 1, 9)]


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("field", "key"), [("pk", int), ("name", str), ("code", lambda n: UUID(int=n))]
)
def test_list_may_exceed_parameter_limit(items: list[Item], field: str, key: Any) -> None:
    Item.objects.bulk_create(items[:10])
    matching = Item.objects.filter(**{f"{field}__in": [key(n) for n in range(4, 33_000)]})
    assert "SEARCH lists_item" in matching.explain()
    with transaction.atomic():
        assert matching.count() == matching.update(rank=1) == 7
    assert matching.delete()[0] == 7


@pytest.mark.e2e
def test_prefetch_sends_keys_as_one_parameter(database: Any) -> None:
    create()
    owners = Owner.objects.bulk_create(Owner(name=str(n)) for n in FILLER)
    Account.objects.bulk_create(Account(owner=owner) for owner in owners)
    sent: list[str] = []
    with database.connection.observed(sent.append):
        accounts = list(Account.objects.prefetch_related("owner__account_set"))
    assert all(list(account.owner.account_set.all()) == [account] for account in accounts)
    assert ["json_each" in sql for sql in sent] == [False, True, True]


@pytest.mark.e2e
def test_constraint_may_have_long_list(items: list[Item]) -> None:
    items[0].rank = 200
    with pytest.raises(IntegrityError):
        items[0].save()


@pytest.mark.e2e
def test_rejects_forbidden_call_in_list_that_is_too_long_to_parse(items: list[Item]) -> None:
    call = models.Func(function="fts5_source_id", output_field=models.IntegerField())
    with pytest.raises(NotSupportedError, match="fts5_source_id"):
        Item.objects.filter(pk__in=[*range(1_500), call, *range(1_500, 3_000)]).update(rank=1)


@pytest.mark.e2e
def test_inserts_have_larger_batches_than_updates(database: Any, items: list[Item]) -> None:
    with CaptureQueriesContext(database) as queries:
        Item.objects.bulk_create(items)
        Item.objects.bulk_update(items[:400], ["rank"])
    verbs = [query["sql"].split()[0] for query in queries]
    assert verbs.count("INSERT") <= 2
    assert verbs.count("UPDATE") == 2
    assert dict(Item.objects.values_list("pk", "name")) == {item.pk: item.name for item in items}


@pytest.fixture
def django_5(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give any release of Django the small limit on parameters that Django 5.2 has."""
    monkeypatch.setattr("raftsql_driver.django.base.VERSION", (5, 2))
    monkeypatch.setattr(type(default_database.features), "max_query_params", 999)


@pytest.mark.usefixtures("django_5")
def test_large_objects_keep_small_batches() -> None:
    items = [Item(name="x" * (insert_batches.MAX_INSERT_BYTES // 100))] * 1_000
    assert default_database.ops.bulk_batch_size(Item._meta.fields, items) == 999 // 4


@pytest.mark.usefixtures("django_5")
def test_batch_size_ignores_related_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Owner, "__str__", Mock(side_effect=AssertionError("may run a query")))
    item = Item()
    item.prefetched_owners = [Owner()]
    assert default_database.ops.bulk_batch_size(Item._meta.fields, [item] * 1_000) >= 500


@pytest.mark.e2e
def test_debug_log_takes_no_statement(database: Any) -> None:
    sent: list[str] = []
    with CaptureQueriesContext(database) as queries, database.connection.observed(sent.append):
        database.cursor().execute("SELECT %s, %s, %s, %s", ["it's", True, None, Decimal("1.5")])
    assert queries[0]["sql"] == "SELECT 'it''s', 1, NULL, '1.5'"
    assert len(sent) == 1
