"""The classes of statements that SQLAlchemy sends. It reflects the tables that Django created."""

from functools import cache
from random import Random

from sqlalchemy import create_engine, orm
from sqlalchemy.ext.automap import automap_base

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation
from benchmarks.workloads.orm import StatementClass
from benchmarks.workloads.orm.models import START


def connect(client: Client, rng: Random, workload: StatementClass) -> Operation:
    """Return the workload's operation, which is one session with one transaction."""
    statements = _statements_for(client.sqlalchemy_url())
    work = getattr(statements, workload.name)

    def run() -> None:
        with orm.Session(statements.engine) as session, session.begin():
            work(session, rng.randint(1, workload.people))

    run()
    return run


class SqlAlchemyStatements:
    def __init__(self, url: str) -> None:
        self.engine = create_engine(url)
        self._base = automap_base()
        tables = ["market_item", "market_sale", "market_note"]
        self._base.prepare(autoload_with=self.engine, reflection_options={"only": tables})
        self._item, self._sale, self._note = (self._base.classes[name] for name in tables)

    def get(self, session: orm.Session, key: int) -> None:
        for offset in range(10):
            session.get_one(self._item, key + offset)

    def first(self, session: orm.Session, key: int) -> None:
        for offset in range(10):
            session.query(self._item).filter_by(owner_id=key + offset).first()

    def joinedload(self, session: orm.Session, key: int) -> None:
        items = session.query(self._item).options(orm.joinedload(self._item.market_sale_collection))
        items.filter(self._item.id > key).order_by(self._item.id).limit(20).all()

    def selectinload(self, session: orm.Session, key: int) -> None:
        sales = session.query(self._sale).options(orm.selectinload(self._sale.market_item))
        sales.filter_by(buyer_id=key).all()

    def edit(self, session: orm.Session, key: int) -> None:
        for note in session.query(self._note).filter(self._note.id <= 20):
            note.rank = key

    def add_all(self, session: orm.Session, key: int) -> None:
        session.add_all(self._note(body="new", rank=key, written=START) for _ in range(200))


_statements_for = cache(SqlAlchemyStatements)
