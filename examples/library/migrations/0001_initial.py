"""The initial schema."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The migration that creates the Book and Loan tables."""

    initial = True
    dependencies = ()
    operations = (
        migrations.CreateModel(
            name="Book",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True)),
                ("title", models.CharField(max_length=200, unique=True)),
                ("copies", models.PositiveIntegerField(default=1)),
            ],
            options={"ordering": ("title",)},
        ),
        migrations.CreateModel(
            name="Loan",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True)),
                ("reader", models.CharField(max_length=100)),
                ("since", models.DateTimeField(auto_now_add=True)),
                (
                    "book",
                    models.ForeignKey(
                        on_delete=models.PROTECT, related_name="loans", to="library.book"
                    ),
                ),
            ],
        ),
    )
