"""Models for the backend tests. Django must be configured before they are defined."""

from tests.django.conftest import configured

configured()

from django.db import connection, models  # noqa: E402


class Owner(models.Model):
    """The owner of an account, referenced by a foreign key."""

    name = models.CharField(max_length=40, unique=True)

    class Meta:
        app_label = "bank"


class Account(models.Model):
    """An account whose balance the tests update."""

    owner = models.ForeignKey(Owner, models.CASCADE)
    cents = models.IntegerField(default=0)

    class Meta:
        app_label = "bank"


def create() -> Account:
    """Create the tables and return an account with 100 cents."""
    with connection.schema_editor() as editor:
        editor.create_model(Owner)
        editor.create_model(Account)
    return Account.objects.create(owner=Owner.objects.create(name="Ada"), cents=100)
