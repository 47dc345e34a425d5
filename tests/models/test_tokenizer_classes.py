"""Settings that transformers derives from ``tokenizer_class`` give the same ids here."""

import json

import pytest
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import TextCodec
from tokenizers import pre_tokenizers
from transformers import AutoTokenizer

from tests.unit.text.tokenizers_kit import byte_fallback, byte_level

TEXTS = ["hello hi", " hi", "hi</s>hi 12", ""]
TEMPLATE = "{{ bos_token }}|{{ eos_token }}|{{ unk_token }}|{{ messages[0].content }}"


def both(folder, tokenizer, **config):
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": TEMPLATE, **config}))
    return TextCodec(tokenizer_files(folder)), AutoTokenizer.from_pretrained(folder)


@pytest.mark.parametrize("wanted", [True, False])
@pytest.mark.parametrize("name", ["GPT2Tokenizer", "GPTNeoXTokenizerFast", "LlamaTokenizer", "PreTrainedTokenizerFast"])
def test_add_prefix_space_overrides_the_tokenizer_file(name, wanted, tmp_path):
    tokenizer = byte_fallback() if name == "LlamaTokenizer" else byte_level()
    if name != "LlamaTokenizer":
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=not wanted)
    ours, theirs = both(tmp_path, tokenizer, tokenizer_class=name, add_prefix_space=wanted)
    for text in TEXTS:
        assert ours.encode(text, special=False) == theirs.encode(text, add_special_tokens=False), text


@pytest.mark.parametrize("config", [{}, {"bos_token": "<s>"}, {"bos_token": None}])
@pytest.mark.parametrize("name", ["GPT2Tokenizer", "Qwen2Tokenizer"])
def test_special_tokens_default_to_those_of_the_class(name, config, tmp_path):
    tokenizer = byte_level()
    tokenizer.add_special_tokens(["<|endoftext|>"])
    ours, theirs = both(tmp_path, tokenizer, tokenizer_class=name, **config)
    chat = [{"role": "user", "content": "x"}]
    assert ours.render_chat(chat) == theirs.apply_chat_template(chat, tokenize=False)
    assert "<|endoftext|>" in ours.render_chat(chat)
