"""The benchmark suite. docs/reference/benchmarks.md describes the method.

- `plan` lists the scenarios. A scenario is a workload, a number of clients and a set of systems.
- `workloads` defines the data, the operations and the consistency checks.
- `systems` starts each database, and adapts its Python client to the workloads.
- `runner` measures the systems in alternating turns, using the client processes in `workers`.
- `network` delays packets.
- `operations` times backup, restore and joining a node.
- `failover` times a change of leader, against Patroni.
- `cold` compares raftsql with PostgreSQL on cloud disks, with more data than memory.
- `difficult` measures what slow and dead clients cost the others.
- `results` stores the measurements, which `report` and `charts` turn into documentation.
"""
