"""Helpers that retry SQLAlchemy transactions after a conflict or a failover.

Install SQLAlchemy with `pip install 'raftsql[sqlalchemy]'`. The `raftsql://` and `raftsql+aio://`
dialects are registered automatically, so you only need to import this module for the helpers.
"""

from raftsql_driver.sqlalchemy.retry import run_async_transaction, run_transaction

__all__ = ["run_transaction", "run_async_transaction"]
