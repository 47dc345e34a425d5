"""A draft pool's `draftModel`."""

import pytest

from tests.deploy.helm import ToolError, named, objects_of, rendered
from tests.deploy.test_advised_settings import config_of

DIGEST = f"sha256:{64 * 'a'}"
TWO_MODELS = {"main": {"model": "a/one"}, "other": {"model": "a/two"}}


@pytest.mark.parametrize(
    ("values", "draft"),
    [
        ({"pool": {"model": "a/two"}}, {}),
        ({"verifiers": {"main": {"config": {"engine": {"model": "a/two"}}}}}, {}),
        ({"verifiers": TWO_MODELS}, {"model": "a/two"}),
        ({"verifiers": TWO_MODELS}, {"config": {"target": "a/two", "engine": {"kv_tokens": 512}}}),
    ],
)
def test_the_pool_knows_its_target_but_fetches_only_the_draft(values, draft):
    objects = rendered(values | {"drafts": {"main": {"draftModel": "demo", **draft}}})
    config = config_of(objects, "draft-main")
    assert (config["engine"]["model"], config["target"]) == ("demo", "a/two")
    assert "model" in config["drafters"]
    pod = named(objects, "Deployment")["draft-main"]["spec"]["template"]["spec"]
    assert [container["command"][-1] for container in pod["initContainers"]] == ["demo"]


def test_a_pool_with_only_an_engine_is_not_tied_to_the_default_model():
    assert "target:" not in named(objects_of("two-tenants"), "ConfigMap")["draft-qwen"]["data"]["config.yaml"]


@pytest.mark.parametrize(
    ("draft", "image"),
    [
        ({}, "/verifier:1-vllm"),
        ({"config": {"engine": {"name": "native"}}}, "/draft:1-cuda"),
        ({"draftModel": "none"}, "/draft:1"),
        ({"digest": DIGEST}, f"/draft:1-cuda@{DIGEST}"),
        ({"digest": DIGEST, "config": {"engine": {"name": "vllm"}}}, f"/verifier:1-vllm@{DIGEST}"),
        ({"device": ""}, "/draft:1"),
    ],
)
def test_a_draft_model_on_a_gpu_gets_the_vllm_image(draft, image):
    pool = {"draftModel": "demo", "device": "nvidia.com/gpu", **draft}
    objects = rendered({"image": {"tag": "1"}, "drafts": {"main": pool}})
    [container] = named(objects, "Deployment")["draft-main"]["spec"]["template"]["spec"]["containers"]
    assert container["image"].endswith(image)
    assert "paceline.draft" in container["command"]


def test_none_leaves_lookups():
    assert config_of(rendered({"pool": {"draftModel": "none"}}), "draft-main")["engine"] is None


@pytest.mark.parametrize(
    ("draft", "words"),
    [
        ({"draftModel": "demo"}, "one of a/one, a/two"),
        ({"draftModel": "auto", "model": "a/one", "device": "nvidia.com/gpu"}, "paceline plan"),
        ({"draftModel": "self", "model": "a/one", "device": "nvidia.com/gpu"}, "only on CPUs"),
        ({"draftModel": "demo", "model": "a/one", "config": {"engine": {"model": "a/small"}}}, "got both"),
        ({"config": {"engine": {"name": "vllm"}}}, "drafts.main.device: expected a GPU"),
    ],
)
def test_an_unclear_or_useless_choice_is_refused(draft, words):
    with pytest.raises(ToolError, match=words):
        rendered({"verifiers": TWO_MODELS, "drafts": {"main": draft}})
