"""The Raft consensus protocol, as a deterministic state machine without I/O.

Raft keeps a log of commands identical on a group of nodes. Every node applies the same commands in
the same order, so every node reaches the same state. The cluster stays available as long as a
majority of its voters (a quorum) can communicate. Any two quorums overlap, which is the basis of
every safety argument below.

Leader election. Time is divided into numbered terms, each with at most one leader. A follower that
receives nothing from a leader for an election timeout becomes a candidate and requests votes. A
node votes once per term, and only for a candidate whose log is at least as up to date as its own.
The winner therefore has every committed entry. See `follower.py`.

Log replication. The leader appends commands to its log and sends them to the followers. An entry
is committed when a quorum has stored it durably, and a committed entry never changes. A follower's
uncommitted entries are overwritten if they conflict with the leader's log. A follower that needs
entries that were already compacted receives a snapshot instead. See `leader.py` and `progress.py`.

Linearizable reads. A leader may have been replaced without knowing it, so it must confirm its
leadership with a quorum, or hold a lease, before it serves a read. See `read_index.py`.

Membership changes. Nodes are added, promoted, demoted and removed one at a time, through entries
in the log. See `membership.py`.

Fitness. A node that can't serve clients, for example because its disk is slow, leaves the
leadership to a node that can. See `fitness.py`.

This package uses no clock, random number generator, disk, thread or network. The caller passes
inputs to a `Node` (`node.py`) and carries out the work in the `Ready` that it returns (`ready.py`),
as with etcd/raft. The simulator can therefore run the same code as production.

"Raft 5.3" refers to a section of the Raft paper (Ongaro and Ousterhout, "In Search of an
Understandable Consensus Algorithm"). "Thesis 4.1" refers to a section of Ongaro's dissertation,
"Consensus: Bridging Theory and Practice".
"""
