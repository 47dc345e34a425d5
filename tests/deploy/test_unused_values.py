"""Helm's notes name the values that have no effect, and the chart refuses malformed ones."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.deploy.helm import EXAMPLES, ToolError, installation, rendered, unused_in, values_of
from tests.deploy.test_chart import ALL_ON, different_value, with_value
from tests.deploy.test_vllm_pools import GPU
from tools.docs import chart

LEAVES = {".".join(path): default for path, _, default in chart.fields() if not isinstance(default, chart.Group)}
LEAVES |= {
    pool + path.removeprefix("pool"): default
    for pool in ("verifiers.main", "drafts.main")
    for path, default in LEAVES.items()
    if path.startswith("pool.")
}
AUTOSCALED = {"pool": {"scaling": {"owner": "autoscaler"}}}
ON_GPU = {"pool": {"model": "Qwen/Qwen3-8B", "device": GPU}}
OWN_VALUES = {"model": "a/b", "startupSeconds": 900, "env": [{"name": "A"}], "scaling": {"replicas": 2}}
SINGLE_POD = {"claim": "m", "accessMode": "ReadWriteOncePod"}


def unused(values):
    return unused_in(installation(values)[1])


def values_from(settings):
    values = {}
    for path, value in settings.items():
        values = with_value(values, path, value)
    return values


@pytest.mark.parametrize(
    ("values", "prefixes"),
    [
        pytest.param({}, "", id="defaults"),
        pytest.param(ALL_ON, "", id="all on"),
        pytest.param(ON_GPU | {"verifiers": {"main": {"models": SINGLE_POD}}}, "pool verifiers drafts", id="GPU"),
        pytest.param({"verifiers": {"main": OWN_VALUES}, "drafts": {"main": OWN_VALUES}}, "pool", id="overridden"),
        pytest.param({"drafts": {"main": None}}, "pool", id="no drafts"),
        pytest.param(AUTOSCALED, "pool.scaling verifiers.main.scaling autoscaler", id="autoscaler"),
        pytest.param({"router": {"mode": "rayservice", "scaling": {"min": 3}}}, "router", id="Ray"),
        pytest.param({"router": {"mode": "rayservice", "ray": {"redisAddress": "r:1"}}}, "router.ray", id="Ray, Redis"),
        pytest.param({"learn": {"enabled": True, "claim": "c"}}, "learn", id="learner"),
        pytest.param(
            {"redis": {"mode": "none"}, "state": {"mode": "external", "urlSecret": "s"}}, "redis state", id="no Redis"
        ),
        pytest.param({"networkPolicy": {"enabled": False}}, "networkPolicy", id="no policies"),
    ],
)
def test_every_value_changes_an_object_or_is_named_or_refused(values, prefixes):
    values = values | {"existingSecret": "the-same-each-time"}
    before, _ = installation(values)

    def is_ignored(path):
        value = different_value(values, tuple(path.split(".")), LEAVES[path])
        changed = with_value(values, path, value)
        if changed == values or value == LEAVES[path]:  # another of the cases changes it
            return False
        try:
            after, notes = installation(changed)
        except ToolError as error:
            return ": expected " not in str(error)  # a crash is no refusal
        return after == before and not any(f"{name}.".startswith(f"{path}.") for name in unused_in(notes))

    # `planned` holds suggestions for a later autoscaler, and `learn.pool` may confirm the chart's own choice.
    paths = [path for path in LEAVES if ".planned." not in path and path != "learn.pool"]
    paths = [path for path in paths if path.startswith(tuple(prefixes.split(" ")))]
    with ThreadPoolExecutor(2) as threads:
        assert [path for path, ignored in zip(paths, threads.map(is_ignored, paths), strict=True) if ignored] == []


@pytest.mark.parametrize("example", EXAMPLES)
def test_the_examples_have_no_unused_values(example):
    assert unused(values_of(example)) == {}


@pytest.mark.parametrize(
    ("context", "path", "value", "reason"),
    [
        ({}, "autoscaler.config.goals.ttft_ms", 500, "no pool's scaling.owner is autoscaler"),
        ({}, "pool.scaling.max", 8, "scaling.owner is fixed"),
        (AUTOSCALED, "pool.scaling.replicas", 1, "scaling.owner is autoscaler"),
        ({}, "pool.strategy.maxSurge", 0, "only type and rollingUpdate"),
        ({}, "router.resources.memory", "4Gi", "belongs in resources.requests"),
        ({}, "router.tlsServerName", "llm", "router.tlsSecret is empty"),
        ({}, "learn.device", "gpu", "learn.enabled is false"),
        ({}, "drafts.main.device", "gpu", "names no draft model"),
        ({}, "drafts.main.model", "a/small", "goes in draftModel"),
        ({"jaeger": {"enabled": False}, "monitoring": {"otlpEndpoint": "http://c"}}, "jaeger.enabled", True, "instead"),
        ({"verifiers": {"main": {"config": {"engine": {"model": "a/b"}}}}}, "pool.model", "a/c", "engine.model over"),
        ({"pool": {"drafter": {"checkpoint": "/d"}}}, "pool.draftModel", "auto", "names a drafter"),
        ({"pool": {"models": {"claim": "m", "fetch": False}}}, "pool.models.tokenSecret", "t", "fetch is false"),
        (
            ON_GPU | {"verifiers": {"main": {"config": {"engine": {"name": "vllm"}}}}},
            "verifiers.main.config.step_tokens",
            64,
            "runs vLLM",
        ),
        (
            AUTOSCALED | {"autoscaler": {"config": {"goals": {"verifiers": {"max": 40}}}}},
            "verifiers.main.scaling.max",
            2,
            "goals.verifiers.max overrides it with 40",
        ),
    ],
)
def test_the_notes_say_why_a_value_has_no_effect(context, path, value, reason):
    ((name, said),) = unused(with_value(context, path, value)).items()
    assert name == path
    assert reason in said


def test_a_value_that_one_pool_overrides_is_named_for_that_pool():
    values = {"pool": {"tolerations": [{"key": "a"}]}, "verifiers": {"main": {"tolerations": [{"key": "b"}]}}}
    assert unused(values) == {"pool.tolerations in verifiers.main": "verifiers.main.tolerations overrides it"}


@pytest.mark.parametrize(
    ("path", "value"),
    [
        *(("image.repository", text) for text in ("", None, "$REPOSITORY", "REPOSITORY/X", "https://r/p", "r/p/")),
        *(("image.repository", text) for text in ("r/p:1", "/p", "r/a b")),
        *(("image.tag", text) for text in ("v 1", ":1", "1.0+a", "a/b")),
        *(("pool.device", text) for text in ("gpu", "cuda", "cpu", "nvidia.com/gpu=1", "nvidia.com/")),
        *(
            ("pool.model", text)
            for text in ("Qwen 3", "", None, "Qwen3-8B", "Qwen/Qwen 3", "qwen3:8b", "s3://bucket/model")
        ),
        ("verifiers.main.model", "Qwen3"),
        ("verifiers.main.config.engine.model", "Qwen 3"),
        ("drafts.main.draftModel", "Qwen 3"),
        ("pool.drafter.checkpoint", "eagle3"),
        ("pool.resources.limits.memory", "16GB"),
        ("router.resources.requests.cpu", "two"),
        ("pool.strategy.type", "recreate"),
        ("pool.strategy.rollingUpdate.maxSurge", -1),
        ("pool.models.claim", "My Models"),
        ("existingSecret", "api_keys"),
        ("router.config.health_port", 9003),
        ("ingress.host", "https://llm.example.com"),
        ("monitoring.otlpEndpoint", "collector:4317"),
    ],
)
def test_a_malformed_value_is_refused(path, value):
    with pytest.raises(ToolError, match=rf"{re.escape(path)}: expected .*; got "):
        rendered(with_value({}, path, value))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"pool.strategy.rollingUpdate.maxSurge": 0}, "maxUnavailable: expected 1 or more"),
        ({"router.strategy.rollingUpdate.maxSurge": "0%"}, "router.strategy.rollingUpdate.maxUnavailable"),
        ({"verifiers.main.scaling.min": 3, "pool.scaling.max": 2}, "verifiers.main.scaling.min: expected at most"),
        ({"pool.scaling.owner": "autoscaler", "autoscaler.config.goals.verifiers.min": 9}, "at most the max, 8; got 9"),
        ({"redis.image": ""}, "redis.image: expected an image"),
        ({"learn.enabled": True, "learn.device": "gpu"}, "learn.device: expected a device resource"),
    ],
)
def test_values_that_cannot_work_together_are_refused(settings, words):
    with pytest.raises(ToolError, match=words):
        rendered(values_from(settings))


@pytest.mark.parametrize(
    "settings",
    [
        *({"image.repository": text} for text in ("localhost:5000", "Registry.example.com/a__b/c-d")),
        *({"pool.model": text} for text in ("a/b:Q4_K_M@main", "https://huggingface.co/a/b", "demo@layers=2")),
        {"pool.model": "/models/my model.gguf", "pool.models.claim": "m"},
        {"pool.model": "qwen3:0.6b", "pool.env": [{"name": "OLLAMA_MODELS", "value": "/models"}]},
        {"pool.resources.requests.cpu": 0.5, "pool.resources.limits.memory": 8589934592},
        {"pool.strategy.type": "Recreate", "pool.strategy.rollingUpdate.maxSurge": 0},
        {"ingress.host": "*.example.com"},
        {"ingress": None, "gateway": None, "learn": None, "autoscaler": None},
        {"drafts.main.model": "", "pool.drafter.checkpoint": "/drafter"},
    ],
)
def test_unusual_values_that_work_are_accepted(settings):
    rendered(values_from(settings))


@pytest.mark.parametrize(
    ("settings", "need"),
    [
        ({}, ["a spare GPU"]),
        ({"config.engine.vllm.args": ["-tp=4"]}, ["4 spare GPUs on one node"]),
        ({"strategy.rollingUpdate": {"maxSurge": "25%"}}, ["a spare GPU"]),
        ({"strategy.rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}, []),
        ({"strategy.type": "Recreate"}, []),
        ({"models": SINGLE_POD}, []),
    ],
)
def test_the_notes_say_if_an_upgrade_needs_spare_gpus(settings, need):
    _, notes = installation(ON_GPU | {"verifiers": {"main": values_from(settings)}})
    assert re.findall(r"needs (.*) for an upgrade", notes) == need
