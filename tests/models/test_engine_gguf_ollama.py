"""A file in Ollama's layout gives the model that llama.cpp's file of the same weights gives.

The layouts are those of Ollama's published files. ``make real-models`` also runs Ollama's real converter.
"""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.defaults.template_advice import missing_template_advice
from paceline.engine.loader.gguf.checks import check_header, check_stored_header
from paceline.engine.loader.gguf.header import Header, TensorEntry
from paceline.engine.loader.gguf.ollama import translate
from paceline.engine.loader.gguf.settings import build_config
from paceline.engine.loader.gguf.vocabulary import TokenType, read_vocabulary
from paceline.engine.loader.resolver import LocalModel

from tests.models import test_engine_gguf_hybrids as llama_cpp
from tests.models.engine_tiny import tiny_model
from tests.models.gemma4_and_gpt_oss import SIZES
from tests.models.gguf_kit import write_gguf, write_tensors
from tests.models.hybrids import ALIGNED, Head, hybrid_model
from tests.models.test_engine_families import TOKENS, assert_matches, load
from tests.models.test_engine_gguf_links import assert_links_equal_a_copy
from tests.models.test_mtp_head import expected_logits, served_logits

OLLAMA_KEYS = {"tokenizer.ggml.add_padding_token": False, "tokenizer.ggml.eos_token_ids": [2, 0]}
VISION = {"v.patch_embd.weight": np.ones((2, 3, 2, 2), np.float32), "mm.norm.weight": np.ones(4, np.float32)}
COMMON = {
    "block_count": 1,
    "context_length": 8192,
    "embedding_length": 64,
    "feed_forward_length": 96,
    "attention.head_count": 4,
}
GPT_OSS = {
    "attention.layer_norm_rms_epsilon": 1e-5,
    "attention.sliding_window": 128,
    "expert_count": 32,
    "expert_used_count": 4,
    "rope.scaling.factor": 32.0,
}


def header(architecture, settings=None, tensors=(), *, marks=OLLAMA_KEYS, **tokenizer):
    tokenizer = {"model": "gpt2", "pre": "default", "tokens": ["a", "b", "ab"], "merges": ["a b"]} | tokenizer
    metadata = {"general.architecture": architecture, **marks}
    metadata |= {f"{architecture}.{key}": value for key, value in (COMMON | (settings or {})).items()}
    metadata |= {f"tokenizer.ggml.{key}": value for key, value in tokenizer.items() if value is not None}
    return Header(metadata, {name: TensorEntry(name, (3, 64), "F32", Path("blob"), 0, 768) for name in tensors})


def test_gemma3_gives_the_original_logits_also_when_expanded(tmp_path):
    sizes = SIZES | {"num_hidden_layers": 6, "query_pre_attn_scalar": 16, "max_position_embeddings": 131072}
    config = transformers.Gemma3TextConfig(**sizes, rope_scaling={"rope_type": "linear", "factor": 8.0})
    model = tiny_model(config, torch.float32)
    omitted = ("attention.layer_norm_rms_epsilon", "rope.freq_base", "rope.scaling.type", "rope.scaling.factor")
    settings = {f"gemma3.{key}": None for key in omitted} | {"gemma3.vision.block_count": 1} | OLLAMA_KEYS
    write_gguf(tmp_path / "blob", model, "gemma3", settings=settings, change=lambda tensors: tensors.update(VISION))
    check_header([tmp_path / "blob"])
    assert_matches(load(assert_links_equal_a_copy(tmp_path / "blob")), model, TOKENS)


def test_qwen35_gives_the_original_logits_and_drafts(tmp_path):
    model = hybrid_model("qwen3_5", ALIGNED)
    head = Head(model)
    tensors = dict(VISION)
    for name, values in llama_cpp.gguf_tensors("qwen3_5", model, head).items():
        if not name.startswith("blk.3."):
            tensors[name.replace("ssm_dt.bias", "ssm_dt")] = values
        elif "nextn" not in name:
            tensors[name.replace("blk.3.", "mtp.layers.0.")] = values
    tensors |= {f"mtp.{name}": weight.numpy() for name, weight in head.state_dict().items() if "layers" not in name}
    config = model.config.text_config
    own = llama_cpp.metadata("qwen3_5", config) | dict.fromkeys(("nextn_predict_layers", "full_attention_interval"))
    own |= {"block_count": 3, "attention.head_count_kv": [0, 2, 0], "ssm.v_head_reordered": True, "image_token_id": 9}
    write_tensors(tmp_path / "blob", "qwen35", own, config.vocab_size, tensors, settings=OLLAMA_KEYS)
    check_header([tmp_path / "blob"])
    folder = assert_links_equal_a_copy(tmp_path / "blob")
    assert_matches(load(folder), model, TOKENS)
    torch.testing.assert_close(served_logits(folder, TOKENS), expected_logits(model, head, TOKENS), atol=3e-4, rtol=0)


@pytest.mark.parametrize(("layers", "factor"), [(18, None), (26, None), (34, 8), (48, 8), (62, 8)])
def test_gemma3_gets_the_settings_of_its_size(layers, factor):
    own = {"block_count": layers, "attention.sliding_window": 512}
    own |= {"rope.global.freq_base": 2e6, "rope.local.freq_base": 2e4}
    own |= {"final_logit_softcapping": 30.0} if layers == 26 else {}
    stored = header("gemma3", own, ["token_embd.weight"], model="llama", tokens=[*"abc", "<image_soft_token>"])
    config = build_config(translate(stored).metadata, tied=True)
    assert [rope["rope_theta"] for rope in config["rope_parameters"].values()] == [2e6, 2e4]
    assert config["rope_parameters"]["full_attention"].get("factor") == factor
    assert config["vocab_size"] == 3
    assert "final_logit_softcapping" not in config


def test_gemma3_matches_its_tags_and_whitespace_whole():
    tokens = ["<table>", "▁▁", *map(str, range(236)), "<0x00>", "▁the", "\t\t"]
    stored = header("gemma3", model="llama", tokens=tokens, token_type=[1] * len(tokens), bos_token_id=5)
    vocabulary = read_vocabulary(translate(stored).metadata)
    types = dict(zip(vocabulary.tokens, vocabulary.types, strict=True))
    assert types["<table>"] == types["  "] == types["\t\t"] == TokenType.USER_DEFINED
    assert types["▁the"] == TokenType.NORMAL


def test_gemma4_merges_by_rank_and_loses_its_encoders():
    tensors = ["a.conv.weight", "model.vision_tower.std_bias", "blk.0.ffn_gate_inp.per_expert_scale"]
    translated = translate(header("gemma4", {"audio.block_count": 12}, tensors, model="llama", add_mask_token=False))
    assert list(translated.tensors) == ["blk.0.ffn_down_exps.scale"]
    assert "gemma4.audio.block_count" not in translated.metadata
    assert read_vocabulary(translated.metadata).merges == ["a b"]


def test_gpt_oss():
    tensors = ["token_embd.weight", "blk.0.attn_out.bias", "blk.0.attn_sinks", "blk.0.ffn_norm.weight"]
    translated = check_stored_header(header("gptoss", GPT_OSS, tensors))
    kinds = ["attn_output.bias", "attn_sinks.weight", "post_attention_norm.weight"]
    assert list(translated.tensors)[1:] == [f"blk.0.{kind}" for kind in kinds]
    assert translated.metadata["tokenizer.ggml.pre"] == "gpt-4o"
    assert read_vocabulary(translated.metadata).end_ids == [0, 2]
    assert build_config(translated.metadata, tied=False)["rope_parameters"]["rope_type"] == "yarn"


def test_lfm2():
    translated = translate(header("lfm2", tensors=["blk.0.ffn_gate.weight", "output_norm.weight"], marks={}))
    assert "token_embd_norm.weight" in translated.tensors
    assert translated.metadata["lfm2.feed_forward_length"] == 3
    assert translated.metadata["tokenizer.ggml.pre"] == "lfm2"


@pytest.mark.parametrize(("stored", "used"), [("default", "llama-bpe"), (None, "llama-bpe"), ("dbrx", "dbrx")])
def test_llama3_gets_its_pre_tokenizer(stored, used):
    translated = translate(header("llama", marks={}, pre=stored, tokens=[*["a"] * 128009, "<|eot_id|>"]))
    assert translated.metadata["tokenizer.ggml.pre"] == used
    assert not translated.is_translated  # so its fingerprint stays


@pytest.mark.parametrize("architecture", ["llama", "gemma3", "gemma4", "gpt-oss", "lfm2", "qwen35", "qwen3next"])
def test_a_file_of_llama_cpp_is_left_as_it_is(architecture):
    stored = header(architecture, {"block_count": 34, "attention.layer_norm_rms_epsilon": 1e-6}, marks={})
    assert translate(stored) == stored


@pytest.mark.parametrize(
    ("stored", "cause", "remedy"),
    [
        (
            header("gptoss", {"block_count": 36, "embedding_length": 2880}, ["blk.0.ffn_gate_up_exps.weight"]),
            "interleaves",
            "such as ggml-org/gpt-oss-120b-GGUF",
        ),
        (header("gptoss", GPT_OSS | {"novelty": 1}), "novelty", "gpt-oss-20b-GGUF"),
        (header("gptoss", GPT_OSS, add_padding_token=True), "add_padding_token", "gpt-oss-20b-GGUF"),
        (header("gptoss", GPT_OSS, eos_token_ids=[3]), "eos_token_ids", "gpt-oss-20b-GGUF"),
        (header("gptoss", GPT_OSS, ["token_embd.weight", "blk.0.novelty.weight"]), "novelty", "gpt-oss-20b-GGUF"),
        (header("qwen35", {"ssm.v_head_reordered": False}), "v_head_reordered", "Qwen3.5"),
        (header("qwen35moe", {"norm_top_k_prob": False}), "norm_top_k_prob", "Qwen3.5-35B-A3B-GGUF"),
        (header("qwen35", tensors=["blk.0.ssm_dt", "blk.0.ssm_dt.bias"]), "the same tensor", "Qwen3.5"),
        (header("mistral3"), "splits text", "Ministral-3"),
        (header("qwen2"), "splits text", "a GGUF repository"),
    ],
)
def test_what_has_no_translation_is_refused_with_an_equivalent(stored, cause, remedy):
    with pytest.raises(InvalidRequest, match=f"{cause}.*{re.escape(remedy)}"):
        check_stored_header(stored)


def test_ollamas_first_mxfp4_type_is_refused_with_an_equivalent(tmp_path):
    path = tmp_path / "blob"
    write_tensors(path, "gptoss", COMMON, 300, {"experts": np.ones(32, np.float32)})
    content = bytearray(path.read_bytes())
    content[content.index(b"experts") + len(b"experts") + 12] = 4  # the type follows the rank and the shape
    path.write_bytes(content)
    with pytest.raises(InvalidRequest, match=r"type 4.*gpt-oss-20b-GGUF"):
        check_header([path])


@pytest.mark.parametrize("architecture", ["llama", "gemma3", "gemma4", "gptoss", "lfm2", "qwen35"])
@pytest.mark.parametrize("value", ["text", -1, 0.5, True, [], ["text"], [0, 1]])
def test_a_setting_of_any_type_is_refused_without_a_crash(architecture, value):
    own = GPT_OSS | {"attention.head_count_kv": [0, 2], "nextn_predict_layers": 0}
    stored = header(architecture, own, ["token_embd.weight", "mtp.fc.weight", "novelty"], token_type=[1, 1, 1])
    for key in stored.metadata:
        with pytest.raises(InvalidRequest):
            check_stored_header(replace(stored, metadata=stored.metadata | {key: value}))


@pytest.mark.parametrize(
    ("kind", "eos", "ends"), [(TokenType.NORMAL, 0, [0]), (TokenType.CONTROL, 0, [0, 1]), (TokenType.NORMAL, 1, [0, 1])]
)
def test_qwens_closing_tag_is_ordinary_text(kind, eos, ends):
    stored = header("qwen3", marks={}, tokens=["<|im_end|>", "</s>"], token_type=[3, kind], eos_token_id=eos)
    vocabulary = read_vocabulary(stored.metadata)
    assert vocabulary.end_ids == ends
    assert vocabulary.types[1] == (TokenType.CONTROL if 1 in ends else TokenType.NORMAL)


def test_a_file_without_a_template_leads_to_one(tmp_path):
    for architecture in ("gptoss", "gpt-oss"):
        write_tensors(tmp_path / architecture, architecture, COMMON, 300, VISION)
    from_ollama = LocalModel(tmp_path, "tide", gguf=tmp_path / "gptoss")
    assert re.search("--chat-template .*gpt-oss-20b-GGUF", missing_template_advice(from_ollama))
    base_model = replace(from_ollama, gguf=tmp_path / "gpt-oss")
    assert missing_template_advice(base_model) is None
    assert "--chat-template" in missing_template_advice(replace(base_model, ollama_manifest=tmp_path))
