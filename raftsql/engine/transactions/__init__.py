"""Interactive transactions on the leader's database, both ordinary and concurrent."""
