"""Records the programs' outcomes on PostgreSQL in `reference.json`.

    python -m tests.driver.blocks.comparison.reference postgresql://user@host:port/database

This needs psycopg and psycopg-pool, and a database without a table `t`. The tests need neither.
"""

import json
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from tests.driver.blocks.comparison.drivers import Driver, Outcome

PATH: Final = Path(__file__).with_suffix(".json")


def recorded(library: str, program: str) -> Outcome:
    return Outcome(*json.loads(PATH.read_text())[f"{library}: {program}"])


def record(url: str) -> dict[str, Any]:
    psycopg, django = import_module("psycopg"), import_module("django")
    parts = psycopg.conninfo.conninfo_to_dict(url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.pop("dbname")}
    import_module("django.conf").settings.configure(
        DATABASES={"default": database | {"OPTIONS": parts}}
    )
    django.setup()
    atomic, programs, _ = (
        import_module(f"{__package__}.{name}") for name in ("atomic", "programs", "frameworks")
    )
    driver = Driver(psycopg, url, import_module("psycopg_pool"), ("postgresql+psycopg",) * 2)
    with psycopg.connect(url, autocommit=True) as connection:
        server = connection.info.parameter_status("server_version")
        results: dict[str, Any] = {
            "versions": f"PostgreSQL {server}, psycopg {psycopg.__version__},"
            f" Django {django.__version__}"
        }
        connection.execute("CREATE TABLE t(a integer)")
        try:
            for name, program in programs.PSYCOPG_PROGRAMS.items():
                results[f"psycopg: {name}"] = driver.run(program)
            for name in atomic.PROGRAMS:
                results[f"Django: {name}"] = atomic.run(name)
        finally:
            connection.execute("DROP TABLE t")
    return results


if __name__ == "__main__":
    lines = (f"  {json.dumps(k)}: {json.dumps(v)}" for k, v in record(sys.argv[1]).items())
    PATH.write_text("{\n" + ",\n".join(lines) + "\n}\n")
