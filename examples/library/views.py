"""Views and URL patterns for the library example."""

from django.contrib import admin
from django.db.models import Count, F
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path
from django.views.decorators.http import require_POST

from examples.library.models import Book


def books(request: HttpRequest) -> HttpResponse:
    """List the books and the number of available copies of each."""
    catalog = Book.objects.annotate(left=F("copies") - Count("loans"))
    return render(request, "books.html", {"books": catalog})


@require_POST
def lend(request: HttpRequest, book_id: int) -> HttpResponse:
    """Lend a copy of a book, or respond with 409 if none is available."""
    # If another request lends this book first, the count changes and this request is retried.
    book = get_object_or_404(Book, pk=book_id)
    if book.loans.count() >= book.copies:
        return HttpResponse("all copies are on loan", status=409)
    book.loans.create(reader=request.POST.get("reader", "a reader"))
    return redirect("/")


def popular(request: HttpRequest) -> HttpResponse:
    """Return the ten books with the most loans.

    The query is a stale read, so it works even while the cluster has no leader.
    """
    top_books = (
        Book.objects.using("replica")
        .annotate(loan_count=Count("loans"))
        .order_by("-loan_count")[:10]
    )
    return JsonResponse({book.title: book.loan_count for book in top_books})


urlpatterns = [
    path("", books),
    path("lend/<int:book_id>", lend),
    path("popular", popular),
    path("admin/", admin.site.urls),
]
