"""Pods choose their drafter and plan their memory as ``paceline serve`` does, and all replicas agree."""

import shutil
from pathlib import Path

import pytest
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import parse
from paceline.drafters.selection import auto_model
from paceline.local import vllm_launch

from tests.deploy.helm import ToolError, rendered
from tests.deploy.plan_kit import DSPARK, EIGHT_B, SEVENTY_B, SIBLING, WEIGHTS, WITH_HEAD, WITHOUT_HEAD
from tests.deploy.plan_kit import site_fixture as site_fixture  # noqa: PLC0414
from tests.deploy.test_vllm_pools import GPU, vllm_pool
from tests.models.test_mtp_head import Head, hybrid_model, save
from tests.unit.local.gpu_kit import card
from tests.unit.local.test_published_drafters import publish, write_4_bit_target

ROOMY = {"resources": {"limits": {"memory": "100Gi"}}}
READ_TOKENIZER = """
import sys
from paceline.common.config.draft import DraftConfig
from paceline.draft.assembly import assemble
assemble(DraftConfig(engine={"model": "fake:"}, target=sys.argv[1]), print)
"""


def vllm_args(site, objects):
    return site.start(objects, "verifier-main")["engine"]["vllm"]["args"]


def test_replicas_get_the_same_settings_whatever_memory_is_free(site):
    objects = rendered({"pool": {"model": EIGHT_B, "device": GPU}})
    site.has_downloaded(EIGHT_B, DSPARK)
    site.has_gpus(card(80))
    args = vllm_args(site, objects)
    assert (vllm_launch.head_model(args), vllm_launch.context_length(args)) == (DSPARK, None)
    site.has_gpus(card(80, used_mib=60_000))
    assert vllm_args(site, objects) == args


def test_a_small_gpu_measures_its_context_and_gets_no_head_that_does_not_fit(site):
    site.has_downloaded(EIGHT_B, DSPARK)
    site.has_gpus(card(24))
    args = vllm_args(site, rendered({"pool": {"model": EIGHT_B, "device": GPU}}))
    assert not vllm_launch.configures_head(args)
    assert not vllm_launch.is_given(args, "--max-model-len")  # an estimate could keep vLLM from starting


def test_a_pool_may_keep_the_unrounded_context_length(site):
    site.has_downloaded(EIGHT_B, DSPARK)
    site.has_gpus(card(24))
    objects = rendered({"verifiers": {"main": vllm_pool("--max-model-len=auto", model=EIGHT_B)}})
    assert "--max-model-len=auto" in vllm_args(site, objects)


def test_mtp_means_the_models_own_head_and_no_password_is_written(site):
    values = {"verifiers": {"main": vllm_pool("-tp=4")}, "redis": {"mode": "trial"}}
    site.has_downloaded(WITH_HEAD)
    site.has_gpus(*[card(80)] * 4)
    config = site.start(rendered(values | {"pool": {"model": WITH_HEAD, "drafter": {"kind": "mtp"}}}), "verifier-main")
    assert config["engine"]["vllm"]["args"][:2] == ["-tp=4", "--spec-method=mtp"]
    assert config["cache"]["redis"] == "unexpanded"
    with pytest.raises(ToolError, match=r"leave drafter\.kind out"):
        vllm_args(site, rendered(values | {"pool": {"model": EIGHT_B, "drafter": {"kind": "mtp"}}}))


@pytest.mark.parametrize("pool", [{"device": GPU}, ROOMY])
def test_a_model_that_is_too_large_is_refused_before_its_download(site, pool):
    site.has_gpus(card(80))
    with pytest.raises(ToolError, match=f"memory.*`paceline plan {SEVENTY_B}"):
        site.start(rendered({"pool": {"model": SEVENTY_B, **pool}}), "verifier-main")
    assert WEIGHTS not in site.hub.downloads


def test_an_outage_fails_the_pod_but_a_refusal_skips_the_drafter(site):
    objects = rendered({"pool": {"model": EIGHT_B, "device": GPU}})
    site.has_downloaded(EIGHT_B)
    site.has_gpus(card(80))
    site.hub.is_down = True
    with pytest.raises(ToolError, match="try again, or use draftModel: none"):
        vllm_args(site, objects)
    site.hub.is_down = False
    site.hub.repositories[DSPARK].gated = True
    assert not vllm_launch.configures_head(vllm_args(site, objects))
    offline = {"model": EIGHT_B, "device": GPU, "models": {"claim": "m", "fetch": False}}
    assert not vllm_launch.configures_head(vllm_args(site, rendered({"pool": offline})))


@pytest.mark.parametrize(("memory", "model_id"), [("6Gi", SIBLING), ("512Mi", None)])
def test_a_draft_pod_takes_a_model_that_fits_it_without_the_targets_weights(site, memory, model_id):
    site.has_downloaded(SIBLING)
    draft = {"resources": {kind: {"memory": memory} for kind in ("requests", "limits")}}
    objects = rendered({"pool": {"model": WITHOUT_HEAD, **ROOMY}, "drafts": {"main": draft}})
    engine = parse(DraftConfig, site.start(objects, "draft-main")).loaded_engine
    assert (engine and engine.model_id) == model_id
    assert WEIGHTS not in site.hub.downloads


def test_both_pools_take_the_models_own_head_on_cpus(site, tmp_path):
    model = hybrid_model("qwen3_5")
    folder = str(save(model, tmp_path / "model", Head(model)))
    objects = rendered({"pool": {"model": folder}})
    assert site.start(objects, "verifier-main")["projectors"] == [folder]
    assert auto_model(parse(DraftConfig, site.start(objects, "draft-main"))) == "mtp"


def test_both_pools_import_the_same_published_drafter_for_a_gguf_name(site, tmp_path):
    file = tmp_path / "Qwen3-8B-Q4_0.gguf"
    model = write_4_bit_target(file)
    published = publish(tmp_path / "published", model, model.lm_head.weight.data)
    site.hub.add(DSPARK, {path.name: path.read_bytes() for path in published.iterdir()})
    site.hub.add(f"{EIGHT_B}-GGUF", {file.name: file.read_bytes()})
    objects = rendered({"pool": {"model": f"{EIGHT_B}-GGUF:Q4_0"}})
    (projector,) = site.start(objects, "verifier-main")["projectors"]
    site.use_new_disk()
    checkpoint = site.start(objects, "draft-main")["hidden"]["checkpoint"]
    assert Path(checkpoint, "model.safetensors").read_bytes() == Path(projector, "model.safetensors").read_bytes()


def test_an_offline_draft_worker_needs_only_the_targets_tokenizer(site, monkeypatch):
    site.values(f"{EIGHT_B} --gpu l4")  # downloads what a draft worker does
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert "drafter model" in site.python("-c", READ_TOKENIZER, EIGHT_B)
    (folder := site.folder / "tokenizer").mkdir()
    shutil.copy(next(site.disk.rglob("tokenizer.json")), folder)
    assert "drafter model" in site.python("-c", READ_TOKENIZER, str(folder))
