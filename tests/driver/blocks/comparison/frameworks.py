"""Programs whose generators belong to a framework."""

from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import suppress
from typing import Annotated, Any

lazy import flask
lazy import gevent
lazy from fastapi import Depends, FastAPI
lazy from sqlalchemy import create_engine, text
lazy from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
lazy from sqlalchemy.orm import Session
lazy from starlette.responses import StreamingResponse
lazy from starlette.testclient import TestClient

from tests.driver.blocks.comparison.drivers import Driver, block, write
from tests.driver.blocks.comparison.programs import THREE_ROWS, for_both, for_psycopg, rows, wrapped
from tests.support.interrupts import Failure

# Dependencies. Each of four requests writes its number, and then fails if that is even.


def finish_request(number: int) -> None:
    if number % 2 == 0:
        raise Failure


def serve_with_fastapi(dependency: Callable[[], Any], *, is_async: bool = False) -> None:
    depends = Depends(dependency, scope="function")

    def handle(number: int, c: Annotated[Any, depends]) -> None:
        write(c, number)
        finish_request(number)

    async def handle_async(number: int, c: Annotated[Any, depends]) -> None:
        await write(c, number)
        finish_request(number)

    (app := FastAPI()).get("/{number}")(handle_async if is_async else handle)
    with TestClient(app) as client:
        for number in range(1, 5):
            with suppress(Failure):
                client.get(f"/{number}").raise_for_status()


def dependency_on(connect: Callable[[], Any]) -> Callable[[], Generator[Any]]:
    def dependency() -> Generator[Any]:
        with block(c := connect()):
            yield c

    return dependency


def async_dependency_on(db: Driver) -> Callable[[], AsyncGenerator[Any]]:
    async def dependency() -> AsyncGenerator[Any]:
        async with await db.module.AsyncConnection.connect(db.url) as c, c.transaction():
            yield c

    return dependency


@for_both
def fastapi_dependency(db: Driver) -> None:
    serve_with_fastapi(dependency_on(lambda: db.connect(is_shared=True)))


@for_both
def fastapi_dependency_with_one_connection(db: Driver) -> None:
    c = db.connect(is_shared=True)
    serve_with_fastapi(dependency_on(lambda: c))


@for_psycopg
def fastapi_async_dependency(db: Driver) -> None:
    serve_with_fastapi(async_dependency_on(db), is_async=True)


@for_psycopg
def fastapi_dependency_with_pool(db: Driver) -> None:
    def dependency() -> Generator[Any]:
        with pool.connection() as c, c.transaction():
            yield c

    with db.pool(is_shared=True) as pool:
        serve_with_fastapi(dependency)


def serve_like_litestar(c: Any) -> None:
    """Litestar drives a dependency itself, and throws the handler's exception into it."""
    for number in range(1, 5):
        write(next(dependency := dependency_on(lambda: c)()), number)
        try:
            finish_request(number)
        except Failure as error:
            with suppress(Failure):
                dependency.throw(error)
        next(dependency, None)


@for_both
def driven_dependency(db: Driver) -> None:
    serve_like_litestar(db.connect())


@for_psycopg
def driven_dependency_in_transaction_of_test(db: Driver) -> None:
    with block(c := db.connect()):
        serve_like_litestar(c)


@for_psycopg
async def driven_async_dependency(db: Driver) -> None:
    for number in range(1, 5):
        await write(await anext(dependency := async_dependency_on(db)()), number)
        try:
            finish_request(number)
        except Failure as error:
            with suppress(Failure):
                await dependency.athrow(error)
        await anext(dependency, None)


# Streamed responses.


@for_both
def starlette_stream_is_read(db: Driver) -> None:
    response = StreamingResponse(map(str, rows(db.connect(is_shared=True), [1])))
    assert TestClient(response).get("/").text == "123"


def serve_stream_with_flask(db: Driver, writes: list[int], *, is_read: bool) -> None:
    app, c = flask.Flask(__name__), db.connect()
    app.testing = True

    @app.get("/stream")
    def stream() -> Any:
        return flask.stream_with_context(str(value) for value in rows(c, writes))

    @app.get("/write")
    def store() -> str:
        with block(c):
            write(c, 9)
        return ""

    with app.test_client().get("/stream") as response:
        response.get_data() if is_read else next(iter(response.response))
    app.test_client().get("/write")


@for_both
def flask_stream_is_read(db: Driver) -> None:
    serve_stream_with_flask(db, [1], is_read=True)


@for_both
def flask_reader_is_disconnected(db: Driver) -> None:
    serve_stream_with_flask(db, [], is_read=False)


@for_both
def flask_writer_is_disconnected(db: Driver) -> None:
    serve_stream_with_flask(db, [1], is_read=False)


# Greenlets, without monkey patching.


@for_both
def greenlets_have_own_connections(db: Driver) -> None:
    def work(value: int) -> None:
        for _ in rows(c := db.connect()):
            gevent.sleep(0)
        with suppress(gevent.Timeout), gevent.Timeout(0.01), block(c):
            gevent.sleep(60)
        with wrapped(c):
            write(c, value)

    gevent.joinall([gevent.spawn(work, value) for value in range(3)], raise_error=True)


@for_psycopg
def nested_generator_writes_through_greenlet(db: Driver) -> None:
    def job() -> Generator[None]:
        with block(c):
            gevent.spawn(write, c, 1).get()
            yield

    with block(c := db.connect()):
        next(job())


# SQLAlchemy.


def insert(value: int) -> Any:
    return text(f"INSERT INTO t VALUES({value})")


@for_psycopg
def sqlalchemy_session(db: Driver) -> None:
    def stream(session: Any) -> Generator[int]:
        yield from session.scalars(text(THREE_ROWS).execution_options(yield_per=1))

    def dependency() -> Generator[Any]:
        with Session(engine) as session, session.begin():
            session.execute(insert(7))
            yield session

    engine = create_engine(db.sqlalchemy_url(), pool_size=1)
    next(dependency())
    for session in dependency():
        for value in stream(session):
            with suppress(Failure), session.begin_nested():
                session.execute(insert(value))
                finish_request(value)
        next(stream(session))
    engine.dispose()


@for_psycopg
def sqlalchemy_consumer_writes_and_breaks_from_nested_reader(db: Driver) -> None:
    def stream() -> Generator[int]:
        with session.begin_nested():
            yield from session.scalars(text(THREE_ROWS))

    with Session(engine := create_engine(db.sqlalchemy_url())) as session, session.begin():
        for value in stream():
            session.execute(insert(value))
            break
        session.execute(insert(9))
    engine.dispose()


@for_psycopg
async def sqlalchemy_async_session(db: Driver) -> None:
    async def dependency() -> AsyncGenerator[Any]:
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(insert(7))
            yield session

    engine = create_async_engine(db.sqlalchemy_url(is_async=True))
    await anext(dependency())
    async for session in dependency():
        async for value in await session.stream_scalars(text(THREE_ROWS)):
            with suppress(Failure):
                async with session.begin_nested():
                    await session.execute(insert(value))
                    finish_request(value)
    await engine.dispose()
