"""Run the exactly-once test for longer: `python -m tests.driver.exactly_once --minutes 60`.

Each round uses a new cluster and a new seed. The command exits with status 1 at the first anomaly.
"""

import argparse
import sys
import time

from tests.driver.exactly_once.scenario import Scenario

ROUND_S = 30.0


def main() -> int:
    """Run rounds until the time limit is reached."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    end, seed = time.monotonic() + options.minutes * 60, options.seed
    while time.monotonic() < end:
        with Scenario(seed) as scenario:
            for mode in ("threads", "tasks"):
                scenario.run(mode, min(ROUND_S, max(5.0, (end - time.monotonic()) / 2)))
            anomalies = scenario.anomalies()
        print(
            f"seed {seed}: {dict(scenario.ledger.outcome_counts())}; "
            f"network {dict(scenario.faults)}; "
            f"leaders {dict(scenario.leader_faults)}; {len(anomalies)} anomalies",
            flush=True,
        )
        if anomalies:
            print("\n".join(anomalies[:50]))
            return 1
        seed += 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
