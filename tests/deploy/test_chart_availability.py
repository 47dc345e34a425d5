"""The chart spreads routers, replaces frozen containers, explains failed ones, and names what a drain would evict."""

import re

import pytest

from tests.deploy.helm import containers, installation, named, objects_of, pod_specs, rendered
from tests.deploy.test_chart import ALL_ON, every_example
from tests.deploy.test_chart_state import pod_of
from tests.deploy.test_unused_values import values_from

HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"


@pytest.mark.parametrize("example", ["one-gpu", "rayservice"])
def test_routers_prefer_different_nodes_and_zones(example):
    objects = objects_of(example)
    routers = {"matchLabels": named(objects, "Service")["router"]["spec"]["selector"]}
    (pod,) = (pod for pod in pod_specs(objects) if pod["containers"][0]["name"] == "router")
    spread = [(c["topologyKey"], c["whenUnsatisfiable"], c["labelSelector"]) for c in pod["topologySpreadConstraints"]]
    assert spread == [(HOST, "ScheduleAnyway", routers), (ZONE, "ScheduleAnyway", routers)]
    (preference,) = pod["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert preference["podAffinityTerm"] == {"topologyKey": HOST, "labelSelector": routers}


def test_an_operators_placement_of_routers_is_kept():
    own = {"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}
    pod = pod_of(rendered({"router": {"topologySpreadConstraints": [own]}}), "Deployment", "router")
    assert ([c["topologyKey"] for c in pod["topologySpreadConstraints"]], pod.get("affinity")) == (["rack"], None)
    pod = pod_of(rendered({"router": {"affinity": {"nodeAffinity": {"a": "b"}}}}), "Deployment", "router")
    assert sorted(pod["affinity"]) == ["nodeAffinity", "podAntiAffinity"]


def test_routers_can_ask_each_other_whether_any_has_a_verifier():
    objects = objects_of("one-gpu")
    variables = {one["name"]: one for one in pod_of(objects, "Deployment", "router")["containers"][0]["env"]}
    peers = named(objects, "Service")[variables["PACELINE_PEERS_HOST"]["value"].removeprefix("it-paceline-")]
    routers = named(objects, "Service")["router"]["spec"]["selector"]
    assert peers["spec"] == {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": routers}
    # A new router counts the endpoints with these labels as serving routers, and so waits for the verifiers' rollout.
    assert not routers.items() <= peers["metadata"]["labels"].items()
    rule = {"from": [{"podSelector": {"matchLabels": routers}}], "ports": [{"port": 9002}]}
    assert rule in named(objects, "NetworkPolicy")["router"]["spec"]["ingress"]


def test_a_frozen_worker_is_killed_within_30_s_but_a_loading_or_briefly_silent_one_is_not():
    probed = [one for pod in pod_specs(objects_of("autoscaler")) for one in pod["containers"] if "livenessProbe" in one]
    assert sorted(one["name"] for one in probed) == ["autoscaler", "draft", "redis", "router", "verifier"]
    for container in probed:
        start, live = container["startupProbe"], container["livenessProbe"]
        silence_s = (live["failureThreshold"] - 1) * live["periodSeconds"] + live["timeoutSeconds"]
        if container["name"] == "router":  # unlike a worker's, its streams cannot move
            assert silence_s == 100
        else:
            assert 20 <= silence_s <= 30 - live["periodSeconds"] - live["terminationGracePeriodSeconds"]
        assert start["periodSeconds"] <= 2
        assert start["periodSeconds"] * start["failureThreshold"] >= 300


@every_example
def test_every_failed_container_shows_its_last_lines(example):
    policies = {
        one.get("terminationMessagePolicy") for pod in pod_specs(objects_of(example)) for one in containers(pod)
    }
    assert policies == {"FallbackToLogsOnError"}


@pytest.mark.parametrize(
    ("settings", "unprotected"),
    [
        ({}, ["router", "verifiers.main", "state"]),
        ({"router.scaling.replicas": 2, "pool.scaling.owner": "autoscaler"}, ["verifiers.main", "state"]),
        ({"router.mode": "rayservice", "pool.disruptions": 0, "state.disruptions": 0}, ["router"]),
        ({"router.disruptions": 0, "pool.scaling.replicas": 2, "state.mode": "external", "state.urlSecret": "s"}, []),
    ],
)
def test_the_notes_name_the_single_pods_that_a_drain_evicts(settings, unprotected):
    _, notes = installation(values_from(settings))
    section = notes.partition("which a node drain evicts")[2].partition("\n\n")[0]
    assert re.findall(r"  - (\S+):", section) == unprotected


def test_the_state_can_refuse_evictions():
    objects = rendered({"state": {"disruptions": 0}})
    budget = named(objects, "PodDisruptionBudget")["state"]["spec"]
    assert budget["maxUnavailable"] == 0
    assert budget["selector"] == named(objects, "StatefulSet")["state"]["spec"]["selector"]


@pytest.mark.parametrize("values", [{}, {"drafts": {"main": {"draftModel": "fake:seed=1"}}}, ALL_ON])
def test_a_fake_model_is_not_fetched(values):
    objects = rendered(values | {"pool": values.get("pool", {}) | {"model": "fake:step_ms=30,eos=0"}})
    assert [one["name"] for pod in pod_specs(objects) for one in pod.get("initContainers", ())] == ["wait-for-workers"]
