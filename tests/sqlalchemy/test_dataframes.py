"""pandas and Polars, used with an engine and with a driver connection."""

import datetime

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import Engine, inspect
from sqlalchemy.exc import IntegrityError

import raftsql

pytestmark = [pytest.mark.e2e, pytest.mark.slow]
TIMESTAMP = datetime.datetime(2024, 2, 29, 12, 30)


def test_pandas_round_trips_dataframe(engine: Engine) -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame(
        {
            "city": ["Oslo", "Lima", None],
            "people": [709_000, 10_092_000, 2**62],
            "share": [0.5, float("nan"), -1e300],
            "at": pandas.to_datetime([TIMESTAMP, TIMESTAMP, None]),
        }
    )
    frame.to_sql("city", engine, index=False)
    found = pandas.read_sql_table("city", engine)
    pandas.testing.assert_frame_equal(found, frame, check_dtype=False)
    query = "SELECT city FROM city WHERE people > ? ORDER BY people"
    assert list(pandas.read_sql(query, engine, params=(1_000_000,)).city[:1]) == ["Lima"]
    with pytest.raises(ValueError, match="already exists"):
        frame.to_sql("city", engine)
    frame.to_sql("city", engine, index=False, if_exists="append", method="multi")
    frame.to_sql("city", engine, index=False, if_exists="replace")
    assert len(pandas.read_sql("SELECT * FROM city", engine)) == 3


def test_pandas_reads_in_chunks_and_writes_many_rows(engine: Engine) -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"number": range(25_000)})
    assert frame.to_sql("number", engine, index=False, chunksize=10_000) == 25_000
    chunks = pandas.read_sql("SELECT number FROM number", engine, chunksize=7_000)
    assert [len(chunk) for chunk in chunks] == [7_000, 7_000, 7_000, 4_000]


def test_pandas_writes_no_rows_if_enclosing_transaction_fails(engine: Engine) -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"id": [1, 2, 1]})
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE t(id INTEGER PRIMARY KEY)")
    with pytest.raises((IntegrityError, pandas.errors.DatabaseError)), engine.begin() as connection:
        frame.to_sql("t", connection, index=False, if_exists="append")
    assert pandas.read_sql("SELECT * FROM t", engine).empty


@pytest.mark.filterwarnings("ignore:pandas only supports SQLAlchemy:UserWarning")
def test_pandas_accepts_driver_connection(engine: Engine) -> None:
    pandas = pytest.importorskip("pandas")
    connection = raftsql.connect(engine.url.render_as_string())
    pandas.DataFrame({"a": [1, 2]}).to_sql("plain", connection, index=False)
    assert list(pandas.read_sql("SELECT a FROM plain", connection).a) == [1, 2]
    connection.close()


def test_polars_works_with_engine_and_connection(engine: Engine) -> None:
    polars = pytest.importorskip("polars")
    pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    frame = polars.DataFrame({"city": ["Oslo", "Lima"], "people": [709_000, 10_092_000]})
    frame.write_database("town", engine, if_table_exists="replace")
    assert inspect(engine).has_table("town")
    query = "SELECT city, people FROM town"
    assert polars.read_database(query, engine).equals(frame)
    connection = raftsql.connect(engine.url.render_as_string())
    assert polars.read_database(query, connection).equals(frame)
    batches = polars.read_database(query, connection, iter_batches=True, batch_size=1)
    assert [len(batch) for batch in batches] == [1, 1]
    connection.close()


def test_polars_keeps_values_regardless_of_declared_type(engine: Engine) -> None:
    polars = pytest.importorskip("polars")
    with raftsql.connect(engine.url.render_as_string(), autocommit=True) as connection:
        connection.execute("CREATE TABLE event(day DATE, at TIMESTAMP, price DECIMAL(9, 2), n INT)")
        row = ("2024-02-29", "2024-02-29 12:30:00", 1.25, "many")
        connection.execute("INSERT INTO event VALUES(?, ?, ?, ?)", row)
        for source in (connection, engine):
            assert polars.read_database("SELECT * FROM event", source).rows() == [row]
        execute_args = {"parameters": ["many"]}
        query = "SELECT n FROM event WHERE n = ?"
        assert (
            polars.read_database(query, connection, execute_options=execute_args).item() == "many"
        )
    connection.close()


def test_missing_pandas_date_is_null(engine: Engine) -> None:
    pandas = pytest.importorskip("pandas")
    dates = tuple(pandas.to_datetime([TIMESTAMP, None]))
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT ?, ?", dates).one() == (str(TIMESTAMP), None)
