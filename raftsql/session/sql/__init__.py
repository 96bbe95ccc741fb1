"""SQL sessions, through which gRPC, HTTP and the console run their clients' statements.

A session is a driver connection inside the node. The driver forwards writes to the leader and
retries them across failovers, and its requests pass through the same `ClientStream` as those of any
other client. An API only converts messages, and maps each error `Category` to its own status code.

Start reading at `session.SqlSession`. `service.SqlSessions` opens the sessions of a node, and
`store` keeps those that outlive a request.
"""
