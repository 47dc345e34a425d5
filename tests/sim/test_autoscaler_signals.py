"""What the autoscaler learns from the metrics of a real router's rounds."""

from dataclasses import replace

import pytest
from paceline.autoscaler.kubernetes.scraping import ActivityTracker
from paceline.autoscaler.planning.performance import Performance
from paceline.autoscaler.planning.settings import Profile
from paceline.router.metrics import RouterMetrics
from paceline.telemetry.registry import MetricRegistry

from tests.sim.cluster import Cluster
from tests.sim.test_credit import AUTO

INTERVAL_S = 1
# Longer outputs of the fake model repeat themselves, and lookups would hide a poor draft model.
SHORT_OUTPUTS = replace(AUTO, sessions=160, arrivals_s=12, output=(12, 13))


@pytest.mark.parametrize(("quality", "profiled", "lowest", "highest"), [(0, 0.9, 0, 0.4), (1, 0.1, 0.8, 1)])
def test_the_forecast_follows_a_drafter_whether_or_not_its_drafts_are_verified(quality, profiled, lowest, highest):
    metrics = RouterMetrics(MetricRegistry(), "beside")
    cluster = Cluster(0, replace(SHORT_OUTPUTS, draft_quality=quality), [metrics.rounds_ended])
    tracker, performance = ActivityTracker(), Performance(Profile(acceptance=(profiled,)))

    def scrape():
        if activity := tracker.update({"router": {"0": metrics.pages()["/metrics"]()}}, cluster.world.now):
            performance.add(activity, context_tokens=0, has_draft_workers=True)
        cluster.world.after(INTERVAL_S, scrape)

    scrape()
    cluster.run()
    assert lowest <= performance.model().survival[0] <= highest
