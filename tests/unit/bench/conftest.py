import pytest

from bench.lib import stats


@pytest.fixture
def required_goals(monkeypatch):
    """Make a missed goal fail, so that a judge's result shows whether its goals were met."""
    monkeypatch.setattr(stats, "goal_at_least", stats.at_least)
    monkeypatch.setattr(stats, "goal_at_most", stats.at_most)
