"""The chart gives routers one state, apart from the cache, and refuses the set-ups that cannot have that."""

import subprocess
from base64 import b64decode
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import redis
import yaml

from tests.compat.releases import unpack_release
from tests.deploy.helm import CHART, Object, ToolError, installation, named, objects_of, rendered
from tests.deploy.test_unused_values import ON_GPU, values_from
from tests.support import redis_servers
from tests.support.waiting import PATIENCE_S, until_blocking

ONE_ROUTER = {"state.mode": "none", "router.strategy.type": "Recreate"}
EXTERNAL = {"state.mode": "external", "state.urlSecret": "state", "redis.mode": "external", "redis.urlSecret": "cache"}


def pod_of(objects: list[Object], kind: str, name: str) -> Object:
    return named(objects, kind)[name]["spec"]["template"]["spec"]


def environment(objects: list[Object], container: Object) -> dict[str, str]:
    """Return the variables that come from literals and from the generated Secret."""
    variables: dict[str, str] = {}
    for variable in container["env"]:
        if reference := variable.get("valueFrom", {}).get("secretKeyRef"):
            data = named(objects, "Secret")[reference["name"]]["data"]
            variables[variable["name"]] = b64decode(data[reference["key"]]).decode()
        elif "value" in variable:
            variables[variable["name"]] = expand(variable["value"], variables)
    return variables


def expand(text: str, variables: dict[str, str]) -> str:
    for name, value in variables.items():
        text = text.replace(f"$({name})", value)
    return text


def option(container: Object, name: str) -> str:
    return container["command"][container["command"].index(name) + 1]


@pytest.mark.parametrize(
    ("client", "setting", "server", "policy"),
    [
        ("router", ["state_redis"], "state", "noeviction"),
        ("router", ["affinity_redis"], "redis", "allkeys-lru"),
        ("verifier-main", ["cache", "redis"], "redis", "allkeys-lru"),
        ("draft-main", ["continuation", "redis"], "redis", "allkeys-lru"),
    ],
)
def test_a_model_and_a_device_get_both_servers_behind_cluster_ips(client, setting, server, policy):
    objects = objects_of("one-gpu")
    value = yaml.safe_load(named(objects, "ConfigMap")[client]["data"]["config.yaml"])
    for key in setting:
        value = value[key]
    url = urlsplit(environment(objects, pod_of(objects, "Deployment", client)["containers"][0])[value[2:-1]])

    service = named(objects, "Service")[url.hostname.removeprefix("it-paceline-")]["spec"]
    template = named(objects, "StatefulSet")[server]["spec"]["template"]
    (container,) = template["spec"]["containers"]
    assert "clusterIP" not in service
    assert service["selector"] == template["metadata"]["labels"]
    assert url.password == expand(option(container, "--requirepass"), environment(objects, container))
    assert option(container, "--maxmemory-policy") == policy


def test_only_routers_can_reach_the_state_or_know_its_password():
    objects = objects_of("one-gpu")
    (rule,) = named(objects, "NetworkPolicy")["state"]["spec"]["ingress"]
    assert [peer["podSelector"]["matchLabels"]["app.kubernetes.io/component"] for peer in rule["from"]] == ["router"]
    assert [name for name, obj in named(objects, "Deployment").items() if "state-password" in str(obj)] == ["router"]


def test_the_states_server_keeps_a_write_when_it_is_killed(tmp_path: Path):
    objects = objects_of("one-gpu")
    (container,) = pod_of(objects, "StatefulSet", "state")["containers"]
    (mount,) = container["volumeMounts"]
    (claim,) = named(objects, "StatefulSet")["state"]["spec"]["volumeClaimTemplates"]
    assert mount["name"] == claim["metadata"]["name"]
    variables = environment(objects, container) | {"POD_IP": "127.0.0.1"}
    arguments = [expand(word, variables).replace(mount["mountPath"], str(tmp_path)) for word in container["command"]]
    command = [redis_servers.program(), *arguments[1:], "--port", "0", "--unixsocket", "socket"]

    def run(*words: str) -> object:
        client = redis.Redis(unix_socket_path=str(tmp_path / "socket"), password=variables["REDISCLI_AUTH"], retry=None)

        def is_ready() -> bool:
            try:
                return client.execute_command(container["readinessProbe"]["exec"]["command"][-1]) is not None
            except redis.ConnectionError:
                return False

        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server, client:
            try:
                until_blocking(is_ready, "the server")
                return client.execute_command(*words)
            finally:
                server.kill()
                server.wait(PATIENCE_S)

    run("SET", "budget", "7")
    assert run("GET", "budget") == b"7"


@pytest.mark.parametrize(
    ("values", "capacity", "limit"),
    [
        ({}, "1024mb", "1664Mi"),
        (ON_GPU, "4096mb", "6272Mi"),
        (ON_GPU | {"redis": {"memoryMib": 1024}}, "1024mb", "1664Mi"),
    ],
)
def test_the_cache_is_larger_for_gpus(values, capacity, limit):
    (container,) = pod_of(rendered(values), "StatefulSet", "redis")["containers"]
    assert (option(container, "--maxmemory"), container["resources"]["limits"]["memory"]) == (capacity, limit)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"state.mode": "none"}, "state.mode: expected bundled or external, .* a rollout starts a second"),
        (ONE_ROUTER | {"router.scaling.replicas": 2}, "state.mode: .* router.scaling.replicas is 2"),
        (ONE_ROUTER | {"router.scaling.owner": "hpa"}, "state.mode: .* router.scaling.max is 8"),
        (ONE_ROUTER | {"router.scaling.owner": "keda"}, "state.mode: .* router.scaling.max is 8"),
        (ONE_ROUTER | {"router.mode": "rayservice"}, "state.mode: .* router.mode is rayservice"),
        ({"router.config.state_redis": ""}, "router.config.state_redis: expected a URL"),
        ({"router.config.state_redis": "${REDIS_URL}"}, "router.config.state_redis: expected a server apart"),
        (EXTERNAL | {"state.urlSecret": "cache"}, "state.urlSecret: expected a server apart"),
        ({"router.config.shared_rate_limits": True}, "shared_rate_limits: this setting was removed"),
        ({"router.config.response_store.shared": False}, "--set router.config.response_store.shared=null"),
        ({"image.tag": "0.6.0"}, "image.tag: expected 0.7.0 or later"),
        ({"state.memoryMib": 4096}, "state.gib: expected at least 16"),
        ({"registry": "redis", "redis.mode": "none"}, "redis.mode: expected bundled or external"),
    ],
)
def test_a_set_up_that_cannot_keep_one_state_is_refused(settings, words):
    with pytest.raises(ToolError, match=words):
        rendered(values_from(settings))


def test_one_router_may_do_without_a_server_and_is_told_what_it_loses():
    manifest, notes = installation(values_from(ONE_ROUTER))
    assert "state_redis" not in manifest
    assert "it-paceline-state" not in manifest
    assert "lost whenever the router's pod is replaced" in notes


def test_an_operator_can_name_both_servers():
    objects = rendered(values_from(EXTERNAL | {"router.scaling.replicas": 2}))
    variables = pod_of(objects, "Deployment", "router")["containers"][0]["env"]
    secrets = {one["name"]: one["valueFrom"]["secretKeyRef"]["name"] for one in variables if "REDIS" in one["name"]}
    assert secrets == {"STATE_REDIS_URL": "state", "REDIS_URL": "cache"}
    assert named(objects, "StatefulSet") == {}


@pytest.mark.parametrize("settings", [{}, {"pool.device": "nvidia.com/gpu", "router.tolerations": [{"key": "a"}]}])
def test_a_trial_redis_has_the_pod_of_0_6_so_that_an_upgrade_keeps_its_budgets(settings, tmp_path: Path):
    unpack_release("c02a330d", ["deploy/helm/paceline"], tmp_path)
    values = values_from(settings | {"redis.mode": "trial", "existingSecret": "keys"})
    old, new = (rendered(values, chart) for chart in (tmp_path / "deploy/helm/paceline", CHART))
    assert named(new, "Service")["redis"]["spec"] == named(old, "Service")["redis"]["spec"]
    assert named(old, "StatefulSet")["redis"]["spec"].items() <= named(new, "StatefulSet")["redis"]["spec"].items()


def test_both_servers_run_where_the_routers_may():
    tolerations = [{"key": "dedicated", "operator": "Exists"}]
    router = {"tolerations": tolerations, "nodeSelector": {"pool": "spot"}}
    objects = rendered({"router": router, "state": {"nodeSelector": {"pool": "stable"}}})
    pods = [pod_of(objects, "StatefulSet", name) for name in ("redis", "state")]
    assert [pod["tolerations"] for pod in pods] == [tolerations, tolerations]
    assert [pod["nodeSelector"]["pool"] for pod in pods] == ["spot", "stable"]
