"""Workers join, drain, flap and disconnect in virtual time. ``check`` compares every output with plain decoding."""

from dataclasses import replace
from functools import partial

import pytest
from paceline.common.types.workers import Side

from tests.sim.cluster import Cluster
from tests.sim.properties import check
from tests.sim.scenario import Scenario

BUSY = Scenario(sessions=16, arrivals_s=1.0, output=(60, 90))


def run(seed: int, *updates: tuple[float, str], disconnects: tuple[tuple[float, str, float], ...] = ()) -> Cluster:
    """Run with registry updates (time, "t0 t1! d0"; "!" is draining) and disconnects (time, address, duration)."""
    cluster = Cluster(seed, BUSY)
    for at_s, listed in updates[1:]:
        cluster.world.after(at_s, partial(cluster.register, listed))
    for at_s, address, outage_s in disconnects:
        cluster.world.after(at_s, partial(cluster._disconnect, Side.VERIFIER, address, outage_s))
    check(cluster, cluster.run(updates[0][1]))
    return cluster


def workers_opened_on(cluster: Cluster, after: str) -> set[str]:
    """Return the workers on which sessions were opened after the registry update ``after``."""
    lines = "\n".join(cluster.world.transcript).rpartition(f"listed: {after}\n")[2].splitlines()
    return {line.split()[-3] for line in lines if " open " in line}


@pytest.mark.parametrize("seed", range(2))
class TestMembership:
    def test_new_workers_get_new_sessions_and_draining_workers_keep_theirs(self, seed: int) -> None:
        cluster = run(seed, (0, "t0 d0"), (0.3, "t0! d0! t1 d1"))
        assert workers_opened_on(cluster, "t0! d0! t1 d1") == {"t1", "d1"}
        assert cluster.rounds.counters.verifier_opens == BUSY.sessions

    def test_a_draining_verifier_serves_if_it_is_the_only_one(self, seed: int) -> None:
        assert run(seed, (0, "t0!")).rounds.counters.answers_completed == BUSY.sessions

    def test_a_flapping_or_empty_registry_migrates_no_session(self, seed: int) -> None:
        counters = run(seed, *((n / 20, "" if n % 2 else "t0 t1 d0") for n in range(10))).rounds.counters
        assert counters.answers_completed == counters.verifier_opens == BUSY.sessions

    def test_a_disconnected_worker_reconnects_only_if_it_is_still_registered(self, seed: int) -> None:
        cluster = run(seed, (0, "t0 t1"), (0.1, "t1"), disconnects=((0.2, "t1", 0.1), (0.4, "t0", 0.1)))
        assert list(cluster.rounds.workers.verifiers) == list(cluster.rounds.cohorts) == ["t1"]
        assert cluster.rounds.counters.answers_completed == BUSY.sessions

    def test_requests_survive_a_period_without_workers(self, seed: int) -> None:
        cluster = run(seed, (0, "t0"), (0.2, ""), (0.6, "t1"), disconnects=((0.4, "t0", 9.0),))
        assert cluster.rounds.counters.verifiers_lost == 1

    def test_random_membership_changes_and_faults(self, seed: int) -> None:
        cluster = Cluster(
            seed, replace(BUSY, verifiers=3, registry_updates=20, drains=3, verifier_faults=4, draft_faults=3)
        )
        check(cluster, cluster.run())
