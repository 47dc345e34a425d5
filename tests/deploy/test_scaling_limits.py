"""A limit in `pool` holds beside the values of ``paceline plan``."""

import pytest
import yaml
from paceline.local.pods.sizing import GIB, PodSize, Sizing
from paceline.local.pods.values import write_values

from tests.deploy.helm import CHART, installation, named, unused_in
from tests.deploy.test_advised_settings import config_of
from tests.deploy.test_chart import with_value

VERIFIER = PodSize(cpus=4, memory_bytes=15 * GIB, disk_bytes=6 * GIB, sessions=20, gpus=1)
PLANNED = yaml.safe_load(write_values("HuggingFaceTB/SmolLM3-3B", Sizing(VERIFIER), requests=400, claim=""))


def install(values, chart=CHART, **scaling):
    manifest, notes = installation(with_value(values, "pool.scaling", scaling), chart)
    return list(filter(None, yaml.load_all(manifest, yaml.CSafeLoader))), unused_in(notes)


def max_verifiers(objects):
    return config_of(objects, "autoscaler")["goals"]["verifiers"]["max"]


@pytest.mark.parametrize(("scaling", "limit"), [({}, 40), ({"max": 2}, 2), ({"max": 8}, 8), ({"max": 50}, 50)])
def test_the_planned_limit_applies_unless_pool_has_one(scaling, limit):
    objects, unused = install(PLANNED, owner="autoscaler", **scaling)
    assert max_verifiers(objects) == limit
    assert not [name for name in unused if "max" in name]


def test_an_hpa_takes_its_limit_and_target_from_pool_or_else_from_the_plan():
    for scaling, expected in (({}, (40, "20")), ({"max": 2, "sessions": 5}, (2, "5"))):
        objects, _ = install(PLANNED, owner="hpa", **scaling)
        spec = named(objects, "HorizontalPodAutoscaler")["verifier-main"]["spec"]
        assert (spec["maxReplicas"], spec["metrics"][0]["pods"]["target"]["averageValue"]) == expected


def test_a_limit_written_for_one_pool_still_wins_and_is_named():
    objects, unused = install(with_value(PLANNED, "verifiers.main.scaling.max", 30), owner="autoscaler", max=2)
    assert max_verifiers(objects) == 30
    assert unused["pool.scaling.max in verifiers.main"] == "verifiers.main.scaling.max overrides it"


def test_sizes_in_pool_that_lose_to_the_planned_replicas_are_named():
    objects, unused = install(PLANNED, replicas=1, max=2)
    assert named(objects, "Deployment")["verifier-main"]["spec"]["replicas"] == 20
    assert {"pool.scaling.max", "pool.scaling.replicas"} <= set(unused)


def test_a_plan_has_no_unused_values():
    assert install(PLANNED)[1] == {}
