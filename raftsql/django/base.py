"""The module that Django imports for `"ENGINE": "raftsql.django"`."""

from raftsql_driver.django.base import DatabaseWrapper

__all__ = ["DatabaseWrapper"]
