"""A Django page that runs 20 queries: a blog's front page, with a typical N+1 pattern.

Each request goes through Django's WSGI handler, the middleware, the ORM and a template.
"""

from __future__ import annotations

from random import Random

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation, Workload, create, fill, text

AUTHORS, CATEGORIES, POSTS, COMMENTS = 100, 10, 1000, 5000


class Page(Workload):
    data_set, unit = "blog", "pages/s"

    def set_up(self, client: Client) -> None:
        key = "id INTEGER PRIMARY KEY, text TEXT"
        create(
            client,
            f"CREATE TABLE blog_author ({key})",
            f"CREATE TABLE blog_category ({key})",
            f"CREATE TABLE blog_post ({key}, author_id INT, category_id INT)",
            f"CREATE TABLE blog_comment ({key}, post_id INT)",
            "CREATE INDEX blog_post_by_category ON blog_post (category_id)",
            "CREATE INDEX blog_comment_by_post ON blog_comment (post_id)",
        )
        rng = Random(0)
        fill(client, "blog_author", ((n, text(rng, 20)) for n in range(AUTHORS)))
        fill(client, "blog_category", ((n, text(rng, 20)) for n in range(CATEGORIES)))
        posts = ((n, text(rng, 500), n % AUTHORS, n % CATEGORIES) for n in range(POSTS))
        fill(client, "blog_post", posts)
        fill(client, "blog_comment", ((n, text(rng, 100), n % POSTS) for n in range(COMMENTS)))
        client.execute("ANALYZE")

    def operation(self, client: Client, rng: Random, number: int) -> Operation:
        from benchmarks.workloads import blog  # Importing it configures Django.

        return blog.page_request(client, rng, CATEGORIES)
