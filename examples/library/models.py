"""Models for books and loans."""

from django.db import models


class Book(models.Model):
    """A book title and the number of copies that the library owns."""

    title = models.CharField(max_length=200, unique=True)
    copies = models.PositiveIntegerField(default=1)

    class Meta:
        ordering = ("title",)

    def __str__(self) -> str:
        return str(self.title)


class Loan(models.Model):
    """One copy of a book that is lent to a reader."""

    book = models.ForeignKey(Book, models.PROTECT, related_name="loans")
    reader = models.CharField(max_length=100)
    since = models.DateTimeField(auto_now_add=True)

    def __str__(self) -> str:
        return f"{self.book}: {self.reader}"
