"""Several databases in one cluster (docs/decisions/0033-several-databases.md).

The process that `raftsql serve` starts is the *host*. It serves the database `main`, whose log also
replicates the catalog. For every other database, the host runs a *child* process, which is a
complete node of that database's own Raft group.

| Module        | Runs in | Responsibility                                           |
|---------------|---------|----------------------------------------------------------|
| `host`        | Host    | Assembles the host                                       |
| `catalog`     | Host    | The replicated list of databases                         |
| `service`     | Host    | Creates, clones and drops databases                      |
| `replacement` | Host    | Replaces a member that has lost its data                 |
| `supervisor`  | Host    | Runs one child for each database in the catalog          |
| `web`         | Host    | Routes HTTP requests by database                         |
| `relay`       | Both    | Runs an HTTP request in a child                          |
| `metrics`     | Both    | Labels and combines the metrics of all databases         |
| `control`     | Both    | The messages between a host and its child                |
| `tunnels`     | Both    | Passes connections to a child, and connects the children |
| `child`       | Child   | Assembles a child                                        |
| `group`       | Child   | Joins the Raft group, and makes it follow `main`         |
| `plan`        | Child   | The decisions of `group`, without I/O                    |
"""
