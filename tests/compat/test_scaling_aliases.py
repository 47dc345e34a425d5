"""Deprecated keys of the autoscaler and of simulator scenarios give the right value and warn once."""

from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter

import pytest
import yaml
from paceline.config.aliases import CONFIG_KEYS
from paceline.config.loading import load, parse
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline.scaling.capacity_simulator.sweep import Sweep
from paceline.types.deprecation import PacelineDeprecationWarning

from tests.deploy import helm

# Listed independently of the alias table, so that deleting an alias fails a test.
GOALS = {"goals.settle_s": "goals.scale_down_window_s", "goals.blind_s": "goals.metrics_timeout_s"}
SCENARIO = GOALS | {"patience_s": "queue_timeout_s", "workload.answer_tokens": "workload.output_tokens"}


@contextmanager
def warns_once(old: str, new: str) -> Iterator[None]:
    with pytest.warns(PacelineDeprecationWarning) as caught:
        yield
    assert [str(warning.message) for warning in caught] == [f"configuration key {old} is deprecated; use {new}"]


def test_every_alias_is_tested() -> None:
    assert (CONFIG_KEYS["autoscaler"], CONFIG_KEYS["scenario"]) == (GOALS, SCENARIO)


@pytest.mark.parametrize(("old", "new"), GOALS.items())
def test_old_autoscaler_key_in_helm_values(old: str, new: str) -> None:
    values = {
        "autoscaler": {"config": {"goals": {old.removeprefix("goals."): 7}}},
        "verifiers": {"main": {"scaling": {"owner": "autoscaler"}}},
    }
    text = helm.named(helm.rendered(values), "ConfigMap")["autoscaler"]["data"]["config.yaml"]
    with warns_once(old, new):
        assert attrgetter(new)(parse(AutoscalerConfig, yaml.safe_load(text))) == 7


@pytest.mark.parametrize(("old", "new"), SCENARIO.items())
def test_old_scenario_key(old: str, new: str) -> None:
    with warns_once(old, new):
        assert attrgetter(new)(load(Sweep, None, [f"{old}=7"])) == 7
    for sweep, name in (({old: [7]}, f"{old}=7"), ({"group": [{"name": "a", old: 7}]}, "group=a")):
        with warns_once(old, new):
            variants = dict(parse(Sweep, {"sweep": sweep}).variants())
        assert attrgetter(new)(variants[name]) == 7
