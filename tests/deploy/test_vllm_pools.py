"""The chart gives a pool of vLLM verifiers what vLLM needs, and leaves native pools as they were."""

import json

import pytest
import yaml

from tests.deploy.helm import CHART, Object, ToolError, named, rendered, run

GPU = "nvidia.com/gpu"


def vllm_pool(*arguments: str, **values: object) -> Object:
    config = {"engine": {"name": "vllm", "vllm": {"args": arguments}}}
    return {"device": GPU, "resources": {"limits": {"memory": "64Gi"}}, "config": config, **values}


def pod_and_config(objects: list[Object], name: str) -> tuple[Object, Object]:
    text = named(objects, "ConfigMap")[name]["data"]["config.yaml"]
    return named(objects, "Deployment")[name]["spec"]["template"]["spec"], yaml.safe_load(text)


def test_only_a_vllm_pool_gets_its_image_shared_memory_and_settings() -> None:
    native = {"device": GPU, "config": {"engine": {"name": "native"}}}
    objects = rendered({"verifiers": {"main": native, "fast": vllm_pool("-tp=2")}})

    pod, config = pod_and_config(objects, "verifier-fast")
    (container,) = pod["containers"]
    assert all(each["image"].endswith("-vllm") for each in (container, *pod["initContainers"]))
    assert {"name": "shm", "mountPath": "/dev/shm"} in container["volumeMounts"]
    assert {"name": "shm", "emptyDir": {"medium": "Memory"}} in pod["volumes"]
    assert container["resources"]["limits"][GPU] == "2"
    assert config["engine"] == {"model": "demo", "name": "vllm", "vllm": {"args": ["-tp=2"]}}

    pod, config = pod_and_config(objects, "verifier-main")
    (container,) = pod["containers"]
    assert container["image"].endswith("-cuda")
    assert "shm" not in [volume["name"] for volume in pod["volumes"]]
    assert container["resources"]["limits"][GPU] == "1"
    assert config["engine"] == {"model": "demo", "name": "native", "device": "cuda", "threads": "${CPUS}"}


def test_compiled_code_is_kept_on_a_writable_claim_unless_the_pool_says_otherwise() -> None:
    pools = {
        "main": vllm_pool(),
        "kept": vllm_pool(models={"claim": "models"}),
        "offline": vllm_pool(models={"claim": "models", "fetch": False}),
        "own": vllm_pool(models={"claim": "models"}, env=[{"name": "VLLM_CACHE_ROOT", "value": "/own"}]),
    }
    objects = rendered({"verifiers": pools})
    for pool, expected in {"main": [], "kept": ["/models/compiled/vllm"], "offline": [], "own": ["/own"]}.items():
        variables = pod_and_config(objects, f"verifier-{pool}")[0]["containers"][0]["env"]
        assert [item["value"] for item in variables if item["name"] == "VLLM_CACHE_ROOT"] == expected


def test_the_notes_warn_of_too_little_memory_for_context_features() -> None:
    drafter, small = {"checkpoint": "/drafter"}, {"limits": {"memory": "26Gi"}}
    pools = {
        "main": vllm_pool("-tp=2", resources=small),
        "roomy": vllm_pool("-tp=2", drafter=drafter),
        "tight": vllm_pool("-tp=2", drafter=drafter, resources=small),
    }
    output = run("helm", "install", "it", CHART, "--dry-run=client", f"--set-json=verifiers={json.dumps(pools)}")
    assert [pool for pool in pools if f"verifiers.{pool} keeps" in output] == ["tight"]
    assert "from 26Gi to 28Gi" in output


def test_memory_beyond_the_least_goes_to_the_host_tier_and_extends_the_start() -> None:
    sized = {"engine": {"name": "vllm"}, "cache": {"memory_bytes": 1 << 30}}
    pools = {
        "main": vllm_pool(resources={"limits": {"memory": "16Gi"}}),
        "large": vllm_pool(resources={"limits": {"memory": "300Gi"}}),
        "sized": vllm_pool(config=sized, resources={"limits": {"memory": "16Gi"}}),
        "native": {},
    }
    output = run("helm", "install", "it", CHART, "--dry-run=client", f"--set-json=verifiers={json.dumps(pools)}")
    assert [pool for pool in pools if f"verifiers.{pool} caches prefixes" in output] == ["main"]
    objects = rendered({"verifiers": pools})
    probes = [pod_and_config(objects, f"verifier-{pool}")[0]["containers"][0]["startupProbe"] for pool in pools]
    assert [probe["failureThreshold"] * probe["periodSeconds"] for probe in probes] == [1832, 2400, 1832, 1800]


def test_the_autoscaler_counts_every_gpu_of_a_verifier() -> None:
    objects = rendered({"verifiers": {"main": vllm_pool("-tp=4", scaling={"owner": "autoscaler"})}})
    assert pod_and_config(objects, "autoscaler")[1]["goals"]["verifiers"]["gpus"] == 4


@pytest.mark.parametrize("memory", ["7Gi", "7168Mi", "7.6G", 7 << 30])
def test_the_memory_limit_may_have_any_unit(memory: object) -> None:
    rendered({"verifiers": {"main": vllm_pool(resources={"limits": {"memory": memory}})}})


@pytest.mark.parametrize(
    ("pool", "message"),
    [
        (vllm_pool(device=""), "main.device: expected a GPU resource"),
        (vllm_pool("-tp", "two"), "expected a number of GPUs; got -tp two"),
        (vllm_pool("-tp=4", resources={"limits": {GPU: 2}}), f"limits: expected 4 of {GPU}, to match .*; got 2"),
        (vllm_pool(resources={"limits": {"memory": "6Gi"}}), "memory: expected at least 7Gi .*; got 6Gi"),
        (vllm_pool("-tp=4", resources={"limits": {"memory": "20G"}}), "expected at least 19Gi"),
        (vllm_pool(config={"engine": {"name": "vllm"}, "cache": {"memory_bytes": 64 << 30}}), "at least 70Gi"),
    ],
)
def test_a_pool_that_cannot_start_is_rejected(pool: Object, message: str) -> None:
    with pytest.raises(ToolError, match=message):
        rendered({"verifiers": {"main": pool}})


@pytest.mark.parametrize(
    ("models", "limit"), [({}, 0), ({"claim": "models", "fetch": False}, 0), ({"claim": "models"}, None)]
)
def test_a_cpu_pool_caches_packed_weights_only_on_a_writable_claim(models, limit):
    _, config = pod_and_config(rendered({"verifiers": {"main": {"models": models}}}), "verifier-main")
    assert config["engine"].get("weight_cache_bytes") == limit
