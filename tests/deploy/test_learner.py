"""The chart's `learn` values."""

import json

import pytest
import yaml
from paceline.common.config.draft import DraftConfig
from paceline.common.config.learner import LearnerConfig
from paceline.common.config.loading import parse
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import VerifierConfig

from tests.deploy import helm
from tests.deploy.helm import Object, ToolError, manifest, named, objects_of, pod_specs, rendered, values_of
from tests.deploy.test_advised_settings import config_of

SMALL = {"draftModel": "a/small"}
TWO_MODELS = {"main": {"model": "a/one"}, "other": {"model": "a/two"}}


def learning(values: Object, **learn: object) -> list[Object]:
    return rendered(values | {"learn": {"enabled": True, **learn}})


def learner_of(objects: list[Object]) -> LearnerConfig:
    return parse(LearnerConfig, config_of(objects, "learner"))


def shared_mounts(objects: list[Object]) -> list[tuple[str, str, bool]]:
    """Return the container, claim and read-only flag of every mount that holds the learner's folder."""
    return sorted(
        (container["name"], volume["persistentVolumeClaim"]["claimName"], mount["readOnly"])
        for pod in pod_specs(objects)
        for container in pod["containers"]
        for mount in container.get("volumeMounts", ())
        for volume in pod.get("volumes", ())
        if volume["name"] == mount["name"] and learner_of(objects).folder.startswith(mount["mountPath"] + "/")
    )


def test_disabled_learning_leaves_no_trace():
    values = {"existingSecret": "keys"}
    text = manifest(values | {"learn": {"claim": "data", "config": {"tenants": ["*"]}}})
    assert text == manifest(values | {"learn": None})
    assert "learn" not in text
    assert "initial_projector" not in text


def test_one_value_starts_a_learner_for_a_first_drafter():
    objects = learning({})
    learner, draft = learner_of(objects), parse(DraftConfig, config_of(objects, "draft-main"))
    assert (learner.tenants, learner.checkpoint, learner.max_bytes) == ((), "", LearnerConfig().max_bytes)
    assert parse(RouterConfig, config_of(objects, "router")).learn_folder == draft.learn_folder == learner.folder
    assert draft.hidden.target == learner.engine.model == "demo"
    assert parse(VerifierConfig, config_of(objects, "verifier-main")).initial_projector
    claim = named(objects, "PersistentVolumeClaim")["learner"]
    assert claim["spec"] == {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "50Gi"}}}
    name = claim["metadata"]["name"]
    assert shared_mounts(objects) == [("draft", name, True), ("learner", name, False), ("router", name, False)]


def test_the_learner_runs_alone_without_secrets_or_ingress():
    deployment = named(objects_of("learn"), "Deployment")["learner"]["spec"]
    assert (deployment["replicas"], deployment["strategy"]) == (1, {"type": "Recreate"})
    assert "secret" not in str(deployment)
    policy = named(objects_of("learn"), "NetworkPolicy")["learner"]["spec"]
    assert (policy["podSelector"], policy["ingress"]) == (deployment["selector"], [])


def test_the_notes_say_how_to_opt_in_and_name_the_folder():
    output = helm.run("helm", "install", "it", helm.CHART, "--dry-run=client", "--set=learn.enabled=true")
    notes = output.partition("NOTES:")[2]
    assert "learn.config.tenants=" in notes
    assert f"it-paceline-learner -- paceline learn status --folder {learner_of(learning({})).folder}\n" in notes


@pytest.mark.parametrize(
    ("values", "learn", "expected"),
    [
        ({}, {}, ["learn.storageClass"]),
        ({}, {"storageClass": "nfs"}, []),
        (values_of("qwen3-dspark"), {"claim": "data"}, ["learn.device"]),
        (values_of("qwen3-dspark"), {"claim": "data", "device": "nvidia.com/gpu"}, []),
        (values_of("qwen3-dspark"), {"claim": "data", "resources": {"limits": {"memory": "64Gi"}}}, []),
    ],
)
def test_the_notes_warn_of_defaults_that_may_not_work(values, learn, expected):
    given = json.dumps(values | {"learn": {"enabled": True, **learn}})
    output = helm.run("helm", "install", "it", helm.CHART, "--dry-run=client", "--values=-", stdin=given)
    notes = output.partition("NOTES:")[2]
    assert [remedy for remedy in ("learn.storageClass", "learn.device") if remedy in notes] == expected


def test_a_draft_model_is_fine_tuned_without_the_targets_weights_or_a_change_to_verifiers():
    values = {"drafts": {"main": {"draftModel": "a/small", "models": {"claim": "drafts"}}, "lookups": {}}}
    objects = learning(values)
    learner, deployments = learner_of(objects), named(objects, "Deployment")
    assert (learner.draft_model, learner.folder) == ("a/small", learner_of(learning({})).folder)
    assert config_of(objects, "draft-main")["learn_folder"] == learner.folder
    for name in ("verifier-main", "draft-lookups"):
        assert config_of(objects, name) == config_of(rendered(values), name)
    for name in ("learner", "draft-main"):
        [pod] = pod_specs(deployments[name])
        assert [container["command"][-1] for container in pod["initContainers"]] == ["a/small"]
        assert {"name": "models", "persistentVolumeClaim": {"claimName": "drafts"}} in pod["volumes"]


@pytest.mark.parametrize(
    ("drafts", "config", "expected"),
    [
        ({"main": {"config": {"engine": {"model": "a/small"}}}}, {}, "a/small"),
        ({"main": {"draftModel": "self"}}, {}, ""),
        ({"main": SMALL}, {"draft_model": ""}, ""),
        ({"main": SMALL | {"drafter": {"checkpoint": "/d"}}}, {}, ""),
        ({"main": SMALL | {"drafter": {"checkpoint": "/d"}, "config": {"auto_model": "model"}}}, {}, "a/small"),
        ({"main": SMALL, "other": {"draftModel": "a/tiny"}}, {}, ""),
        ({"main": SMALL, "other": {"draftModel": "a/tiny"}}, {"draft_model": "a/tiny"}, "a/tiny"),
    ],
)
def test_the_learner_trains_what_the_pools_draft_with(drafts, config, expected):
    assert learner_of(learning({"drafts": drafts}, config=config)).draft_model == expected


def test_ray_routers_share_an_existing_claim():
    objects = learning(values_of("rayservice"), claim="data")
    serve = yaml.safe_load(named(objects, "RayService")["router"]["spec"]["serveConfigV2"])
    assert serve["applications"][0]["deployments"][0]["user_config"]["learn_folder"] == learner_of(objects).folder
    assert ("router", "data", False) in shared_mounts(objects)
    assert not named(objects, "PersistentVolumeClaim")


@pytest.mark.parametrize(("device", "variant"), [("", ""), ("nvidia.com/gpu", "-cuda")])
def test_the_learner_loads_the_models_of_vllm_verifiers_natively(device, variant):
    objects = learning(values_of("qwen3-dspark") | {"image": {"tag": "1"}}, device=device)
    learner = learner_of(objects)
    assert (learner.checkpoint, learner.engine.device) == ("/models/Qwen3-8B-dspark", "cuda" if device else "cpu")
    assert config_of(objects, "verifier-main") == config_of(objects_of("qwen3-dspark"), "verifier-main")
    [pod] = pod_specs(named(objects, "Deployment")["learner"])
    assert {"name": "models", "persistentVolumeClaim": {"claimName": "models"}} in pod["volumes"]
    assert pod["containers"][0]["image"].endswith(f"/verifier:1{variant}")
    assert pod["containers"][0]["resources"] == {
        "requests": {"cpu": "100m", "memory": "24Gi"},
        "limits": {"memory": "24Gi"} | ({device: "1"} if device else {}),
    }


def test_an_eagle3_drafter_is_not_fine_tuned():
    objects = learning({"pool": {"drafter": {"checkpoint": "/e"}}, "drafts": {"main": {"drafter": {"kind": "eagle3"}}}})
    assert learner_of(objects).checkpoint == ""
    assert config_of(objects, "verifier-main")["initial_projector"]


def test_the_folder_changes_only_with_the_target_or_checkpoint():
    engine = {"model": "a/one", "model_id": "one", "weights": "int8", "dtype": "float32"}
    other = learner_of(learning({"verifiers": {"main": {"config": {"engine": engine}}}}))
    assert other.engine.model_dump(include=set(engine)) == engine
    folder = learner_of(learning({})).folder
    assert len({folder, other.folder, learner_of(objects_of("learn")).folder}) == 3
    same = learning({"verifiers": {"more": {}}}, config={"tenants": ["a"], "engine": {"threads": 8}})
    assert learner_of(same).folder == folder


def test_only_the_pools_of_the_chosen_target_take_part():
    objects = learning({"verifiers": TWO_MODELS | {"more": {"model": "a/two"}}, "drafts": TWO_MODELS}, pool="other")
    keys = {"learn_folder", "initial_projector"}
    changed = {name for name in named(objects, "Deployment") if keys & set(config_of(objects, name))}
    assert changed == {"router", "draft-other", "verifier-other", "verifier-more"}
    assert [name for name, *_ in shared_mounts(objects)] == ["draft", "learner", "router"]


@pytest.mark.parametrize(
    ("values", "learn", "words"),
    [
        ({"verifiers": TWO_MODELS}, {}, "learn.pool: .* one of main, other"),
        ({}, {"pool": "mian"}, 'one of main; got "mian"'),
        ({"verifiers": TWO_MODELS}, {"pool": "other"}, "a pool with `model: a/two`"),
        ({"verifiers": {"main": {"model": "/models/a", "models": {"claim": "m"}}}}, {}, "drafts.main.models.claim"),
        (values_of("deepseek-v3"), {}, "without a vLLM head"),
        ({"drafts": {"main": SMALL}}, {"config": {"draft_model": "a/smal"}}, "the draft model of a pool"),
        ({}, {"config": {"max_bytes": 50 << 30}}, "learn.gib: expected more"),
        ({}, {"config": {"tenant": ["a"]}}, "'tenant' not allowed"),
    ],
)
def test_a_setup_that_cannot_learn_is_refused(values, learn, words):
    with pytest.raises(ToolError, match=words):
        learning(values, **learn)
