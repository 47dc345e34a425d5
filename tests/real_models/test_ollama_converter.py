"""Tiny random models give transformers' logits after Ollama's real converter has made GGUF files of them."""

import json

import pytest
import torch
import transformers
from paceline.engine.convert import convert_gguf
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.gguf.checks import check_header
from paceline.engine.loader.gguf.header import read_header
from paceline.engine.loader.gguf.tokenizer import gguf_tokenizer_files
from tokenizers import Tokenizer

from bench.lib.real_models import gemma_3_270m
from bench.native_peers.llama_cpp.programs import LLAMA_CPP
from tests.models import gemma4_and_gpt_oss, hybrids
from tests.models.engine_tiny import COMMON, random_tokens, tiny_model
from tests.models.test_engine_families import assert_matches, load
from tests.models.test_engine_gguf_links import assert_links_equal_a_copy
from tests.models.test_mtp_head import expected_logits, served_logits
from tests.real_models import ollama_kit
from tests.real_models.ollama_kit import add_settings, round_weights, save_bpe

pytestmark = [pytest.mark.real_models, pytest.mark.skipif(not ollama_kit.PROGRAM, reason="needs `make .tools/ollama`")]

TOKENS = random_tokens(1, 41)
VOCAB_SIZE = COMMON["vocab_size"]
TEXT = "<table><tr><td>Grüße, 世界 🦙</td></tr>\n\n\ndef f():\n    the = 12345\n\t\t\treturn  the </s>"


@pytest.fixture(scope="module")
def convert(tmp_path_factory):
    with ollama_kit.converter(tmp_path_factory.mktemp("ollama")) as function:
        yield function


@pytest.fixture
def original(tmp_path):
    return tmp_path / "original"


def linked(file):
    assert check_header([file]).is_translated
    convert_gguf(file, file.with_name("linked"), expand=False)
    return file.with_name("linked")


def assert_same_ids(folder, metadata):
    expected = Tokenizer.from_buffer(gguf_tokenizer_files(metadata)["tokenizer.json"]).encode(TEXT).ids
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    assert tokenizer.encode(TEXT).ids == expected
    assert tokenizer.decode(expected) == TEXT


@pytest.mark.parametrize("is_multimodal", [False, True])
def test_gemma3(is_multimodal, convert, original):
    vocabulary = read_header([gemma_3_270m()]).metadata
    text = gemma4_and_gpt_oss.SIZES | {"vocab_size": 262144, "query_pre_attn_scalar": 16, "num_hidden_layers": 6}
    if is_multimodal:
        text["rope_scaling"] = {"rope_type": "linear", "factor": 8.0}
        vision = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
        config = transformers.Gemma3Config(text_config=text, vision_config=vision | {"vision_use_head": False})
        model = transformers.Gemma3ForConditionalGeneration(config).eval()
    else:
        config = transformers.Gemma3TextConfig(**text, layer_types=["sliding_attention", "full_attention"] * 3)
        model = tiny_model(config, torch.float32)
    model.save_pretrained(original)
    round_weights(original, model)
    add_settings(original, num_attention_heads=4, num_key_value_heads=2)
    ollama_kit.save_sentencepiece(original, vocabulary)
    folder = linked(convert(original))
    assert_matches(load(folder), model, TOKENS)
    assert_same_ids(folder, vocabulary)


@pytest.mark.parametrize("family", ["gemma4_small", "gemma4_moe"])
def test_gemma4(family, convert, original):
    vocabulary = read_header([LLAMA_CPP.source() / "models" / "ggml-vocab-gemma-4.gguf"]).metadata
    sizes = gemma4_and_gpt_oss.SIZES | {"vocab_size": 262144}
    model = gemma4_and_gpt_oss.save_model(family, original, sizes, gguf_tokenizer_files(vocabulary))
    round_weights(original, model)
    add_settings(original, {"global_head_dim": 32, "num_global_key_value_heads": 1 if "moe" in family else 2})
    folder = linked(convert(original))
    assert_matches(load(folder), model, TOKENS)
    assert_same_ids(folder, vocabulary)


@torch.inference_mode()
def test_gpt_oss(convert, original):
    vocab_size = 200064  # the converter writes the real model's special ids
    model = gemma4_and_gpt_oss.save_model(
        "gpt_oss_mxfp4", original, gemma4_and_gpt_oss.SIZES | {"vocab_size": vocab_size}
    )
    round_weights(original, model)
    add_settings(original, experts_per_token=2, initial_context_length=32, rope_theta=15e4, rope_scaling={"factor": 32})
    save_bpe(original, vocab_size)
    folder = linked(convert(original))
    tokens = torch.tensor([TOKENS])
    logits = load_model(folder, dtype=torch.float32)(tokens).logits
    torch.testing.assert_close(logits, model(tokens).logits, atol=2e-4, rtol=0)
    assert load(folder).prepared.linears.name.startswith("native blocks")
    assert {199999, 200002, 200012} <= set(json.loads((folder / "generation_config.json").read_text())["eos_token_id"])


@pytest.mark.parametrize("family", hybrids.FAMILIES)
def test_recurrent_models_and_their_heads(family, convert, original):
    model = hybrids.hybrid_model(family, hybrids.ALIGNED)
    head = None if family == "lfm2" else hybrids.Head(model)
    hybrids.save(model, original, head)
    round_weights(original, model, head)
    save_bpe(original, VOCAB_SIZE)
    folder = linked(convert(original))
    assert_matches(load(folder), model, TOKENS)
    if head is not None:
        expected = expected_logits(model, head, TOKENS)
        torch.testing.assert_close(served_logits(folder, TOKENS), expected, atol=3e-4, rtol=0)


@pytest.mark.parametrize("family", ["llama", "qwen2"])
def test_families_that_differ_only_in_tokenizer_keys(family, convert, original):
    model = tiny_model(transformers.AutoConfig.for_model(family, **COMMON), torch.float32)
    model.save_pretrained(original)
    round_weights(original, model)
    add_settings(original, rope_theta=1e4)
    save_bpe(original, VOCAB_SIZE, ollama_kit.LLAMA3_PATTERN)
    assert_matches(load(assert_links_equal_a_copy(convert(original))), model, TOKENS)
