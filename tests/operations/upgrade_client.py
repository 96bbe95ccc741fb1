"""A program that `test_rolling_upgrade` runs with the driver of either release.

It uses each node in its arguments, and prints what happened to a write with a label there.
"""

import json
import sys
from unittest.mock import patch

import raftsql
from raftsql_driver.failover.session import Routes
from raftsql_driver.network.protocol import BaseStream


def use(connection: raftsql.Connection) -> str:
    connection.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t(x)")
    connection.execute("INSERT INTO t VALUES (1)")
    with connection.transaction():
        connection.execute("INSERT INTO t VALUES (2)")
    outcome = write_with_label(connection)
    expected = [1, 2] if outcome == "rejected" else [1, 2, 3]
    assert [x for (x,) in connection.execute("SELECT x FROM t")] == expected
    return outcome


def write_with_label(connection: raftsql.Connection) -> str:
    with (
        patch.object(connection._state, "label", "mine", create=True),
        patch.object(BaseStream, "dispatch", autospec=True, side_effect=BaseStream.dispatch) as spy,
    ):
        try:
            connection.execute("INSERT INTO t VALUES (3)")
        except raftsql.NotSupportedError:
            return "rejected"
    labels = [getattr(frame, "label", "") for call in spy.call_args_list for frame in call.args[1]]
    return "repeated" if "mine" in labels else "no label"


def use_node(address: str) -> str:
    with (
        patch.object(Routes, "write_node", return_value=address),  # Don't move to the leader.
        raftsql.connect(f"raftsql://{address}/", autocommit=True) as connection,
    ):
        return use(connection)


if __name__ == "__main__":
    json.dump([use_node(address) for address in sys.argv[1:]], sys.stdout)
