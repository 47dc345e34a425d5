"""The checks of a first load read few layers of a deep model, and still catch faults that are planted in it."""

import pytest
import torch
import transformers
from paceline.common.types.errors import InvalidRequest
from paceline.engine.checks.first_load import LoadChecks
from paceline.engine.convert import main
from paceline.engine.layers.matrix import StoredMatrix
from paceline.engine.layers.projection import Projector
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.gguf.tokenizer import write_gguf_tokenizer
from paceline.engine.loader.names import GENERAL
from paceline.engine.loader.resolver import LocalModel, resolve
from paceline.engine.models import llama
from paceline.engine.models.layer_sample import representatives
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine

from tests.models import gemma4_and_gpt_oss, hybrids
from tests.models.engine_tiny import COMMON, tiny_model
from tests.models.gguf_kit import write_gguf
from tests.models.test_engine_gguf_start import quantise
from tests.models.test_engine_native import kernels_or_skip
from tests.models.test_engine_reference import make_engine

CONFIG = transformers.SmolLM3Config(
    **COMMON | {"hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 10, "tie_word_embeddings": False}
)
LAST = 9


@pytest.fixture(scope="module", params=["safetensors", "Q8_0"])
def folder(request, tmp_path_factory):
    kernels_or_skip(torch.bfloat16)
    folder, model = tmp_path_factory.mktemp("deep") / "model", tiny_model(CONFIG, torch.float32)
    with torch.no_grad():
        for weight in model.parameters():
            if weight.dim() == 1:  # norms start out equal, which would hide a mix-up
                weight.add_(torch.rand(weight.shape) - 0.5)
    if request.param == "safetensors":
        model.save_pretrained(folder)
    else:
        write_gguf(folder.with_suffix(".gguf"), model, "smollm3", change=quantise)
        assert main(["gguf-links", str(folder.with_suffix(".gguf")), str(folder)]) == 0
        write_gguf_tokenizer(folder.with_suffix(".gguf"), folder)
    return folder


def load_own(folder):
    return llama.load(folder, llama.config_of(folder), dtype=torch.bfloat16, lazy=True)


def load_with_transformers(folder):
    return load_model(folder, dtype=torch.bfloat16, lazy=True)


def swap(first, second):
    first.weight, second.weight = second.weight, first.weight


def swapped_keys_and_values(model, index):
    swap(model.model.layers[index].self_attn.k_proj, model.model.layers[index].self_attn.v_proj)


def swapped_gate_and_up(model, index):
    swap(model.model.layers[index].mlp.gate_proj, model.model.layers[index].mlp.up_proj)


def swapped_norms(model, index):
    swap(model.model.layers[index].input_layernorm, model.model.layers[index].post_attention_layernorm)


def weights_of_the_previous_layer(model, index):
    model.model.layers[index].mlp = model.model.layers[index - 1].mlp


def rope_in_the_wrong_layer(model, index):
    attention = model.model.layers[index].self_attn
    attention.use_rope = not attention.use_rope


def interleaved_rope(model, index):
    projection = model.model.layers[index].self_attn.q_proj
    projection.weight = projection.weight.select_rows(torch.arange(64).view(4, 2, 8).transpose(1, 2).flatten())


def wrong_rope_base(model, _):
    model.model.rotary_emb.inv_freq.pow_(0.5)


def missing_last_layer(model, _):
    del model.model.layers[LAST]


def wrong_final_norm(model, _):
    model.model.norm = model.model.layers[LAST].input_layernorm


def tied_head(model, _):
    model.lm_head.weight = model.model.embed_tokens.weight


IN_A_LAYER = [
    swapped_keys_and_values, swapped_gate_and_up, swapped_norms, weights_of_the_previous_layer, rope_in_the_wrong_layer,
    interleaved_rope,
]  # fmt: skip
ELSEWHERE = [wrong_rope_base, missing_last_layer, wrong_final_norm, tied_head]


@pytest.mark.parametrize(
    ("fault", "index"),
    [*((fault, index) for fault in IN_A_LAYER for index in (0, 5, LAST)), *((fault, 0) for fault in ELSEWHERE)],
)
def test_a_fault_of_our_own_loader_is_caught_in_any_layer(fault, index, folder):
    model = load_own(folder)
    fault(model, index)
    place = f"in layer {index}" if fault in IN_A_LAYER else "layer"
    with pytest.raises(InvalidRequest, match=place):
        LoadChecks(model, TorchOptions(), LocalModel(folder, "tiny"))


@pytest.mark.parametrize("load", [load_own, load_with_transformers])
@pytest.mark.parametrize(
    ("fault", "index"),
    [
        (swapped_keys_and_values, 0),
        (swapped_gate_and_up, 3),
        (wrong_rope_base, 0),
        (weights_of_the_previous_layer, LAST),
    ],
)
def test_a_fault_in_building_the_engine_is_caught(fault, index, load, folder):
    model = load(folder)
    checks = LoadChecks(model, TorchOptions(), LocalModel(folder, "tiny"))
    fault(model, index)
    engine = make_engine(model)
    with pytest.raises(InvalidRequest, match="expected the logits that transformers computes"):
        checks.run(engine)


@pytest.mark.parametrize("load", [load_own, load_with_transformers])
def test_most_layers_are_read_only_to_be_packed(load, folder):
    model, rows_read = load(folder), [0] * (LAST + 1)

    def count_reads(index, weight):
        def read_rows(start, stop):
            rows_read[index] += stop - start
            return weight.read_rows(start, stop)

        return StoredMatrix(weight.shape, weight.dtype, read_rows, weight.block_format)

    for index, layer in enumerate(model.model.layers):
        layer.mlp.up_proj.weight = count_reads(index, layer.mlp.up_proj.weight)
    assert representatives(model) == [0, 0, 0, 3, 0, 0, 0, 3, 0, 0]  # every fourth layer lacks RoPE
    checks = LoadChecks(model, TorchOptions(), LocalModel(folder, "tiny"))
    engine = make_engine(model)
    assert checks.run(engine) is None
    assert engine.prepared.num_fused_layers == LAST + 1
    read_again = [index for index, rows in enumerate(rows_read) if rows > 1.1 * CONFIG.intermediate_size]
    assert read_again == ([0, 3] if load is load_own else [0, 3, LAST])  # our own definition's reference is cached


def deep_model(family):
    if family in hybrids.FAMILIES:
        sizes = hybrids.ODD | {"num_hidden_layers": 12, "layer_types": 4 * hybrids.LAYER_TYPES}
        return hybrids.hybrid_model(family, sizes)
    sizes = gemma4_and_gpt_oss.SIZES | {"num_hidden_layers": 12}
    if family == "gpt_oss":
        return tiny_model(gemma4_and_gpt_oss.config_of(family, sizes), torch.float32)
    sizes |= {"layer_types": 6 * ["sliding_attention", "full_attention"], "num_kv_shared_layers": 6}
    sizes |= {
        "global_head_dim": 32,
        "hidden_size_per_layer_input": 32,
        "vocab_size_per_layer_input": sizes["vocab_size"],
    }
    return tiny_model(transformers.Gemma4TextConfig(**sizes), torch.float32)


@pytest.mark.parametrize("kernels", ["", "torch"])
@pytest.mark.parametrize(
    ("family", "first_layers"),
    [
        *((family, {0, 1}) for family in (*hybrids.FAMILIES, "gpt_oss")),
        ("gemma4", {0, 1, 4, 5, 6, 7}),  # 4 and 5 keep the keys and values that all later layers use
    ],
)
def test_deep_models_with_several_kinds_of_layer_pass(family, first_layers, kernels, tmp_path, monkeypatch):
    kernels_or_skip(torch.float32)
    monkeypatch.setenv("PACELINE_KERNELS", kernels)
    deep_model(family).save_pretrained(tmp_path)
    model = load_model(tmp_path, dtype=torch.float32, lazy=True)
    assert set(representatives(model)) == first_layers
    checks = LoadChecks(model, TorchOptions(), LocalModel(tmp_path, family))
    engine = make_engine(model)
    assert checks.run(engine) is None
    assert set(engine.prepared.trace.representatives) == first_layers
    assert engine.prepared.num_fused_layers == (0 if kernels else 12)


def test_a_layer_that_only_looks_like_its_kind_is_not_fused(folder):
    model = load_with_transformers(folder)
    model.model.layers[5].mlp.register_forward_hook(lambda _module, _args, output: 1.1 * output)
    assert make_engine(model).prepared.num_fused_layers == LAST


def test_invalid_weights_in_a_layer_that_is_not_compared_are_named(folder):
    model = load_with_transformers(folder)
    with torch.no_grad():
        model.model.layers[5].input_layernorm.weight.fill_(torch.nan)
    with pytest.raises(InvalidRequest, match="weights that give finite, varying logits"):
        LoadChecks(model, TorchOptions(), LocalModel(folder, "tiny")).run(make_engine(model))


def test_a_drafter_may_read_layers_that_are_not_compared(folder):
    model = load_own(folder)
    checks = LoadChecks(model, TorchOptions(), LocalModel(folder, "tiny"))
    projector = Projector("drafter", (-1, 1, 3), torch.randn(64, 3 * 64), None, 1e-6)
    engine = TorchEngine(model, model_id="tiny", fingerprint="tiny", options=TorchOptions(), projectors=[projector])
    assert checks.run(engine) is None


@pytest.mark.model
def test_the_bundled_draft_agrees_with_transformers_and_a_fault_in_it_would_show():
    local = resolve(GENERAL)
    model = load_own(local.folder)
    checks = LoadChecks(model, TorchOptions(), local)
    assert checks.run(make_engine(model)) is None
    for fault in (*IN_A_LAYER[:-1], wrong_rope_base):
        model = load_own(local.folder)
        fault(model, 29)
        with pytest.raises(InvalidRequest, match="in layer"):
            LoadChecks(model, TorchOptions(), local)
