"""``paceline plan`` writes values that the chart accepts. tests/vllm also passes them through vLLM's parser."""

import pytest
from paceline.local import vllm_launch

from tests.deploy.helm import ToolError, named, rendered
from tests.deploy.plan_kit import DSPARK, EAGLE3, EIGHT_B, SEVENTY_B, SIBLING, WEIGHTS, WITH_HEAD, WITHOUT_HEAD, pod_of
from tests.deploy.plan_kit import site_fixture as site_fixture  # noqa: PLC0414
from tests.deploy.test_advised_settings import config_of
from tests.deploy.test_vllm_pools import GPU
from tests.unit.local.gpu_kit import write_qwen3


def resources_of(objects, name):
    return pod_of(objects, name)["containers"][0]["resources"]


def gib(quantity):
    return int(quantity.removesuffix("Gi"))


@pytest.mark.parametrize(
    ("model", "options", "gpus", "method", "head"),
    [
        (EIGHT_B, "--gpu l40s", 1, "dspark", DSPARK),
        (EIGHT_B, "--gpu l4 --max-model-len 40960 --draft-model none", 2, None, ""),
        (WITH_HEAD, "--gpu h100-sxm", 4, "mtp", ""),
        (SEVENTY_B, "--gpu h100-sxm", 2, "eagle3", EAGLE3),  # the head would not fit in 80 decimal GB
        (SEVENTY_B, "--gpu h200", 2, "eagle3", EAGLE3),  # one holds the weights, and hardly any KV cache
        (SEVENTY_B, "--gpu h200 -- --quantization=fp8", 1, "eagle3", EAGLE3),
    ],
)
def test_a_verifier_gets_enough_gpus_and_disk_and_its_head(site, *, model, options, gpus, method, head):
    objects = rendered(site.values(f"{model} {options}"))
    args = config_of(objects, "verifier-main")["engine"]["vllm"]["args"]
    resources = resources_of(objects, "verifier-main")
    assert resources["limits"][GPU] == str(gpus)
    assert gib(resources["requests"]["ephemeral-storage"]) << 30 > site.hub.repositories[model].claimed_sizes[WEIGHTS]
    assert (vllm_launch.value_of(args, "--spec-method"), vllm_launch.head_model(args)) == (method, head)
    assert GPU not in resources_of(objects, "draft-main")["limits"]
    assert WEIGHTS not in site.hub.downloads


@pytest.mark.parametrize(
    ("options", "kv_gib", "redis_mib"),
    [
        ("--gpu h100-sxm", 53, 32768),
        ("--gpu h100-sxm -- -tp=2 --kv-cache-memory-bytes=10G", 20, 20480),
        ("--gpu h100-sxm -- --no-enable-prefix-caching", 0, 4096),
    ],
)
def test_a_verifier_has_host_memory_for_twice_its_kv_cache(site, options, kv_gib, redis_mib):
    values = site.values(f"{EIGHT_B} --draft-model none {options}")
    objects = rendered(values)
    limits = resources_of(objects, "verifier-main")["limits"]
    tier_gib = gib(limits["memory"]) - 4 - 12 * int(limits[GPU])
    assert 2 * kv_gib <= tier_gib <= 2.4 * kv_gib
    (redis,) = named(objects, "StatefulSet")["redis"]["spec"]["template"]["spec"]["containers"]
    assert f"{redis_mib}mb" in redis["command"]


def test_a_model_without_a_head_gets_a_draft_pool_on_gpus_and_replicas_for_the_load(site):
    objects = rendered(site.values(f"{WITHOUT_HEAD} --gpu h200 --requests 90"))
    assert config_of(objects, "draft-main")["engine"]["model"] == SIBLING
    assert resources_of(objects, "draft-main")["limits"][GPU] == "1"
    assert named(objects, "Deployment")["verifier-main"]["spec"]["replicas"] == 5


def test_on_cpus_both_pools_have_the_memory_to_import_a_published_drafter(site):
    objects = rendered(site.values(EIGHT_B))
    for name in ("verifier-main", "draft-main"):
        assert gib(resources_of(objects, name)["limits"]["memory"]) >= 23
        assert pod_of(objects, name)["initContainers"][0]["name"] == "plan"


def test_a_local_model_is_read_from_a_claim(site, tmp_path):
    objects = rendered(site.values(f"{write_qwen3(tmp_path / 'ours', '8B')} --gpu l4"))
    assert config_of(objects, "verifier-main")["engine"]["model"] == "/models/ours"


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (f"{WITH_HEAD} --gpu l4", "it would fit with `-- --quantization=fp8`"),
        (f"{SEVENTY_B} --gpu h100-sxm -- -tp=1", "--tensor-parallel-size=2"),
        (f"{EIGHT_B} --gpu l4 --max-model-len 100000", "40,?960"),
        (f"{EIGHT_B} -- -tp=2", "require --gpu"),
    ],
)
def test_what_cannot_work_is_refused_with_a_remedy(site, line, words):
    with pytest.raises(ToolError, match=words):
        site.values(line)
