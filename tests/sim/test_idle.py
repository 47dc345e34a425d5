"""Workers that start slowly or sit idle far longer than the silence timeout still get their share of the load."""

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.workers import Side

from tests.sim.cluster import Cluster
from tests.sim.properties import check
from tests.sim.scenario import Scenario
from tests.sim.workers import StepCost

BURST = Scenario(verifiers=4, sessions=17, arrivals_s=0.001, output=(10, 20))


@pytest.fixture(params=[(0, 120), (180, 4)], ids=["long idle period", "slow start"])
def scenario(request: pytest.FixtureRequest) -> Scenario:
    startup_s, idle_s = request.param
    return replace(BURST, startup_s=startup_s, idle_s=idle_s)


def burst_opens(cluster: Cluster) -> Counter[str]:
    """Sessions opened on each worker after the idle period."""
    lines = (line.split() for line in cluster.world.transcript if " open " in line)
    return Counter(words[4] for words in lines if float(words[0]) >= cluster.scenario.busy_at)


@pytest.mark.parametrize("reconnect", [False, True])
def test_a_burst_is_spread_over_all_workers(scenario: Scenario, reconnect: bool) -> None:
    cluster = Cluster(0, scenario)
    if reconnect:
        cluster.world.after(scenario.busy_at - 1, partial(cluster._disconnect, Side.VERIFIER, "t1", 0.1))
    check(cluster, cluster.run())
    opens = burst_opens(cluster)
    assert [opens[f"t{index}"] for index in range(4)] == [4, 4, 4, 4]
    assert {"d0", "d1"} <= opens.keys()


def test_drain_moves_sessions_to_a_verifier_that_was_never_used(scenario: Scenario) -> None:
    plain = (SpeculationParams(SpeculationMode.OFF),)
    slow = replace(scenario, verifiers=2, sessions=5, output=(60, 61), cost=StepCost(step_s=0.03), speculation=plain)
    cluster = Cluster(0, slow)
    cluster.world.after(slow.busy_at + 0.05, cluster.register)
    cluster.world.after(slow.busy_at + 0.1, partial(cluster._drain, Side.VERIFIER, "t0"))
    check(cluster, cluster.run("t0 t1!"))  # cordoned at first, so every session starts on t0
    assert any("t0 has left with 0 sessions" in line for line in cluster.world.transcript)
    assert burst_opens(cluster)["t1"] > 0
