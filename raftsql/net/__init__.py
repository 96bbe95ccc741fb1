"""Networking: a node's connections to clients and to the other nodes of its cluster.

`listener` accepts every connection. The listener passes the driver's protocol to
`client_connection`, and gRPC to `grpc_server`, which hosts the admin, users, database and peer
services. `dialer` opens the connections to other nodes, which carry Raft messages (`peer_links`),
snapshots (`file_transfer`) and forwarded requests (`forwarding`).
"""
