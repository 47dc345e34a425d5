"""Runs one seed of the simulation and prints its transcript: ``python -m tests.sim.replay SEED``."""

import sys

from tests.sim.cluster import Cluster
from tests.sim.properties import check, check_after_settling
from tests.sim.scenario import scenario_for_seed


def main(seed: int) -> None:
    """Print the transcript, followed by the violated invariant if there is one."""
    cluster = Cluster(seed, scenario_for_seed(seed))
    try:
        check(cluster, cluster.run())
        check_after_settling(cluster)
    finally:
        sys.stdout.write("\n".join(cluster.world.transcript) + "\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))
