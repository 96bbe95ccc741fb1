"""The nodes that the leader accepts for `raftsql repair --keep`."""

import pytest

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster.repair import check_can_keep
from raftsql.replica.database import Health, RepairStatus

STATUSES = {
    1: RepairStatus(1, 20, Health.DAMAGED, committed=20),
    2: None,
    3: RepairStatus(3, 5, Health.STUCK, committed=9),
    4: RepairStatus(4, 5, Health.STUCK, committed=10),
    5: RepairStatus(5, 20, committed=20, is_copy=True),
}


@pytest.mark.parametrize(
    ("node", "problem"), [(1, "damaged"), (2, "unreachable"), (3, "log ends"), (6, "not a member")]
)
def test_refusal_has_reason_and_names_nodes_that_can_be_kept(node: int, problem: str) -> None:
    with pytest.raises(CallRejected, match=f"{problem}.*node 4 or 5"):
        check_can_keep(node, STATUSES, base_index=10)
