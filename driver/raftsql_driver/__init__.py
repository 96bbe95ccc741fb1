"""The PEP 249 driver and its asyncio counterpart. Applications import it as `raftsql`.

The public names are imported on first use. A blocking application therefore never loads asyncio,
and importing an exception class doesn't load a transport.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from raftsql_driver.constants import *  # noqa: F403
from raftsql_driver.constants import sqlite_version as sqlite_version
from raftsql_driver.constants import sqlite_version_info as sqlite_version_info

apilevel: Final = "2.0"
"""The supported version of the DB-API (PEP 249)."""
threadsafety: Final = 2
"""Threads may share the module and connections, but a transaction belongs to one thread."""
paramstyle: Final = "qmark"
"""The placeholder style, `?`. Named placeholders such as `:name` are also supported."""

if TYPE_CHECKING:
    from raftsql_driver.connection.aio import AsyncConnection as AsyncConnection
    from raftsql_driver.connection.aio import AsyncCursor as AsyncCursor
    from raftsql_driver.connection.aio import AsyncPipeline as AsyncPipeline
    from raftsql_driver.connection.aio import AsyncTransaction as AsyncTransaction
    from raftsql_driver.connection.aio import AsyncWatch as AsyncWatch
    from raftsql_driver.connection.aio import connect_async as connect_async
    from raftsql_driver.connection.blocking import Connection as Connection
    from raftsql_driver.connection.blocking import Cursor as Cursor
    from raftsql_driver.connection.blocking import Pipeline as Pipeline
    from raftsql_driver.connection.blocking import Transaction as Transaction
    from raftsql_driver.connection.blocking import Watch as Watch
    from raftsql_driver.connection.blocking import connect as connect
    from raftsql_driver.connection.watch import Change as Change
    from raftsql_driver.connection.watch import Changes as Changes
    from raftsql_driver.conninfo import ConsistencyLevel as ConsistencyLevel
    from raftsql_driver.conninfo import IsolationLevel as IsolationLevel
    from raftsql_driver.conninfo import TransactionMode as TransactionMode
    from raftsql_driver.errors import AuthenticationFailed as AuthenticationFailed
    from raftsql_driver.errors import ChangesLost as ChangesLost
    from raftsql_driver.errors import DatabaseError as DatabaseError
    from raftsql_driver.errors import DataError as DataError
    from raftsql_driver.errors import Error as Error
    from raftsql_driver.errors import IntegerOverflow as IntegerOverflow
    from raftsql_driver.errors import IntegrityError as IntegrityError
    from raftsql_driver.errors import InterfaceError as InterfaceError
    from raftsql_driver.errors import InternalError as InternalError
    from raftsql_driver.errors import InvalidType as InvalidType
    from raftsql_driver.errors import InvalidUnicode as InvalidUnicode
    from raftsql_driver.errors import InvalidValue as InvalidValue
    from raftsql_driver.errors import NotSupportedError as NotSupportedError
    from raftsql_driver.errors import OperationalError as OperationalError
    from raftsql_driver.errors import OutcomeUnknown as OutcomeUnknown
    from raftsql_driver.errors import PoolClosed as PoolClosed
    from raftsql_driver.errors import PoolTimeout as PoolTimeout
    from raftsql_driver.errors import ProgrammingError as ProgrammingError
    from raftsql_driver.errors import QueryCancelled as QueryCancelled
    from raftsql_driver.errors import ResultLost as ResultLost
    from raftsql_driver.errors import SerializationFailure as SerializationFailure
    from raftsql_driver.errors import TimedOut as TimedOut
    from raftsql_driver.errors import TooManyRequests as TooManyRequests
    from raftsql_driver.errors import TooStale as TooStale
    from raftsql_driver.errors import TransactionLost as TransactionLost
    from raftsql_driver.errors import TransactionTimeout as TransactionTimeout
    from raftsql_driver.errors import Unavailable as Unavailable
    from raftsql_driver.errors import Warning as Warning
    from raftsql_driver.execution.executor import ValidationResult as ValidationResult
    from raftsql_driver.pool import AsyncConnectionPool as AsyncConnectionPool
    from raftsql_driver.pool import ConnectionPool as ConnectionPool
    from raftsql_driver.redirect.mapping import redirect_sqlite3 as redirect_sqlite3
    from raftsql_driver.rows import Row as Row
    from raftsql_driver.rows import RowFactory as RowFactory
    from raftsql_driver.rows import class_row as class_row
    from raftsql_driver.rows import dict_row as dict_row
    from raftsql_driver.rows import namedtuple_row as namedtuple_row
    from raftsql_driver.rows import scalar_row as scalar_row
    from raftsql_driver.rows import tuple_row as tuple_row
    from raftsql_driver.sql.conversion import BINARY as BINARY
    from raftsql_driver.sql.conversion import DATETIME as DATETIME
    from raftsql_driver.sql.conversion import NUMBER as NUMBER
    from raftsql_driver.sql.conversion import PARSE_COLNAMES as PARSE_COLNAMES
    from raftsql_driver.sql.conversion import PARSE_DECLTYPES as PARSE_DECLTYPES
    from raftsql_driver.sql.conversion import ROWID as ROWID
    from raftsql_driver.sql.conversion import STRING as STRING
    from raftsql_driver.sql.conversion import Binary as Binary
    from raftsql_driver.sql.conversion import Date as Date
    from raftsql_driver.sql.conversion import DateFromTicks as DateFromTicks
    from raftsql_driver.sql.conversion import Parameters as Parameters
    from raftsql_driver.sql.conversion import PrepareProtocol as PrepareProtocol
    from raftsql_driver.sql.conversion import Time as Time
    from raftsql_driver.sql.conversion import TimeFromTicks as TimeFromTicks
    from raftsql_driver.sql.conversion import Timestamp as Timestamp
    from raftsql_driver.sql.conversion import TimestampFromTicks as TimestampFromTicks
    from raftsql_driver.sql.conversion import adapt as adapt
    from raftsql_driver.sql.conversion import adapters as adapters
    from raftsql_driver.sql.conversion import converters as converters
    from raftsql_driver.sql.conversion import register_adapter as register_adapter
    from raftsql_driver.sql.conversion import register_converter as register_converter
    from raftsql_driver.sql.statements import complete_statement as complete_statement

_EXPORTS: Final = {
    "connection.blocking": "connect Connection Cursor Transaction Pipeline Watch",
    "connection.aio": "connect_async AsyncConnection AsyncCursor AsyncTransaction AsyncPipeline "
    "AsyncWatch",
    "conninfo": "ConsistencyLevel IsolationLevel TransactionMode",
    "pool": "ConnectionPool AsyncConnectionPool",
    "redirect.mapping": "redirect_sqlite3",
    "rows": "Row RowFactory tuple_row dict_row class_row namedtuple_row scalar_row",
    "sql.conversion": "Parameters adapt adapters converters register_adapter register_converter "
    "PrepareProtocol PARSE_DECLTYPES PARSE_COLNAMES Date Time Timestamp DateFromTicks "
    "TimeFromTicks TimestampFromTicks Binary STRING BINARY NUMBER DATETIME ROWID",
    "execution.executor": "ValidationResult",
    "connection.watch": "Change Changes",
    "sql.statements": "complete_statement",
    "errors": "Warning Error InterfaceError DatabaseError DataError OperationalError "
    "IntegrityError InternalError ProgrammingError NotSupportedError Unavailable "
    "TimedOut QueryCancelled TooStale ChangesLost AuthenticationFailed OutcomeUnknown "
    "ResultLost SerializationFailure TransactionLost TransactionTimeout PoolTimeout PoolClosed "
    "TooManyRequests InvalidType InvalidValue InvalidUnicode IntegerOverflow",
}
_MODULE_OF: Final = {name: module for module, names in _EXPORTS.items() for name in names.split()}

if not TYPE_CHECKING:  # A type checker would accept every misspelled name as Any.
    __all__ = [
        *("apilevel", "threadsafety", "paramstyle", "sqlite_version", "sqlite_version_info"),
        *_MODULE_OF,
    ]

    def __getattr__(name: str) -> Any:
        module = _MODULE_OF.get(name)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(import_module(f"{__name__}.{module}"), name)
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
