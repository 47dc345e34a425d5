"""What the chart derives from a model and a device, and what it refuses. test_kubernetes.py has the upgrades."""

import json

import pytest
import yaml
from paceline.autoscaler.planning.settings import Goals
from paceline.common.config.draft import DraftConfig
from paceline.local.gpu.engine_choice import NATIVE_SETTINGS

from tests.deploy.helm import CHART, DEPLOY, ToolError, named, objects_of, rendered, run
from tests.deploy.plan_kit import pod_of
from tests.deploy.test_advised_settings import config_of
from tests.deploy.test_chart import with_value
from tests.deploy.test_draft_pools import DIGEST
from tests.deploy.test_vllm_pools import GPU
from tests.support.promtool import run_promtool

ON_GPU = {"model": "Qwen/Qwen3-8B", "device": GPU}
SINGLE_NODE = {"claim": "m", "accessMode": "ReadWriteOnce"}
SINGLE_POD = {"claim": "m", "accessMode": "ReadWriteOncePod"}


def choosing_pools(values):
    maps = named(rendered(values), "ConfigMap")
    plans = {name: yaml.safe_load(obj["data"].get("plan.yaml", "drafter: none")) for name, obj in maps.items()}
    return " ".join(name for name, plan in plans.items() if plan["drafter"] != "none")


def test_a_device_means_vllm_on_one_gpu_with_memory_and_disk_for_it():
    objects = objects_of("one-gpu")
    verifier, draft = (pod_of(objects, name)["containers"][0] for name in ("verifier-main", "draft-main"))
    assert config_of(objects, "verifier-main")["engine"]["name"] == "vllm"
    assert verifier["resources"]["limits"] == {GPU: "1", "memory": "16Gi"}
    assert verifier["resources"]["requests"]["ephemeral-storage"] == "25Gi"
    assert pod_of(objects, "verifier-main")["initContainers"][0]["resources"] == verifier["resources"]
    assert GPU not in draft["resources"]["limits"]


def test_the_settings_that_keep_serve_on_the_native_engine_do_so_here_with_a_note():
    samples = {"folder": "/f", "deterministic": False, "device": "cuda", "numerics": "amx", "weights": "int8"}
    samples["kv_memory_fraction"] = 0.5
    pools = {"main": {"digest": DIGEST}, "fake": {"model": "fake:"}, "cut": {"model": "demo@layers=2"}}
    for index, key in enumerate(NATIVE_SETTINGS):
        pools[f"p{index}"] = with_value({}, f"config.{key}", samples.get(key.rpartition(".")[2], 64))
    values = json.dumps({"pool": ON_GPU, "verifiers": pools})
    output = run("helm", "install", "it", CHART, "--dry-run=client", "--values=-", stdin=values)
    assert "-vllm" not in output
    assert output.count("runs the native engine, which is slow") == len(pools)


@pytest.mark.parametrize("option", ["--is-upgrade", "--set=existingSecret=keys"])
def test_the_released_engine_stays_where_a_running_one_cannot_be_seen(option):
    command = ("helm", "template", CHART, option, f"--set=pool.device={GPU}")
    assert "-vllm" not in run(*command)
    assert "-vllm" in run(*command, "--set=verifiers.main.config.engine.name=vllm")


@pytest.mark.parametrize(
    ("values", "pools"),
    [
        ({}, "draft-main verifier-main"),
        ({"verifiers": {"more": {}}}, "draft-main verifier-main verifier-more"),
        ({"verifiers": {"other": {"model": "a/b"}}}, "draft-main verifier-main"),
        ({"pool": ON_GPU}, "verifier-main"),
        ({"pool": ON_GPU | {"draftModel": ""}, "drafts": {"main": {"draftModel": "auto"}}}, "verifier-main"),
        ({"pool": ON_GPU, "drafts": {"main": {"draftModel": "a/small"}}}, ""),
        ({"pool": {"draftModel": ""}}, ""),
        ({"pool": {"digest": DIGEST}}, ""),
        ({"pool": {"digest": DIGEST, "draftModel": "auto"}}, "draft-main verifier-main"),
        ({"drafts": {"main": None}}, ""),
        ({"verifiers": {"main": {"models": {"tokenSecret": "token"}}}}, ""),
        ({"verifiers": {"main": {"model": "/models/a", "models": {"claim": "m"}}}}, ""),
    ],
)
def test_pods_choose_a_drafter_unless_that_could_break_the_values(values, pools):
    assert choosing_pools(values) == pools


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"pool": {"model": "/models/x.gguf"}}, "models.claim: expected a claim that holds /models/x.gguf"),
        ({"pool": {"draftModel": "/models/small"}}, "drafts.main.models.claim"),
        ({"pool": {"drafter": {"checkpoint": "/models/d"}}}, "a claim that holds /models/d"),
        ({"pool": {"models": {"fetch": False}}}, "as models.fetch is false"),
        ({"pool": {"resources": {"limits": {"memory": "4Gi"}}}}, "at least the request, 6Gi; got 4Gi"),
        ({"router": {"resources": {"limits": {"cpu": "500m"}}}}, "router.resources.limits.cpu"),
        ({"pool": {"model": "Qwen/Qwen3-8B"}}, "about 15Gi of weights.*paceline plan"),
        ({"pool": {"model": "HuggingFaceTB/SmolLM3-3B"}}, "paceline plan"),
        ({"pool": {"models": SINGLE_POD}}, "for more than one pod"),
        ({"pool": {"models": {"claim": "m", "accessMode": "ReadOnlyMany"}}}, "models.fetch: expected false"),
        (
            {
                "pool": {"models": SINGLE_NODE, "nodeSelector": {"a": "1"}},
                "drafts": {"b": {"nodeSelector": {"a": "2"}}},
            },
            "verifiers.main selects other nodes",
        ),
        ({"pool": {"draftModel": "auto"}, "learn": {"enabled": True}}, "which drafter to train"),
        ({"verifiers": {"main": {"config": {"engine": {"vllm": {"args": ["-tp=2"]}}}}}}, "device: expected a GPU"),
        ({"verifiers": {"main": ON_GPU | {"config": {"engine": {"name": "vllm", "weights": "int8"}}}}}, "native for"),
    ],
)
def test_values_that_cannot_work_are_refused(values, words):
    with pytest.raises(ToolError, match=words):
        rendered(values)


def test_a_model_may_come_from_any_volume():
    rendered({"pool": {"model": "/models/ours/x.gguf", "volumeMounts": [{"name": "v", "mountPath": "/models/ours"}]}})


def test_all_pods_of_a_single_node_claim_follow_the_verifiers():
    objects = rendered({"pool": {"models": SINGLE_NODE}, "learn": {"enabled": True}})
    verifiers = named(objects, "Deployment")["verifier-main"]["spec"]["selector"]
    for name in ("verifier-main", "draft-main", "learner"):
        terms = pod_of(objects, name)["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert terms == [{"labelSelector": verifiers, "topologyKey": "kubernetes.io/hostname"}]


def test_lookups_leave_a_single_pod_claim_to_the_verifier():
    objects = rendered({"pool": ON_GPU | {"models": SINGLE_POD}})
    assert {"name": "models", "emptyDir": {}} in pod_of(objects, "draft-main")["volumes"]
    assert named(objects, "Deployment")["verifier-main"]["spec"]["strategy"]["rollingUpdate"]["maxSurge"] == 0


def test_scaling_targets_are_the_benchmarked_ones_where_a_worker_can_reach_them():
    drafts = {"large": {"config": {"max_sessions": 512}}, "own": {"scaling": {"sessions": 7}}}
    scalers = named(rendered({"pool": {"scaling": {"owner": "hpa"}}, "drafts": drafts}), "HorizontalPodAutoscaler")
    targets = {name: int(obj["spec"]["metrics"][0]["pods"]["target"]["averageValue"]) for name, obj in scalers.items()}
    reachable = DraftConfig().max_sessions * 3 // 4
    assert targets == {"verifier-main": 20, "draft-main": reachable, "draft-large": 320, "draft-own": 7}


def test_the_adapter_rule_finds_every_metric_of_an_hpa(tmp_path):
    (rule,) = yaml.safe_load((DEPLOY / "prometheus/adapter.yaml").read_text())["rules"]["custom"]
    objects = rendered({name: {"scaling": {"owner": "hpa"}} for name in ("pool", "router")})
    tests = []
    for scaler in named(objects, "HorizontalPodAutoscaler").values():
        metric = scaler["spec"]["metrics"][0]["pods"]["metric"]["name"]
        series = f'{metric}{{namespace="llm",pod="a"}}'
        query = rule["metricsQuery"]
        for name, text in {"Series": metric, "LabelMatchers": 'namespace="llm"', "GroupBy": "pod"}.items():
            query = query.replace(f"<<.{name}>>", text)
        results = {rule["seriesQuery"]: series, query: '{pod="a"}'}
        checks = [{"expr": expr, "exp_samples": [{"labels": labels, "value": 5}]} for expr, labels in results.items()]
        tests.append(
            {"interval": "1m", "input_series": [{"series": series, "values": "5"}], "promql_expr_test": checks}
        )
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": tests}))
    run_promtool("test", "rules", str(tmp_path / "test.yaml"))


@pytest.mark.parametrize(
    ("owner", "goals", "config", "targets"),
    [
        ("fixed", {}, {}, (None, None)),
        ("autoscaler", {}, {}, (Goals().ttft_ms, Goals().itl_ms)),
        ("autoscaler", {"ttft_ms": 900, "itl_ms": 30}, {"target_itl_ms": 50}, (900, 50)),
        ("autoscaler", {}, {"target_ttft_ms": None, "target_itl_ms": None}, (None, None)),
    ],
)
def test_routers_take_their_latency_targets_from_the_autoscaler(owner, goals, config, targets):
    values = {"pool": {"scaling": {"owner": owner}}, "autoscaler": {"config": {"goals": goals}}}
    router = config_of(rendered(values | {"router": {"config": config}}), "router")
    assert (router.get("target_ttft_ms"), router.get("target_itl_ms")) == targets


def test_routers_can_ask_the_autoscaler_for_its_last_decision():
    objects = rendered({"pool": {"scaling": {"owner": "autoscaler"}}, "networkPolicy": {"enabled": True}})
    service = named(objects, "Service")["autoscaler"]
    assert config_of(objects, "router")["autoscaler_url"] == f"http://{service['metadata']['name']}:9001"
    assert service["spec"]["selector"] == named(objects, "Deployment")["autoscaler"]["spec"]["selector"]["matchLabels"]
    routers = {"podSelector": named(objects, "Deployment")["router"]["spec"]["selector"]}
    rules = named(objects, "NetworkPolicy")["autoscaler"]["spec"]["ingress"]
    assert {"from": [routers], "ports": [{"port": 9001}]} in rules


def test_a_router_that_is_pinned_by_digest_is_given_the_autoscalers_address():
    objects = rendered({"pool": {"scaling": {"owner": "autoscaler"}}, "router": {"digest": f"sha256:{'0' * 64}"}})
    assert "autoscaler_url" in config_of(objects, "router")
