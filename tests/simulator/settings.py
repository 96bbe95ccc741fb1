"""The parameters that a seed chooses: cluster size, limits, latencies and fault rates.

The Raft core uses its production heartbeat and election timeouts. The core's size limits are often
tiny, in order to exercise full windows, compaction and snapshots constantly.
"""

from dataclasses import dataclass, field
from random import Random

from raftsql.raft.config import RaftConfig
from raftsql.raft.messages import NodeId
from tests.simulator.network import NetworkConditions
from tests.simulator.timeline import MS

CLUSTER = 7


@dataclass(slots=True)
class Settings:
    """The parameters of one simulation, which are chosen at random before the simulation starts."""

    initial_nodes: int
    max_processes: int
    safety_ms: int
    """Duration of the safety phase, in which faults are injected."""
    fault_every_ms: int
    """The mean time between two faults, in milliseconds."""
    faults: dict[str, int]
    """The enabled faults and their weights."""
    conditions: NetworkConditions
    clients: int
    keys: int
    think_ms: int
    reads: float
    lease_reads: float
    drift: float
    """Maximum deviation of a node's clock from the true rate, as a fraction."""
    batch_delay_us: int
    disk_us: int
    apply_us: int
    max_batch_size: int
    lazy: bool
    """Whether a node waits for its current save or apply to finish before it takes the next one
    from the Raft core, as the production replica does.
    """
    checkpoint: float
    """Probability of a checkpoint after a batch of entries is applied."""
    log_tail: int
    """Maximum number of already checkpointed entries that compaction leaves in the log."""
    snapshot_loss_probability: float
    install_failure_probability: float
    limits: dict[str, int] = field(default_factory=dict)

    def config(self, node: NodeId) -> RaftConfig:
        """Return the Raft configuration of a node."""
        return RaftConfig(node=node, cluster=CLUSTER, **self.limits)


FAULTS = {
    "partition": 6,
    "one_way": 4,
    "isolate_leader": 4,
    "clog": 3,
    "heal": 3,
    "crash": 8,
    "crash_many": 2,
    "pause": 5,
    "slow_disk": 4,
    "hung_disk": 4,
    "transfer": 7,
    "change": 14,
    "wipe": 2,
    "burst": 4,
    "crash_voter": 3,
    "competing_transfers": 5,
    "demote_leader": 2,
    "challenge_lease": 8,
    "transfer_and_isolate": 5,
    "strand_writes": 6,
    "unreachable": 4,
    "slow_links": 3,
    "backlog": 3,
}
"""The default weight of each fault. The names are methods of `Nemesis`."""


def random_settings(rng: Random) -> Settings:
    """Draw the settings of a simulation."""
    faults = {name: weight for name, weight in FAULTS.items() if rng.random() < 0.75}
    focused = rng.random() < 0.35
    if focused:  # Some states are reached only with few kinds of fault and a calm network.
        names = rng.sample(list(FAULTS), 2)
        faults = {name: FAULTS[name] for name in names}
    faults["heal"] = FAULTS["heal"]
    calm = focused or rng.random() < 0.25
    pick = rng.choice
    limits = _random_limits(rng)
    limits["max_entries_for_new_node"] = limits["max_tail_entries"]  # Usually short.
    drift = pick([0.0, 0.02, 0.045, 0.045, 0.3])
    if drift == 0.3:
        limits["max_drift_ms"] = 150  # The lease must allow for this much drift.
        faults["challenge_lease"] = 40
    every_ms = [400, 600] if focused else [50, 100, 200, 400]
    return Settings(
        initial_nodes=pick([1, 2, 3, 3, 3, 3, 4, 5, 5]),
        max_processes=8,
        safety_ms=pick([5_000, 8_000, 8_000, 12_000]),
        fault_every_ms=pick(every_ms),
        faults=faults,
        conditions=_random_conditions(rng, calm=calm),
        clients=pick([2, 4, 6]),
        keys=pick([1, 2, 4]),
        think_ms=pick([10, 30, 80, 400]),
        reads=pick([0.2, 0.5, 0.7]),
        lease_reads=pick([0.0, 0.5, 0.9]),
        drift=drift,
        batch_delay_us=pick([50, 300, 2000]),
        disk_us=pick([100, 200, 1000, 5000]),
        apply_us=pick([20, 100, 1000]),
        max_batch_size=pick([1, 3, 10]),
        lazy=rng.random() < 0.5,
        checkpoint=pick([0.02, 0.1, 0.3, 0.6]),
        log_tail=pick([0, 3, 20]),
        snapshot_loss_probability=pick([0.0, 0.1, 0.4]),
        install_failure_probability=pick([0.0, 0.1, 0.3]),
        limits=limits,
    )


def _random_conditions(rng: Random, *, calm: bool) -> NetworkConditions:
    if calm:
        return NetworkConditions(delay_us=rng.choice([100, 500, 3000]))
    return NetworkConditions(
        drop=rng.choice([0.0, 0.01, 0.05, 0.2]),
        duplicate=rng.choice([0.0, 0.02, 0.1]),
        delay_us=rng.choice([100, 500, 3000, 15 * MS]),
        straggler=rng.choice([0.0, 0.02, 0.1]),
        straggler_us=rng.choice([50, 400, 3000]) * MS,
        ordered=rng.random() < 0.5,
    )


def _random_limits(rng: Random) -> dict[str, int]:
    pick = rng.choice
    return {
        "max_append_entries": pick([1, 2, 8, 1000]),
        "max_append_bytes": pick([1, 60, 1_000_000]),
        "max_inflight_messages": pick([1, 2, 8, 64]),
        "max_inflight_bytes": pick([50, 1_000_000]),
        "max_uncommitted_entries": pick([5, 50, 1000]),
        "max_uncommitted_bytes": pick([200, 1_000_000]),
        "max_apply_entries": pick([1, 3, 1000]),
        "max_apply_bytes": pick([50, 1_000_000]),
        "max_tail_entries": pick([0, 2, 20, 1000]),
        "max_tail_bytes": pick([0, 200, 1_000_000]),
        "max_read_rounds": pick([1, 2, 4]),
        "read_quorum_ms": pick([0, 3, 40]),
        "max_waiting_reads": pick([2, 1000]),
        "snapshot_timeout_ms": 2000,
        "hung_save_ms": pick([500, 5000]),
        "slow_disk_window_ms": pick([200, 3000]),
        "disk_recovery_ms": pick([300, 3000]),
        "max_lag_ms": pick([100, 400]),
        "max_promote_rounds": pick([1, 10]),
        "spare_interval_ms": pick([0, 25, 25, 100]),
        "reader_memory_ms": pick([0, 100, 5000]),
    }
