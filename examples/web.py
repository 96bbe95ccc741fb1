"""A box office built with Starlette and async SQLAlchemy.

    python -m examples.web                    # then open http://127.0.0.1:8000/

If two customers book the same seat concurrently, one gets the seat and the other gets an error. If
the leader fails during a booking, the transaction is retried and the customer sees only a delay.
"""

import argparse
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import uvicorn
from sqlalchemy import ForeignKey, func, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route

from examples.cluster import cluster, without_password
from raftsql.sqlalchemy import run_async_transaction

SEATS = 100

write_sessions = async_sessionmaker(expire_on_commit=False)
read_sessions = async_sessionmaker()


class Base(DeclarativeBase):
    """The declarative base class of the models."""


class Booking(Base):
    """A customer's booking of one or more seats."""

    __tablename__ = "booking"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    created_at: Mapped[str] = mapped_column(server_default=func.current_timestamp())
    seats: Mapped[list[Seat]] = relationship(back_populates="booking", order_by="Seat.number")


class Seat(Base):
    """A seat and its booking, if it has one."""

    __tablename__ = "seat"
    number: Mapped[int] = mapped_column(primary_key=True)
    booking_id: Mapped[int | None] = mapped_column(ForeignKey("booking.id"))
    booking: Mapped[Booking | None] = relationship(back_populates="seats", lazy="joined")


class SeatUnavailable(Exception):
    """A requested seat is already booked or doesn't exist."""


async def book(name: str, numbers: set[int]) -> Booking:
    """Book all of the given seats, or raise SeatUnavailable and book none."""

    # This function may be retried, so it must have no side effects outside the database.
    async def work(session: AsyncSession) -> Booking:
        free = select(Seat).where(Seat.number.in_(numbers), Seat.booking_id.is_(None))
        booking = Booking(name=name, seats=list(await session.scalars(free)))
        missing = numbers - {seat.number for seat in booking.seats}
        if missing:
            raise SeatUnavailable(f"seats not available: {sorted(missing)}")
        session.add(booking)
        return booking

    return await run_async_transaction(write_sessions, work)


async def post_booking(request: Request) -> Response:
    """Create a booking from a request body such as {"name": "Ada", "seats": [7, 8]}."""
    try:
        payload = await request.json()
        name, numbers = str(payload["name"]), {int(number) for number in payload["seats"]}
    except KeyError, TypeError, ValueError:
        return JSONResponse({"error": 'expected {"name": "Ada", "seats": [7, 8]}'}, 400)
    try:
        booking = await book(name, numbers)
    except SeatUnavailable as error:
        return JSONResponse({"error": str(error)}, 409)
    body = {"id": booking.id, "name": booking.name, "created_at": booking.created_at}
    return JSONResponse(body | {"seats": [seat.number for seat in booking.seats]}, 201)


async def get_seats(request: Request) -> Response:
    """Return the customer's name for each seat, or null if the seat is free."""
    async with read_sessions() as session:
        seats = await session.scalars(select(Seat).order_by(Seat.number))
        return JSONResponse({s.number: s.booking.name if s.booking else None for s in seats})


async def get_page(request: Request) -> Response:
    """Return the HTML page."""
    return HTMLResponse(PAGE)


async def handle_database_error(request: Request, error: Exception) -> Response:
    """Respond with 503 and the driver's error message.

    After `OutcomeUnknown`, the booking may exist. After any other error, the booking was not made.
    """
    assert isinstance(error, DBAPIError)
    return JSONResponse({"error": str(error.orig)}, 503)


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    """Connect and create the tables on startup, and close the connections on shutdown."""
    engine = create_async_engine("raftsql+aio://", connect_args={"url": os.environ["EXAMPLE_URL"]})
    write_sessions.configure(bind=engine)
    # The seat map may be slightly out of date, but always includes this process's own bookings.
    # Reads at the `session` level go to the connected node, and work even without a leader.
    read_sessions.configure(bind=engine.execution_options(consistency="session"))
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    await run_async_transaction(write_sessions, create_seats)
    yield
    await engine.dispose()


async def create_seats(session: AsyncSession) -> None:
    """Create the seats if the table is empty."""
    if not await session.scalar(select(func.count()).select_from(Seat)):
        session.add_all(Seat(number=number) for number in range(1, SEATS + 1))


PAGE = """<!doctype html><meta charset="utf-8"><title>Box office</title>
<style>body{font:16px sans-serif;max-width:44em;margin:2em auto}button{width:4em;margin:2px}</style>
<h1>Box office</h1><div id="seats"></div><p id="result">Click on a seat.</p>
<script>
async function show() {
  const seats = Object.entries(await (await fetch("/seats")).json());
  document.getElementById("seats").replaceChildren(...seats.map(([number, name]) =>
    Object.assign(document.createElement("button"), {
      textContent: number, title: name ?? "free", disabled: name !== null,
      onclick: () => book(Number(number))})));
}
async function book(number) {
  const started = performance.now();
  const payload = {method: "POST", body: JSON.stringify({name: "you", seats: [number]})};
  const result = await (await fetch("/bookings", payload)).json();
  document.getElementById("result").textContent =
    `${JSON.stringify(result)} after ${Math.round(performance.now() - started)} ms`;
  await show();
}
show();
</script>
"""

app = Starlette(
    routes=[
        Route("/", get_page),
        Route("/seats", get_seats),
        Route("/bookings", post_booking, methods=["POST"]),
    ],
    exception_handlers={DBAPIError: handle_database_error},
    lifespan=lifespan,
)


def main() -> None:
    """Serve until Ctrl-C."""
    parser = argparse.ArgumentParser("examples.web", description="Serve a box office.")
    parser.add_argument("--port", type=int, default=8000)
    port = parser.parse_args().port
    with cluster() as url:
        os.environ["EXAMPLE_URL"] = url
        print(f"cluster  {without_password(url)}\npage     http://127.0.0.1:{port}/", flush=True)
        uvicorn.run(app, port=port, log_level="warning")


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
