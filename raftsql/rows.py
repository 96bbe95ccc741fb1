"""The row factories. `raftsql` exports the same names."""

from raftsql_driver.rows import (
    Row,
    RowFactory,
    class_row,
    dict_row,
    namedtuple_row,
    scalar_row,
    tuple_row,
)

__all__ = [
    "Row",
    "RowFactory",
    "tuple_row",
    "dict_row",
    "class_row",
    "namedtuple_row",
    "scalar_row",
]
