"""A reader: the child process in which a node runs the queries of one user.

| Module    | Responsibility                                                        |
|-----------|-----------------------------------------------------------------------|
| `core`    | The node's messages, the clients' frames, and read transactions       |
| `views`   | When each query may run, and how long its read view stays open        |
| `jobs`    | One page of one query: the only work that runs SQL                    |
| `process` | Sockets and threads. The other modules do no I/O, apart from SQLite's |

The node's side is `raftsql.replica.reads`, which also has the protocol.
"""
