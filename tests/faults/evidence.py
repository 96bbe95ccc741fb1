"""The kinds of violations by which an injected bug can be detected."""

import re
from enum import Enum

from tests.faults.history import Violation


class Evidence(Enum):
    """Each value is a pattern for the start of a checker's message."""

    LOST_WRITE = r"set \d+ lacks|counters: \S+ done, .* but found 0|node \d+ lost a committed entry"
    REPEATED_WRITE = r"counters: .* rows per execution, but found [1-9]"
    APPLIED_FAILED_WRITE = r"\d+ is in set \d+, but its add failed"
    NOT_LINEARIZABLE = r"register \d+ is not linearizable"
    NOT_SERIALIZABLE = (
        r"G.*: a cycle of|\w+ read \(G1|lost append|incompatible orders"
        r"|the balances add up to|the transfers lead to|a balance is negative"
    )
    ABORTED_WITHOUT_ERROR = r"unexpected \w+: the transaction was aborted by an earlier error"
    TOO_STALE = r"a read within \S+ s missed"
    OLDER_THAN_SESSION = r"a session saw|a session read is older"
    OLDER_THAN_BARRIER = r"a read missed .* before its barrier"
    DIVERGENCE = r"node \d+ diverged|the replicas are not equal"
    LOST_CHANGE = r"Change\(.* does not follow from|the replayed changes have"

    def is_shown_by(self, violation: Violation) -> bool:
        return re.match(self.value, violation.message) is not None
