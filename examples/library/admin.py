"""Admin site configuration for books and loans."""

from django.contrib import admin

from examples.library.models import Book, Loan


@admin.register(Book)
class BookAdmin(admin.ModelAdmin):
    """The list of books, searchable by title."""

    list_display = ("title", "copies")
    search_fields = ("title",)


@admin.register(Loan)
class LoanAdmin(admin.ModelAdmin):
    """The list of loans, browsable by date."""

    list_display = ("book", "reader", "since")
    date_hierarchy = "since"
