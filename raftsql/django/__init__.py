"""The Django backend. Select it with `"ENGINE": "raftsql.django"`.

Install Django with `pip install 'raftsql[django]'`. The backend doesn't need the server's
dependencies.
"""

from raftsql_driver.django.barrier import ReadBarrierMiddleware, read_barrier
from raftsql_driver.django.retry import RetryMiddleware, run_transaction

__all__ = ["run_transaction", "RetryMiddleware", "read_barrier", "ReadBarrierMiddleware"]
