"""The Helm chart renders valid objects, runs valid commands, and avoids the known pitfalls of other serving charts."""

import json
import re
import shutil
import textwrap
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from functools import reduce
from importlib import metadata
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate
import pytest
import yaml
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import expand_env, parse
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.programs.command import service_command
from paceline.common.types.errors import InvalidRequest
from paceline.discovery import rollout
from paceline.drafters.selection import default_drafter, drafter_names
from paceline.local.pods.__main__ import cli as plan_command
from paceline.local.pods.settings import PodPlan
from paceline.router.routes.loading import read_routes_config
from paceline.speculation.guardrails.rules import RuleBook, read_rules
from paceline.telemetry.metrics import METRICS

from tests.deploy import helm
from tests.deploy.helm import CHART, Object, ToolError, containers, named, objects_of, pod_specs, rendered, values_of
from tests.support.promtool import run_promtool
from tests.unit.documentation.test_documentation import assert_command_parses
from tools.docs import chart
from tools.docs.config_reference import SERVICES

KUBERNETES = ("1.35", "1.36", "1.37")
CUSTOM = ("cert-manager.io", "gateway.networking.k8s.io", "keda.sh", "monitoring.coreos.com", "ray.io", "inference.")
every_example = pytest.mark.parametrize("example", helm.EXAMPLES)


def with_value(values: Object, path: str, value: object) -> Object:
    *groups, name = path.split(".")
    changed = deepcopy(values)
    reduce(lambda group, key: group.setdefault(key, {}), groups, changed)[name] = value
    return changed


@every_example
def test_helm_lint_passes(example: str, record_property: Callable[[str, str], None]) -> None:
    helm.run("helm", "lint", "--strict", CHART, "--values", "-", stdin=json.dumps(values_of(example)))
    kinds = Counter(obj["kind"] for obj in objects_of(example))
    assert all(len(named(objects_of(example), kind)) == count for kind, count in kinds.items()), "duplicate names"
    record_property(example, ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items())))


@pytest.mark.fleet
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # raised by the validator
@pytest.mark.parametrize("version", KUBERNETES)
def test_core_objects_are_valid(version: str) -> None:
    for obj in {json.dumps(obj): obj for example in helm.EXAMPLES for obj in objects_of(example)}.values():
        if not obj["apiVersion"].startswith(CUSTOM):
            assert kubernetes_validate.validate(obj, version, strict=True).startswith(version)


@every_example
def test_custom_resources_are_valid(example: str, pytestconfig: pytest.Config) -> None:
    folder = pytestconfig.getoption("crds") or pytest.skip("needs --crds=FOLDER, with GROUP_KIND_VERSION.json")
    for obj in objects_of(example):
        if obj["apiVersion"].startswith(CUSTOM) and obj["kind"] != "InferencePool":
            name = obj["apiVersion"].replace("/", f"_{obj['kind'].lower()}_")
            schema = json.loads(Path(folder, f"{name}.json").read_text(), object_hook=forbid_unknown_fields)
            jsonschema.Draft7Validator(schema).validate(obj)


def forbid_unknown_fields(schema: Object) -> Object:
    """Forbid unknown fields, which an API server would drop silently."""
    return (
        {"additionalProperties": False, **schema}
        if schema.get("type") == "object" and "properties" in schema
        else schema
    )


def test_the_inference_pool_selects_the_routers() -> None:
    pool, route, service = (
        named(objects_of("qwen3-dspark"), kind)["router"]["spec"] for kind in ("InferencePool", "HTTPRoute", "Service")
    )
    assert pool == {
        "selector": {"matchLabels": service["selector"]},
        "targetPorts": [{"number": 8000}],
        "endpointPickerRef": {"name": "endpoint-picker", "port": {"number": 9002}, "failureMode": "FailOpen"},
    }
    assert route["rules"][0]["backendRefs"][0]["kind"] == "InferencePool"


@every_example
def test_every_command_line_and_configuration_parses(example: str) -> None:
    objects = objects_of(example)
    for name, deployment in named(objects, "Deployment").items():
        for container in containers(deployment["spec"]["template"]["spec"]):
            match container.get("command"):
                case ["paceline", *arguments]:
                    assert_command_parses(arguments)
                case ["python", "-m", "paceline.discovery.rollout", *arguments]:
                    rollout.cli.make_context("rollout", arguments)
                case ["python", "-m", "paceline.local.pods", *arguments]:
                    plan_file = Path(plan_command.make_context("plan", arguments).params["plan_file"])
                    parse(PodPlan, yaml.safe_load(named(objects, "ConfigMap")[name]["data"][plan_file.name]))
                case ["python", "-m", module, *arguments]:
                    kind = SERVICES[module.rpartition(".")[2]]
                    path = Path(service_command("", "", kind).run(arguments).config)
                    text = named(objects, "ConfigMap")[name]["data"][path.name]
                    parse(
                        kind, expand_env(yaml.safe_load(text), {variable["name"]: "1" for variable in container["env"]})
                    )
                    folders = {str(path.parent), *re.findall(r"_file: (\S+)/", text)}
                    assert folders <= {mount["mountPath"] for mount in container["volumeMounts"]}
                case _:
                    assert name == "jaeger"


@pytest.mark.fleet
@pytest.mark.filterwarnings("ignore")  # raised by Ray
def test_ray_accepts_the_rayservice_configuration() -> None:
    from ray.serve.schema import ServeDeploySchema

    spec = named(objects_of("rayservice"), "RayService")["router"]["spec"]
    (application,) = ServeDeploySchema.model_validate(yaml.safe_load(spec["serveConfigV2"])).applications
    assert parse(RouterConfig, application.deployments[0].user_config or {}).registry.selector
    assert spec["rayClusterConfig"]["rayVersion"] == metadata.version("ray")


def test_the_ray_head_has_its_own_memory_limit() -> None:
    cluster = named(objects_of("rayservice"), "RayService")["router"]["spec"]["rayClusterConfig"]
    groups = (cluster["headGroupSpec"], *cluster["workerGroupSpecs"])
    limits = [group["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"] for group in groups]
    assert limits == ["5Gi", "2Gi"]


def test_every_referenced_metric_is_exported_by_its_component() -> None:
    objects = [obj for example in helm.EXAMPLES for obj in objects_of(example)]
    for kind in ("HorizontalPodAutoscaler", "ScaledObject", "PrometheusRule"):
        assert named(objects, kind)
        for obj in named(objects, kind).values():
            names = re.findall(r"(paceline_\w+?)(?:_bucket)?\b", json.dumps(obj))
            component = obj["metadata"]["labels"].get("app.kubernetes.io/component")
            assert names
            assert all(component in {None, *METRICS[name].services} for name in names)


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("router.replica", 2, "'replica' not allowed"),
        ("verifiers.main.config.engine.kv_token", 2, "'kv_token' not allowed"),
        ("verifiers.Main_Pool", {}, "Main_Pool"),
        ("pool.scaling.owner", ["hpa", "keda"], "scaling/owner"),
        ("pool.scaling", {"owner": "hpa", "min": 0}, "expected 1 or more, since hpa reads the pods"),
        ("pool.scaling.min", 9, "expected at most scaling.max"),
        ("pool.scaling.owner", "keda", "monitoring.prometheusUrl: expected"),
        ("router", {"mode": "rayservice", "scaling": {"owner": "hpa"}}, "expected no other owner"),
        ("drafts.main.scaling.owner", "autoscaler", "to own a pool of verifiers"),
        ("image.tag", "latest", "image/tag"),
        ("image.tag", 1.5, "image/tag"),
        ("router.auditAnchorsClaim", "anchors", "router.auditClaim: expected a claim"),
        (
            "router",
            {"auditClaim": "log", "auditAccessMode": "ReadWriteOncePod", "scaling": {"replicas": 2}},
            "for more than one router",
        ),
        ("redis.mode", "external", "redis.urlSecret: expected a Secret"),
        ("state.mode", "external", "state.urlSecret: expected a Secret"),
    ],
)
def test_invalid_values_are_rejected(path: str, value: object, message: str) -> None:
    with pytest.raises(ToolError, match=message):
        rendered(with_value({}, path, value))


def test_a_copy_of_the_chart_renders(tmp_path: Path) -> None:
    copy = shutil.copytree(CHART, tmp_path / "chart", symlinks=True)  # as `cp -r` does
    assert helm.manifest(ALL_ON, copy) == helm.manifest(ALL_ON)


@pytest.mark.parametrize("tag", [20261225, 0])
def test_a_numeric_tag_keeps_its_digits(tag: int) -> None:
    from_flag = helm.run("helm", "template", CHART, f"--set=image.tag={tag}")
    for text in (from_flag, helm.manifest({"image": {"tag": tag}})):
        assert set(re.findall(r"image: \S+/paceline/\S+:(\S+)", text)) == {str(tag)}


def with_rules(*rules: str) -> str:
    return f"{{version: v, rules: [{', '.join(f'{{name: r, {fields}}}' for fields in rules)}]}}"


@pytest.mark.parametrize(
    ("text", "valid"),
    [
        pytest.param((helm.DEPLOY / "guardrails.yaml").read_text(), True, id="the example"),
        ("{version: 20261225}", True),
        (with_rules("signal: latency, limit: 5, action: other_drafter, instead: ngram, k: null"), True),
        (with_rules("signal: latency, limit: 5, action: cap_k"), False),
        (with_rules("signal: latency, limit: 5, k: 2"), False),
        (with_rules("signal: latency, limit: 5, action: other_drafter"), False),
        (with_rules("signal: latency, limit: 5, action: off, instead: ngram"), False),
        (with_rules("signal: latency, limit: 5, action: on"), False),
        (with_rules("signal: acceptance, limit: 1"), False),
        (with_rules("signal: tokens_per_round, limit: 1.2"), True),
        (with_rules("signal: tokens_per_round, limit: 1"), False),
        (with_rules("signal: latency, limit: 5", "signal: drift, limit: 0.1"), False),
        ("{rules: [{name: r, signal: latency, limit: 5}]}", False),
        ("{version: v, canaries: [{candidate: a, incumbent: b}]}", True),
        ("{version: v, canaries: [{candidate: a, incumbent: a}]}", False),
        ("{version: v, format_version: 2}", False),
        ("{format_version: 1}", False),
    ],
)
def test_helm_accepts_the_same_rules_as_the_router(text: str, valid: bool, tmp_path: Path) -> None:
    def render() -> str:
        values = "router:\n  guardrails:\n" + textwrap.indent(text, "    ")
        return helm.run("helm", "template", CHART, "--show-only=templates/router.yaml", "--values=-", stdin=values)

    def read(text: str) -> RuleBook:
        (tmp_path / "rules.yaml").write_text(text)
        return read_rules(str(tmp_path / "rules.yaml"))

    if valid:
        (config_map,) = named(list(filter(None, yaml.safe_load_all(render()))), "ConfigMap").values()
        assert read(config_map["data"]["guardrails.yaml"]) == read(text)
    else:
        with pytest.raises(InvalidRequest):
            read(text)
        with pytest.raises(ToolError, match=r"router.guardrails"):
            render()


def test_routes_reach_the_router_and_need_a_version(tmp_path: Path) -> None:
    routes = {"routes": {"org/assistant": {"model": "big", "fallbacks": ["small"]}}}
    data = named(rendered({"router": {"routes": routes | {"version": "1"}}}), "ConfigMap")["router"]["data"]
    path = tmp_path / Path(yaml.safe_load(data["config.yaml"])["routes_file"]).name
    path.write_text(data[path.name])
    assert read_routes_config(str(path)).routes["org/assistant"].models == ("big", "small")
    with pytest.raises(ToolError, match=r"router.routes.version"):
        rendered({"router": {"routes": routes}})


def test_anchors_have_their_own_volume_and_a_single_pod_claim_gets_no_surge() -> None:
    router = {"auditClaim": "log", "auditAnchorsClaim": "heads", "auditAccessMode": "ReadWriteOncePod"}
    objects = rendered({"router": router})
    deployment = named(objects, "Deployment")["router"]["spec"]
    pod = deployment["template"]["spec"]
    claims = {
        v["name"]: v["persistentVolumeClaim"]["claimName"] for v in pod["volumes"] if "persistentVolumeClaim" in v
    }
    mounted = {mount["mountPath"]: claims.get(mount["name"]) for mount in pod["containers"][0]["volumeMounts"]}
    audit = yaml.safe_load(named(objects, "ConfigMap")["router"]["data"]["config.yaml"])["audit"]
    assert [mounted[str(Path(audit[key]).parent)] for key in ("folder", "anchors")] == ["log", "heads"]
    assert deployment["strategy"]["rollingUpdate"] == {"maxSurge": 0, "maxUnavailable": 1}


@pytest.mark.parametrize("redis_address", ["", "redis:6379"])
def test_the_ray_head_is_either_recoverable_or_protected(redis_address: str) -> None:
    objects = rendered({"router": {"mode": "rayservice", "drainSeconds": 100, "ray": {"redisAddress": redis_address}}})
    cluster = named(objects, "RayService")["router"]["spec"]["rayClusterConfig"]
    head = cluster["headGroupSpec"]["template"]["metadata"]["labels"]
    budgets = [obj["spec"] for obj in named(objects, "PodDisruptionBudget").values()]
    protected = any(budget["selector"]["matchLabels"] == head and budget["minAvailable"] == 1 for budget in budgets)
    assert ("gcsFaultToleranceOptions" in cluster, protected) == (bool(redis_address), not redis_address)
    pod = cluster["workerGroupSpecs"][0]["template"]["spec"]
    environment = {variable["name"]: variable.get("value") for variable in pod["containers"][0]["env"]}
    assert 100 < int(environment["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"]) < pod["terminationGracePeriodSeconds"]


def test_the_alerts_of_a_release_ignore_other_releases(tmp_path: Path) -> None:
    objects = objects_of("keda")
    for kind in ("ServiceMonitor", "PodMonitor"):
        assert named(objects, kind)["it-paceline"]["spec"]["podTargetLabels"] == ["app.kubernetes.io/instance"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(named(objects, "PrometheusRule")["it-paceline"]["spec"]))
    run_promtool("test", "rules", shutil.copy(Path(__file__).with_name("release_alerts_fire.yaml"), str(tmp_path)))


def test_network_policies_and_roles_grant_least_privilege() -> None:
    objects = rendered({})

    def callers(name: str) -> list[str]:
        (rule,) = (r for r in named(objects, "NetworkPolicy")[name]["spec"]["ingress"] if {"port": 9000} in r["ports"])
        return [peer["podSelector"]["matchLabels"]["app.kubernetes.io/component"] for peer in rule["from"]]

    assert (callers("verifier"), callers("draft")) == (["router"], ["router", "verifier"])
    (role,) = named(objects, "Role").values()
    assert {verb for rule in role["rules"] for verb in rule["verbs"]} == {"list", "watch"}
    assert named(objects, "ServiceAccount")["it-paceline"]["automountServiceAccountToken"] is False


@pytest.mark.parametrize(
    ("drafts", "expected"),
    [
        ({}, {"metrics": "http://it-paceline-draft-main:9001/metrics"}),
        ({"other": {}}, None),  # it is unknown which pool serves these verifiers
    ],
)
def test_the_autoscaler_reads_a_draft_pool_that_it_does_not_own(drafts: Object, expected: Object | None) -> None:
    values = {"verifiers": {"main": {"scaling": {"owner": "autoscaler"}}}, "drafts": drafts}
    config = yaml.safe_load(named(rendered(values), "ConfigMap")["autoscaler"]["data"]["config.yaml"])
    assert config.get("drafts") == expected


def test_the_autoscaler_role_covers_scaling_discovery_leases_and_events() -> None:
    rules = named(objects_of("autoscaler"), "Role")["autoscaler"]["rules"]
    resources = {resource for rule in rules for resource in rule["resources"]}
    assert resources == {"deployments/scale", "endpointslices", "leases", "events"}


# Pitfalls reported for other charts. Rollouts are in tests/unit/discovery, and scale to zero among the invalid values.


def test_grace_periods_cover_draining_and_routers_outlive_workers() -> None:
    objects, grace = rendered({"verifiers": {"main": {"drainSeconds": 300}}}), {}
    for name, obj in named(objects, "Deployment").items():
        spec = obj["spec"]["template"]["spec"]
        drain_timeout_s = yaml.safe_load(named(objects, "ConfigMap")[name]["data"]["config.yaml"])["drain_timeout_s"]
        grace[name] = spec["terminationGracePeriodSeconds"]
        assert grace[name] > spec["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"] + drain_timeout_s
    assert grace["router"] >= grace["verifier-main"] > 300 > grace["draft-main"]


def test_missing_metrics_are_not_taken_for_an_idle_pool() -> None:
    scaled = named(objects_of("keda"), "ScaledObject").values()
    assert [obj["spec"]["triggers"][0]["metadata"]["ignoreNullValues"] for obj in scaled] == ["false"] * 3


@every_example
def test_each_replica_count_has_one_owner(example: str) -> None:
    objects = objects_of(example)
    owned = [*named(objects, "ScaledObject"), *named(objects, "HorizontalPodAutoscaler")]
    owned += [name for name, obj in named(objects, "Deployment").items() if "replicas" in obj["spec"]]
    for role in named(objects, "Role").values():
        scaled = [
            name for rule in role["rules"] if "deployments/scale" in rule["resources"] for name in rule["resourceNames"]
        ]
        owned += [name.removeprefix("it-paceline-") for name in scaled]
    assert sorted(owned) == sorted(named(objects, "Deployment"))


def test_scaling_restarts_no_pod_and_a_setting_restarts_only_its_pool() -> None:
    before = named(rendered({}), "Deployment")
    changes = {"verifiers": {"main": {"scaling": {"replicas": 0}}}, "drafts": {"main": {"config": {"ngram_max": 9}}}}
    after = named(rendered(changes), "Deployment")
    assert after["verifier-main"]["spec"]["replicas"] == 0
    assert [name for name in before if before[name]["spec"]["template"] != after[name]["spec"]["template"]] == [
        "draft-main"
    ]


def test_startup_and_liveness_probes_are_lenient_and_readiness_is_strict() -> None:
    for spec in pod_specs(named(rendered({}), "Deployment")):
        service = {"service": "readiness"} if spec["containers"][0]["name"] == "router" else {}
        start, live, ready = (spec["containers"][0][f"{kind}Probe"] for kind in ("startup", "liveness", "readiness"))
        assert start["periodSeconds"] * start["failureThreshold"] >= 600
        assert live["grpc"] == {"port": 9002, "service": "liveness"}
        assert (ready["grpc"], ready["periodSeconds"], ready["failureThreshold"]) == ({"port": 9002} | service, 1, 1)


ALL_ON: Object = {
    "existingSecret": "the-same-each-time",
    "verifiers": {
        "scaled": {"scaling": {"owner": "keda"}},
        "ours": {"scaling": {"owner": "autoscaler"}, "models": {"claim": "m"}},
    },
    "pool": {"drafter": {"checkpoint": "/drafter"}},
    "tls": {"mode": "certManager"},
    "blobs": {"gib": 8},
    "jaeger": {"enabled": True},
    "ingress": {"host": "host"},
    "gateway": {"parentRefs": [{"name": "gateway"}]},
    "monitoring": {"enabled": True, "prometheusUrl": "http://prometheus"},
}
PREREQUISITES = {"redis.urlSecret": ("redis", {"mode": "external", "urlSecret": "url"})} | {
    f"router.scaling.{name}": ("router.scaling", {"owner": "hpa"}) for name in ("min", "max", "sessions")
}
PREREQUISITES |= {
    "state.urlSecret": ("state", {"mode": "external", "urlSecret": "url"}),
    "state.mode": ("state.urlSecret", "url"),
    "pool.models.fetch": ("pool.models.claim", "m"),
    "router.auditAnchorsClaim": ("router.auditClaim", "log"),
    "router.auditAccessMode": ("router.auditClaim", "log"),
    "router.ray.redisAddress": ("router.mode", "rayservice"),
    "router.ray.headResources": ("router.mode", "rayservice"),
    "router.ray.protectHead": ("router.mode", "rayservice"),
    "router.ray.redisSecret": ("router", {"mode": "rayservice", "ray": {"redisAddress": "redis:6379"}}),
}
PREREQUISITES |= {f"learn.{name}": ("learn.enabled", True) for (name,), *_ in chart.fields(chart.Learn)}
ALTERNATIVES: Object = {
    "digest": "sha256:" + 64 * "0", "pullPolicy": "Never", "owner": "hpa", "kind": "eagle3", "registry": "redis",
    "serviceType": "NodePort", "router.mode": "rayservice", "mode": "none", "config": {"max_sessions": 1},
    "autoscaler.config": {"model": "other"}, "verifiers": {"other": {}}, "drafts": {"other": {}},
    "guardrails": {"version": "1"}, "routes": {"version": "1"}, "auditAccessMode": "ReadWriteOnce",
    "learn.config": {"tenants": ["other"]}, "learn.pool": "ours", "jaegerUrl": "http://other",
    "accessMode": "ReadWriteOnce", "sessions": 7, "draftModel": "a/other", "model": "a/other",
    "device": "example.com/other", "prometheusUrl": "http://other", "otlpEndpoint": "http://other",
    "strategy": {"type": "Recreate"}, "resources": {"requests": {"cpu": "300m"}}, "replicas": 3, "max": 5,
    "affinity": {"nodeAffinity": {"name": "other"}}, "checkpoint": "/other",
    "headResources": {"requests": {"cpu": "300m"}},
    "redis.memoryMib": 99, "state.mode": "external",
} | {name: ["other"] for name in ("pullSecrets", "hostnames", "grpcHostnames")}  # fmt: skip


def different_value(values: Object, path: tuple[str, ...], default: Any) -> object:
    current = reduce(lambda group, key: group.get(key, {}), path, values) or default
    if isinstance(current, int | float):
        return not current if isinstance(current, bool) else current + (10 if current >= 600 else 1)
    by_type = (
        "other" if isinstance(current, str) else {"name": "other"} if isinstance(current, dict) else [{"name": "other"}]
    )
    return ALTERNATIVES.get(".".join(path), ALTERNATIVES.get(path[-1], by_type))


def test_every_value_changes_an_object() -> None:
    baseline = helm.manifest(ALL_ON)
    assert baseline == helm.manifest(ALL_ON)

    def name_if_ineffective(field: tuple[tuple[str, ...], str, Any]) -> str:
        path, _, default = field
        name = ".".join(path)
        values = with_value(ALL_ON, *PREREQUISITES[name]) if name in PREREQUISITES else ALL_ON
        before = baseline if values is ALL_ON else helm.manifest(values)
        return name if helm.manifest(with_value(values, name, different_value(values, path, default))) == before else ""

    with ThreadPoolExecutor(2) as threads:
        names = threads.map(
            name_if_ineffective, (entry for entry in chart.fields() if not isinstance(entry[2], chart.Group))
        )
        assert list(filter(None, names)) == []


@every_example
def test_every_pod_is_restricted_and_has_a_memory_limit(example: str) -> None:
    for spec in pod_specs(objects_of(example)):
        assert spec["securityContext"]["runAsNonRoot"]
        assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        for container in containers(spec):
            assert container["resources"]["limits"]["memory"]
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }


def test_defaults_need_no_crds_and_image_tags_match_the_version() -> None:
    assert not [obj["kind"] for obj in rendered({}) if obj["apiVersion"].startswith(CUSTOM)]
    images = {
        container["image"] for spec in pod_specs(list(map(objects_of, helm.EXAMPLES))) for container in containers(spec)
    }
    version = metadata.version("paceline")
    tags = {image.rpartition(":")[2] for image in images if "paceline" in image}
    assert tags == {version, f"{version}-cuda", f"{version}-vllm"}


@pytest.mark.parametrize(
    ("config", "drafters", "default"),
    [
        ({"engine": None}, "ngram continuation auto", "auto"),
        ({"engine": {"model": "a/small"}}, "ngram continuation model auto", "auto"),
        ({"drafters": ["continuation"]}, "continuation", "continuation"),
        ({"default_drafter": "ngram"}, "ngram continuation auto", "ngram"),
    ],
)
def test_configured_drafters_are_used_by_default(config: Object, drafters: str, default: str) -> None:
    maps = named(rendered({"image": {"repository": "r"}, "drafts": {"main": {"config": config}}}), "ConfigMap")
    (text,) = (obj["data"]["config.yaml"] for name, obj in maps.items() if name.startswith("draft"))
    draft = parse(DraftConfig, expand_env(yaml.safe_load(text), {"POD_IP": "127.0.0.1", "CPUS": "1", "REDIS_URL": ""}))
    assert (" ".join(drafter_names(draft)), default_drafter(draft)) == (drafters, default)


def test_an_offline_pool_reads_the_models_that_a_fetching_pool_prepared() -> None:
    pools = {"main": {"models": {"claim": "m"}}, "offline": {"models": {"claim": "m", "fetch": False}}}
    deployments = named(rendered({"verifiers": pools}), "Deployment")
    pods = (deployments[f"verifier-{name}"]["spec"]["template"]["spec"] for name in pools)
    fetching, offline = ({one["name"]: one.get("value") for one in pod["containers"][0]["env"]} for pod in pods)
    assert offline["PACELINE_PREPARED_HOME"] == fetching["PACELINE_HOME"]
    assert "PACELINE_HOME" not in offline


def test_a_blank_condition_of_a_route_is_refused() -> None:
    route = {"model": "big", "rules": [{"name": "free", "model": "small", "tenants": None}]}
    with pytest.raises(ToolError, match=r"help.rules.0.tenants: expected a value"):
        rendered({"router": {"routes": {"version": "1", "routes": {"help": route}}}})


def router_telemetry(values: Object) -> Object:
    text = named(rendered(values), "ConfigMap")["router"]["data"]["config.yaml"]
    return yaml.safe_load(text).get("telemetry", {})


@pytest.mark.parametrize(
    ("has_trial_jaeger", "monitoring", "url"),
    [
        (False, {}, None),
        (True, {}, "http://localhost:16686"),
        (True, {"otlpEndpoint": "http://collector:4317"}, None),
        (True, {"jaegerUrl": "https://example.com/jaeger"}, "https://example.com/jaeger"),
        (False, {"jaegerUrl": "https://example.com/jaeger"}, "https://example.com/jaeger"),
    ],
)
def test_routers_link_to_the_jaeger_with_their_traces(
    has_trial_jaeger: bool, monitoring: Object, url: str | None
) -> None:
    telemetry = router_telemetry({"jaeger": {"enabled": has_trial_jaeger}, "monitoring": monitoring})
    assert telemetry.get("jaeger_url") == url


@pytest.mark.parametrize("level", ["phase", "step"])
def test_a_trace_level_adds_to_the_settings_for_jaeger(level: str) -> None:
    values = {"jaeger": {"enabled": True}}
    with_level = values | {"router": {"config": {"telemetry": {"level": level}}}}
    assert router_telemetry(with_level) == router_telemetry(values) | {"level": level}
