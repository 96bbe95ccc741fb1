"""The module that Django imports for `"ENGINE": "raftsql.django"`."""

from django.core import checks

from raftsql_driver.django.base import DatabaseWrapper
from raftsql_driver.django.middleware_check import check_retry_middleware

checks.register(check_retry_middleware)

__all__ = ["DatabaseWrapper"]
