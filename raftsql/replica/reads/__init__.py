"""The node's side of reads: the supervisor of its reader processes, and change feeds."""
