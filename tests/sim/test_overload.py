"""Under overload and faults, responses are exact or cleanly refused, and nothing stays queued."""

from collections import Counter

from tests.sim.overload import OverloadedCluster


def pytest_generate_tests(metafunc):
    if metafunc.function is test_nothing_is_lost_or_left_queued:
        metafunc.parametrize("seed", range(metafunc.config.getoption("seeds")))


def test_nothing_is_lost_or_left_queued(seed):
    OverloadedCluster(seed).run_and_check()


def test_a_draft_worker_that_is_left_after_a_mismatch_releases_the_session():
    OverloadedCluster(1561).run_and_check()


def test_the_seeds_reach_every_way_through_the_queue():
    occurred = Counter()
    for seed in range(9):
        cluster = OverloadedCluster(seed)
        cluster.run()
        occurred += cluster.world.occurred
    assert occurred.keys() >= {
        "completed",
        "started_late",
        "refused_a_slot",
        "refused_room",
        "fell_back",
        "resumed",
        "retried_while_waiting",
        "replaced_while_held",
        "begun_while_waiting",
        "cancelled_while_waiting",
    }
