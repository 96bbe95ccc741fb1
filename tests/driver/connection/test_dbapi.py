"""The PEP 249 compliance suite, for blocking and asyncio connections, on fake and real nodes."""

import asyncio
import inspect
from contextlib import ExitStack
from typing import Any, ClassVar

import dbapi20
import pytest

import raftsql
from tests.driver.fake import FakeServer
from tests.support.nodes import Nodes


class TestCompliance(dbapi20.DatabaseAPI20Test):  # type: ignore[misc]
    """The full compliance suite, with six of its tests overridden.

    Every driver must override two of the tests. A third test demands more than PEP 249 does. The
    other three expect an error that sqlite3 does not raise.
    """

    driver: ClassVar[Any] = raftsql

    @classmethod
    def setUpClass(cls) -> None:
        cls.stack = ExitStack()
        server = FakeServer(1).start()
        cls.stack.callback(server.stop)
        cls.connect_kw_args: dict[str, Any] = {}
        cls.connect_args = (server.url,)

    @classmethod
    def tearDownClass(cls) -> None:
        cls.stack.close()

    def test_nextset(self) -> None:
        """`nextset` is optional in PEP 249.

        The driver omits the method, because each statement has only one result.
        """
        assert not hasattr(raftsql.Cursor, "nextset")
        assert not hasattr(raftsql.AsyncCursor, "nextset")

    def test_non_idempotent_close(self) -> None:
        """Closing twice is allowed, as in sqlite3. PEP 249 does not require an error."""
        connection = self._connect()
        connection.close()
        connection.close()

    def _fetch_without_rows(self, fetch: str, nothing: Any) -> None:
        """Check that fetching without a result set returns no rows.

        sqlite3 also returns no rows, although PEP 249 specifies an error.
        """
        connection = self._connect()
        cursor = connection.cursor()
        assert getattr(cursor, fetch)() == nothing
        self.executeDDL1(cursor)
        assert getattr(cursor, fetch)() == nothing
        cursor.execute(f"SELECT name FROM {self.table_prefix}booze")
        assert getattr(cursor, fetch)() == nothing
        connection.close()

    def test_fetchone(self) -> None:
        self._fetch_without_rows("fetchone", None)

    def test_fetchmany(self) -> None:
        self._fetch_without_rows("fetchmany", [])

    def test_fetchall(self) -> None:
        self._fetch_without_rows("fetchall", [])

    def test_setoutputsize(self) -> None:
        connection = self._connect()
        connection.cursor().setoutputsize(1000)
        connection.cursor().setoutputsize(2000, 0)
        connection.close()


@pytest.mark.e2e
class TestComplianceOfThreeNodes(TestCompliance):
    """The compliance suite on a real three-node cluster."""

    @pytest.fixture(autouse=True)
    def _on_nodes(self, nodes: Nodes) -> None:
        type(self).connect_kw_args = {}
        type(self).connect_args = (nodes.url,)


class Awaited:
    """A blocking wrapper that runs the coroutines of an asyncio object to completion."""

    def __init__(self, inner: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.__dict__.update(_inner=inner, _loop=loop)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._inner, name, value)

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._inner, name)
        if not inspect.ismethod(attribute):
            return self._wrapped(attribute)

        def call(*arguments: Any, **named: Any) -> Any:
            result = attribute(*arguments, **named)
            if asyncio.iscoroutine(result):
                result = self._loop.run_until_complete(result)
            return self._wrapped(result)

        return call

    def _wrapped(self, result: Any) -> Any:
        if isinstance(result, raftsql.AsyncConnection | raftsql.AsyncCursor):
            return Awaited(result, self._loop)
        return result


class AsyncModule:
    """A stand-in for the driver module whose `connect` returns wrapped asyncio connections."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        return getattr(raftsql, name)

    def connect(self, *arguments: Any, **named: Any) -> Any:
        connecting = raftsql.AsyncConnection.connect(*arguments, **named)
        return Awaited(self._loop.run_until_complete(connecting), self._loop)


class TestComplianceOfAsyncio(TestCompliance):
    """The compliance suite for asyncio connections."""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        runner = cls.stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))
        cls.driver = AsyncModule(runner.get_loop())


def test_overrides_only_expected_suite_tests() -> None:
    suite = {name for name in dir(dbapi20.DatabaseAPI20Test) if name.startswith("test_")}
    overridden = suite & set(vars(TestCompliance))
    required = {name for name in suite if "override" in _source(name)}
    as_sqlite3 = {"test_fetchone", "test_fetchmany", "test_fetchall"}
    assert overridden == required | as_sqlite3 | {"test_non_idempotent_close"}
    assert "reasonable persons differ" in _source("test_non_idempotent_close")
    for other in (TestComplianceOfThreeNodes, TestComplianceOfAsyncio):
        assert not suite & set(vars(other))
    assert len(suite) == 36


def _source(name: str) -> str:
    return inspect.getsource(getattr(dbapi20.DatabaseAPI20Test, name))


def test_module_defines_pep_249_globals() -> None:
    assert (raftsql.apilevel, raftsql.threadsafety, raftsql.paramstyle) == ("2.0", 2, "qmark")


@pytest.mark.parametrize("name", ["Warning", "Error", "OperationalError", "OutcomeUnknown"])
def test_exceptions_are_attributes_of_connections(name: str) -> None:
    assert getattr(raftsql.Connection, name) is getattr(raftsql, name)
    assert getattr(raftsql.AsyncConnection, name) is getattr(raftsql, name)
