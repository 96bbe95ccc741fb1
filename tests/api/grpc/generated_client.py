"""A client that uses only grpcio and the code that protoc generates from database.proto.

The client runs in a separate process, because its protobuf messages would conflict with those of
raftsql_proto. The command-line arguments are the leader's process ID, the leader's address and the
addresses of two followers.
"""

import os
import signal
import sys

import grpc
from database_pb2 import ExecuteRequest, QueryRequest, Value
from database_pb2_grpc import DatabaseStub

SECONDS = 30
WRITES = 40


def insert(number):
    return ExecuteRequest(
        sql="INSERT INTO t VALUES (?) RETURNING rowid",
        parameters=[Value(integer=number)],
        idempotency_key=f"write {number}",
    )


def numbers(node):
    responses = node.Query(QueryRequest(sql="SELECT x FROM t ORDER BY x"), timeout=SECONDS)
    return [row.values[0].integer for response in responses for row in response.rows]


def result_of(response):
    return response.rows_affected, response.last_insert_rowid, list(response.rows)


def main(leader_pid, *addresses):
    leader, first, second = (DatabaseStub(grpc.insecure_channel(address)) for address in addresses)
    leader.Execute(ExecuteRequest(sql="CREATE TABLE t(x)"), timeout=SECONDS)
    committed = leader.Execute(insert(0), timeout=SECONDS)
    assert (committed.rows_affected, numbers(first)) == (1, [0])

    # The leader dies while these writes are in flight. Each one is retried on both other nodes.
    calls = {n: leader.Execute.future(insert(n), timeout=SECONDS) for n in range(1, WRITES - 1)}
    calls[1].result()
    os.kill(int(leader_pid), signal.SIGKILL)
    calls[WRITES - 1] = leader.Execute.future(insert(WRITES - 1), timeout=SECONDS)
    for number, call in calls.items():
        retried = result_of(first.Execute(insert(number), timeout=SECONDS))
        assert result_of(second.Execute(insert(number), timeout=SECONDS)) == retried
        assert call.exception() is not None or result_of(call.result()) == retried
    assert calls[WRITES - 1].code() == grpc.StatusCode.UNAVAILABLE

    assert result_of(second.Execute(insert(0), timeout=SECONDS)) == result_of(committed)
    print(*numbers(second))
    assert not [name for name in sys.modules if name.startswith("raftsql")]


main(*sys.argv[1:])
