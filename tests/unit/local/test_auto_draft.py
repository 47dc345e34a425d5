"""``--draft-model auto``. The models are sparse files with the sizes of real ones, and are never loaded."""

import hashlib
import json
import os
import re
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import yaml
from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint.adapter import AdapterConfig, read_adapter
from paceline.engine.loader.footprint import footprint
from paceline.local.adapted_drafts import install_adapted, target_folder
from paceline.local.auto_draft import choose_draft, is_choice_open
from paceline.local.catalogue import GENERAL_DRAFT, Shape, draft_models
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.local.draft_ranking import DraftOption, arithmetic_speed, estimate, rank_drafts, step_seconds
from paceline.local.gpu.own_head import find_own_head
from paceline.local.memory import plan_memory
from paceline.local.spec import SHIPPED, Configurations
from safetensors.numpy import save_file

from tests.support.mock_hub import mock_hub
from tests.unit.cli.cli_scripted import service_commands

GIB = 1 << 30
SMOLLM3 = Shape(3075, 36, 512)
SMALL_FILES = {"config.json": b"{}", "tokenizer.json": b"{}", "model.safetensors": b"weights"}


def write_model(folder, shape, **config):
    folder.mkdir(parents=True)
    dimensions = {"num_hidden_layers": shape.layers, "num_key_value_heads": 1, "head_dim": shape.key_width}
    (folder / "config.json").write_text(json.dumps(dimensions | config))
    with (folder / "model.safetensors").open("wb") as sparse:
        sparse.truncate(2 * shape.millions * 10**6)
    return str(folder)


@pytest.fixture
def spec(tmp_path, monkeypatch):
    """The defaults of `paceline up` for a local 3B model, on a machine that has no other model."""
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    model = write_model(tmp_path / "SmolLM3-3B", SMOLLM3)
    return ClusterSpec(model=model, draft_model="auto", draft_model_is_default=True, threads=2)


@pytest.fixture
def general(spec):
    return write_model(resolver.demo_folder(), GENERAL_DRAFT.shape)


def choose(spec, gib=64):
    """Return the draft worker's configuration and everything that the user is told."""
    lines, target = [], resolver.locate(spec.model)
    assert is_choice_open(spec)
    choice = choose_draft(spec, target, int(gib * GIB), lines.append)
    plan_memory(choice.spec, {spec.model: target, **choice.fetched}, int(gib * GIB))
    return Configurations(choice.spec).draft, "\n".join([*lines, choice.summary])


@pytest.mark.parametrize(
    ("shape", "weights", "rows", "measured_ms"),
    [
        (SMOLLM3, "", 1, 193),  # these three: the matmuls alone, on Zen 3
        (SMOLLM3, "", 4, 218),
        (SMOLLM3, "", 8, 294),
        (SMOLLM3, "int4", 1, 65),  # these three: whole steps of a Q4_K_M file
        (SMOLLM3, "int4", 8, 186),
        (SMOLLM3, "int4", 16, 350),
    ],
)
def test_step_times_are_near_those_measured_on_two_cores(shape, weights, rows, measured_ms):
    assert 1e3 * step_seconds(shape.footprint("bfloat16", weights), 2, rows) == pytest.approx(measured_ms, rel=0.15)


@pytest.mark.parametrize(
    ("model", "shape", "weights", "best"),
    [
        ("HuggingFaceTB/SmolLM2-1.7B-Instruct", Shape(1711, 24, 2048), "", ["demo"]),
        ("HuggingFaceTB/SmolLM2-360M-Instruct", Shape(362, 32, 320), "int4", []),
        ("Qwen/Qwen3-8B", Shape(8191, 36, 1024), "", ["Qwen/Qwen3-0.6B"]),
        ("meta-llama/Llama-3.3-70B-Instruct", Shape(70554, 80, 1024), "int4", ["meta-llama/Llama-3.2-1B-Instruct"]),
        ("meta-llama/Llama-3.2-3B-Instruct", Shape(3213, 28, 1024), "int4", ["demo"]),  # its sibling is too slow
        ("openai-community/gpt2", Shape(124, 12, 768), "", []),
    ],
)
def test_the_best_draft_depends_on_both_sizes(model, shape, weights, best):
    options = [DraftOption(one.model, one.kind, one.shape.footprint("bfloat16", "int8")) for one in draft_models(model)]
    ranked = rank_drafts(shape.footprint("bfloat16", weights), options, target_threads=2, draft_threads=2)
    assert [item.option.model for item in ranked[:1]] == best


def test_the_catalogue_and_the_files_give_the_same_size(general):
    from_files = footprint(resolver.locate(general), "float32", "int8")
    listed = GENERAL_DRAFT.shape.footprint("float32", "int8")
    assert (listed.weights, listed.kv_per_token) == (from_files.weights, from_files.kv_per_token)


@pytest.mark.parametrize("threads", [1, 2, 8, 16])
@pytest.mark.parametrize("weights", [None, "w8a8", "int4"])
def test_a_model_without_siblings_gets_the_general_draft(spec, general, weights, threads):
    draft, told = choose(replace(spec, weights=weights, threads=threads))
    assert (draft.engine.model, draft.engine.model_id, draft.target) == (general, names.DEMO_MODEL_ID, spec.model)
    assert told.startswith("SmolLM2-135M-Instruct, a small general model: its step takes about")


def test_a_server_reads_a_small_target_too_fast_for_a_draft_model(spec, general):
    draft, told = choose(replace(spec, weights="int4", threads=64))
    assert draft.engine is None
    assert "steps are too short" in told


def write_adapter(folder, base, accepted_length):
    """Its merged copy exists already, since sparse files cannot be merged."""
    content = str(accepted_length).encode()
    digest = hashlib.sha256(content).hexdigest()
    config = AdapterConfig(base="demo", base_fingerprint="", weights_sha256=digest, accepted_length=accepted_length)
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(config.model_dump_json())
    (folder / "model.safetensors").write_bytes(content)
    resolver.merged_folder(config).symlink_to(base)
    return folder


def printed_gain(told):
    return float(re.search(r"estimated (\S+) times", told)[1])


def test_chat_models_of_other_families_get_the_bundled_adapter(spec, general, tmp_path):
    spec = replace(spec, threads=8, weights="w8a8")  # with the defaults, both estimates round to the same tenth

    def chosen_for(name):
        model = write_model(tmp_path / name, SMOLLM3)
        (tmp_path / name / "chat_template.jinja").write_text("{{ messages }}")
        draft, told = choose(replace(spec, model=model))
        return draft.engine.model_id, printed_gain(told)

    resolver.merged_folder(read_adapter(names.GENERAL_ADAPTER)).symlink_to(general)
    untuned_gain = printed_gain(choose(spec)[1])
    assert chosen_for("other") == ("SmolLM2-135M-Instruct-general", untuned_gain)
    assert chosen_for("SmolLM3-3B-chat")[1] > untuned_gain
    assert chosen_for("SmolLM2-1.7B-Instruct")[0] == names.DEMO_MODEL_ID


def test_the_newest_intact_adapted_draft_is_chosen(spec, general, tmp_path):
    spec = replace(spec, model=write_model(tmp_path / "small", Shape(700, 2, 64)))
    target, base = resolver.locate(spec.model), resolver.locate("demo")
    assert "at an assumed acceptance rate" in choose(spec)[1]
    installed = []
    for length in (2, 3, 4):
        installed.append(install_adapted(target, base, write_adapter(target_folder(target) / "new", general, length)))
        os.utime(installed[-1], (length, length))
    oldest, previous, newest = installed
    assert not oldest.exists()
    draft, told = choose(spec)
    assert (draft.engine.model, draft.engine.model_id) == (str(newest), newest.name)
    assert "at its measured acceptance rate" in told
    (newest / "model.safetensors").write_bytes(b"damaged")
    draft, after_damage = choose(spec)
    assert draft.engine.model == str(previous)
    assert f"skipping {newest.name}" in after_damage
    assert printed_gain(after_damage) < printed_gain(told)


def test_a_sparse_mixture_of_the_same_size_gets_none(spec, general, tmp_path):
    experts = {"hidden_size": 1024, "num_experts": 64, "num_experts_per_tok": 4, "moe_intermediate_size": 416}
    draft, told = choose(replace(spec, model=write_model(tmp_path / "mixture", SMOLLM3, **experts)))
    assert draft.engine is None
    assert "pay off" in told


def test_a_local_model_downloads_nothing_by_default(spec):
    draft, told = choose(spec)
    assert (draft.engine.model, draft.engine.weights) == (spec.model, "int4")
    assert "only with --draft-model auto" in told
    assert choose(replace(spec, weights="int4"))[0].engine is None


def test_short_memory_leaves_lookups(spec, general):
    draft, told = choose(replace(spec, draft_weights="w8a8", settings=("draft.engine.threads=1",)), gib=8.5)
    assert draft.engine is None
    assert "too little memory" in told
    assert "--draft-weights has no effect" in told
    assert choose(spec, gib=12)[0].engine
    assert not choose(replace(spec, drafts=8), gib=12)[0].engine
    assert not choose(replace(spec, settings=("verifier.engine.context_length=24576",)), gib=12)[0].engine


def test_a_fake_target_gets_lookups_despite_engine_settings():
    cluster = LocalCluster(ClusterSpec(model="fake", draft_model="auto", settings=("draft.engine.threads=1",)))
    cluster.prepare(print)
    assert cluster.models == ("fake",)


def test_engine_settings_apply_to_the_chosen_draft(spec, general):
    engine = choose(replace(spec, draft_weights="w8a8", settings=("draft.engine.kv_tokens=512",)))[0].engine
    assert (engine.model, engine.weights, engine.kv_tokens) == (general, "w8a8", 512)


@pytest.mark.parametrize("setting", ["verifier.engine.name=vllm", "verifier.engine.device=cuda"])
def test_a_target_on_a_gpu_gets_lookups(spec, general, setting):
    draft, told = choose(replace(spec, settings=(setting,)))
    assert draft.engine is None
    assert "GPU" in told


def test_the_shipped_drafter_is_for_the_demo_weights_under_any_name(spec, general, tmp_path):
    snapshots = tmp_path / "models--HuggingFaceTB--SmolLM2-135M-Instruct" / "snapshots"
    pinned, newer = (write_model(snapshots / name, GENERAL_DRAFT.shape) for name in (names.DEMO_REVISION, "0" * 40))
    for model in ("demo", pinned, newer, f"{pinned}@layers=2"):
        draft, _ = choose(replace(spec, model=model))
        assert draft.engine is None
        assert draft.hidden.checkpoint == (str(SHIPPED["demo"]) if model in {"demo", pinned} else "")
        assert not choose(replace(spec, model=model, drafter_checkpoint="none"))[0].hidden.checkpoint


@pytest.mark.parametrize(
    "fields",
    [
        {"drafts": 0},
        {"draft_model": None},
        {"draft_model": "none"},
        {"drafter_checkpoint": SHIPPED["demo"]},
        {"settings": (f"draft.hidden.checkpoint={SHIPPED['demo']}",)},
        {"settings": ("draft.engine.model=other",)},
        {"settings": ("draft.engine=null",)},
        {"settings": ("draft.drafters=[ngram]",)},
        {"settings": ("router.default_drafter=ngram",)},
        {"settings": ("router.default_draft_tokens=0",)},
    ],
)
def test_other_options_take_precedence(spec, fields):
    assert not is_choice_open(replace(spec, **fields))


def test_a_folder_named_auto_is_a_model_only_if_it_is_named(spec, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "auto").mkdir()
    assert is_choice_open(spec)
    assert Configurations(replace(spec, draft_model_is_default=False)).draft.engine.model == "auto"


async def test_a_cluster_chooses_when_it_starts(spec, general, tmp_path):
    model = write_model(tmp_path / "small", Shape(500, 2, 64))
    async with LocalCluster(replace(spec, model=model, commands=service_commands(tmp_path))) as cluster:
        draft = yaml.safe_load((cluster.log_dir / "draft-0.yaml").read_text())
    assert (draft["engine"]["model"], draft["target"]) == (general, model)
    assert draft["engine"]["kv_max_bytes"]


CHOOSE = """
import sys
from paceline.engine.loader import resolver
from paceline.local.auto_draft import choose_draft
from paceline.local.spec import ClusterSpec
spec = ClusterSpec(model=sys.argv[1], draft_model="auto", weights="int4", threads=2)
print(choose_draft(spec, resolver.locate(spec.model), 1 << 40, print).summary)
"""


def test_a_draft_that_cannot_be_downloaded_is_passed_over(spec, tmp_path):
    model = write_model(tmp_path / "Qwen3-32B", Shape(32762, 64, 1024))

    def told():  # in a subprocess, since the hub client reads its environment on import
        environment = {key: value for key, value in os.environ.items() if not key.startswith("HF_")}
        environment |= {"HF_ENDPOINT": hub.endpoint, "HF_HOME": str(tmp_path / "hf"), "NO_PROXY": "127.0.0.1"}
        return subprocess.check_output([sys.executable, "-c", CHOOSE, model], env=environment, text=True)

    with mock_hub() as hub:
        hub.add("Qwen/Qwen3-0.6B", SMALL_FILES, gated=True)
        hub.add("Qwen/Qwen3-1.7B", SMALL_FILES)
        hub.is_down = True
        offline = told()
        hub.is_down = False
        online = told()
        hub.is_down = True
        cached = told()
    assert offline.count("draft: downloading") == 1
    assert offline.splitlines()[-1].startswith("lookups only")
    assert "Qwen3-0.6B is gated" in online
    assert "draft: downloading Qwen/Qwen3-1.7B" in online
    for output in (online, cached):
        assert output.splitlines()[-1].startswith("Qwen/Qwen3-1.7B, a smaller model")


MTP_CONFIG, MTP_TENSOR = {"model_type": "deepseek_v3", "num_nextn_predict_layers": 1}, "model.layers.61.eh_proj.weight"


@pytest.mark.parametrize(
    ("config", "tensor", "expected"),
    [
        (MTP_CONFIG, MTP_TENSOR, ("mtp", 3)),
        (MTP_CONFIG, "lm_head.weight", None),
        (MTP_CONFIG | {"model_type": ["unknown"]}, MTP_TENSOR, None),
        ({"model_type": "glm5_next", "text_config": MTP_CONFIG}, MTP_TENSOR, ("mtp", 3)),
        (MTP_CONFIG | {"model_type": "nemotron_h"}, "mtp.layers.0.eh_proj.weight", ("mtp", 3)),
        ({"model_type": "nemotron_h"}, "mtp.layers.0.eh_proj.weight", None),
        ({"model_type": "qwen3_next"}, "mtp.fc.weight", ("mtp", 3)),
        ({"model_type": "deepseek_v41", "dspark_block_size": 5}, "mtp.2.markov_head.markov_w1.weight", ("dspark", 5)),
    ],
)
def test_a_checkpoint_has_a_head_only_with_its_weights(tmp_path, config, tensor, expected):
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert find_own_head(tmp_path) is None
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {tensor: "shard"}}))
    assert find_own_head(tmp_path) == expected


@pytest.mark.parametrize(
    ("fields", "args", "num_tokens"),
    [
        ({}, ("--spec-method=mtp",), 7),
        ({"settings": ("verifier.engine.vllm.num_speculative_tokens=1",)}, ("--spec-method=mtp",), 1),
        ({"engine_args": ("--speculative_config.method=dspark",)}, ("--speculative_config.method=dspark",), 7),
    ],
)
def test_vllm_gets_the_checkpoints_own_head_unless_another_is_named(tmp_path, fields, args, num_tokens):
    (tmp_path / "config.json").write_text(json.dumps(MTP_CONFIG))
    save_file({MTP_TENSOR: np.zeros(1)}, tmp_path / "model.safetensors")
    spec = ClusterSpec(model=str(tmp_path), engine="vllm", draft_model="auto", **fields)
    configs = Configurations(choose_draft(spec, resolver.locate(spec.model), GIB, print).spec)
    vllm = configs.verifier.engine.vllm
    assert (vllm.args, vllm.num_speculative_tokens, configs.draft.engine) == (args, num_tokens, None)


def test_prefill_lowers_the_gain_of_a_whole_request():
    option = DraftOption("demo", "general", GENERAL_DRAFT.shape.footprint("bfloat16", "int8"), accepted_length=2.2)
    (item,) = rank_drafts(SMOLLM3.footprint("bfloat16", "int4"), [option], target_threads=2, draft_threads=2)
    # The prefill is about a fifth of a plain request.
    assert item.request_gain == pytest.approx(1 / (0.2 + 0.8 / item.gain), rel=0.03)


@pytest.mark.parametrize(("flags", "measured"), [({"avx2"}, 1.4), ({"avx2", "avx512_bf16"}, 2.01)])
def test_the_estimate_for_a_chat_is_near_what_each_kind_of_processor_gave(flags, measured):
    option = DraftOption("demo", "general", GENERAL_DRAFT.shape.footprint("bfloat16", "w8a8"), accepted_length=2.266)
    target = SMOLLM3.footprint("bfloat16", "")
    item = estimate(target, option, target_threads=2, draft_threads=2, speed=arithmetic_speed(flags))
    assert round(item.request_gain, 1) == pytest.approx(measured, rel=0.15)
