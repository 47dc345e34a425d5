"""Workers that join, drain, flap and are cut off, in virtual time. ``check`` holds every answer to plain decoding."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
from paceline.types.workers import Side

from tests.sim.cluster import Cluster
from tests.sim.properties import check
from tests.sim.scenario import Scenario

BUSY = Scenario(sessions=16, arrivals_s=1.0, output=(60, 90))


def run(seed: int, *lists: tuple[float, str], cuts: tuple[tuple[float, str, float], ...] = ()) -> Cluster:
    """Lists as "t0 t1! d0", with ! for who drains, at their moments; when which link is cut, for how long."""
    cluster = Cluster(seed, BUSY)
    for moment, listed in lists[1:]:
        cluster.world.after(moment, partial(cluster.register, listed))
    for moment, address, away_s in cuts:
        cluster.world.after(moment, partial(cluster._break, Side.VERIFIER, address, away_s))
    check(cluster, cluster.run(lists[0][1]))
    return cluster


def opened(cluster: Cluster, after: str) -> set[str]:
    """Workers on which sessions were opened after a list came."""
    lines = "\n".join(cluster.world.transcript).rpartition(f"listed: {after}\n")[2].splitlines()
    return {line.split()[-3] for line in lines if " open " in line}


@pytest.mark.parametrize("seed", range(2))
class TestMembership:
    def test_who_joins_gets_sessions_and_who_drains_keeps_its_own(self, seed: int) -> None:
        cluster = run(seed, (0, "t0 d0"), (0.3, "t0! d0! t1 d1"))
        assert opened(cluster, "t0! d0! t1 d1") == {"t1", "d1"}
        assert cluster.rounds.counters.verifier_opens == BUSY.sessions

    def test_who_drains_serves_while_nobody_else_can(self, seed: int) -> None:
        assert run(seed, (0, "t0!")).rounds.counters.answers_completed == BUSY.sessions

    def test_a_registry_that_flaps_or_is_emptied_moves_nobody(self, seed: int) -> None:
        counters = run(seed, *((n / 20, "" if n % 2 else "t0 t1 d0") for n in range(10))).rounds.counters
        assert counters.answers_completed == counters.verifier_opens == BUSY.sessions

    def test_who_is_cut_off_from_both_is_forgotten_and_who_from_the_router_alone_comes_back(self, seed: int) -> None:
        cluster = run(seed, (0, "t0 t1"), (0.1, "t1"), cuts=((0.2, "t1", 0.1), (0.4, "t0", 0.1)))
        assert list(cluster.rounds.workers.verifiers) == list(cluster.rounds.cohorts) == ["t1"]
        assert cluster.rounds.counters.answers_completed == BUSY.sessions

    def test_answers_outlast_a_time_without_any_member(self, seed: int) -> None:
        cluster = run(seed, (0, "t0"), (0.2, ""), (0.6, "t1"), cuts=((0.4, "t0", 9.0),))
        assert cluster.rounds.counters.verifiers_lost == 1

    def test_all_of_it_at_random(self, seed: int) -> None:
        cluster = Cluster(seed, replace(BUSY, verifiers=3, lists=20, departures=3, verifier_faults=4, draft_faults=3))
        check(cluster, cluster.run())
