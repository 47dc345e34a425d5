"""GGUF vocabularies tokenize and end generation by llama.cpp's rules."""

import json
import random
from itertools import pairwise

import pytest
from paceline.engine.loader.gguf.pre_tokenizers import PRE_TOKENIZERS
from paceline.engine.loader.gguf.tokenizer import gguf_tokenizer_files
from paceline.engine.loader.gguf.vocabulary import TokenType
from paceline.text.codec import TextCodec, load_tokenizer, token_table
from paceline.text.output_processor import BYTE_SYMBOLS

NORMAL, UNKNOWN, CONTROL, USER_DEFINED, UNUSED, BYTE = TokenType
BEGIN, USER, END = (f"<\uff5c{name}\uff5c>" for name in ("begin▁of▁sentence", "User", "end▁of▁sentence"))
PIECES = ("▁t", "id", "▁tid", "▁tide", "▁", "t", "i", "d", "e")


def make_codec(types, settings, others):
    settings = {"tokens": list(types), "token_type": list(types.values()), **settings}
    metadata = {f"tokenizer.ggml.{key}": value for key, value in settings.items() if value is not None}
    return TextCodec(gguf_tokenizer_files(metadata | (others or {})))


def byte_level(extra, others=None, **settings):
    """A byte's id is its value, and ``extra`` begins at 256."""
    types = dict.fromkeys(sorted(BYTE_SYMBOLS, key=BYTE_SYMBOLS.get), NORMAL) | extra
    return make_codec(types, {"model": "gpt2", "pre": "qwen2", "merges": [], **settings}, others)


def sentencepiece(extra, others=None, **settings):
    types = {"<unk>": UNKNOWN, "<s>": CONTROL, "</s>": CONTROL} | {f"<0x{byte:02X}>": BYTE for byte in range(256)}
    types |= dict.fromkeys(PIECES, NORMAL) | extra
    return make_codec(types, {"model": "llama", "scores": [-i for i in range(len(types))], **settings}, others)


def pieces(codec, text):
    return list(map(token_table(codec.files).get, codec.encode(text, special=False)))


def ends(codec):
    return set(map(token_table(codec.files).get, json.loads(codec.files["generation_config.json"])["eos_token_id"]))


@pytest.mark.parametrize("kind", [CONTROL, USER_DEFINED])
@pytest.mark.parametrize("text", [USER, "<思考>", "<tool call>", "<café>", "\n\n", "    "])
def test_control_and_user_defined_tokens_stay_whole_whatever_their_characters(text, kind):
    codec = byte_level({BEGIN: CONTROL, text: kind}, bos_token_id=256, add_bos_token=True)
    assert codec.vocab_size == 258
    assert codec.encode(f"a{text}b") == [256, 97, 257, 98]
    assert codec.decode([97, 257, 98]) == ("ab" if kind == CONTROL else f"a{text}b")


def test_unused_tokens_and_placeholder_ids_do_not_affect_text():
    codec = byte_level({"[PAD256]": UNUSED}, bos_token_id=ord(","), padding_token_id=ord("!"))
    assert codec.encode("[PAD256]") == list(b"[PAD256]")
    assert codec.decode(list(b"a,b!")) == "a,b!"


@pytest.mark.parametrize("kind", [CONTROL, USER_DEFINED, NORMAL])
def test_every_end_of_generation_token_is_found_beside_the_declared_ones(kind):
    known = ["<|endoftext|>", "<|end_of_text|>", "<|fim_pad|>", "<|file_sep|>", "<|repo_name|>", "<|eom_id|>", END]
    texts = ["<|im_end|>", "<over>", *known, "<|end|>", "<|im_start|>", "<|fim_middle|>"]
    codec = byte_level(dict.fromkeys(texts, kind), eos_token_id=256, eot_token_id=257)
    assert ends(codec) == set(texts[:-2])
    assert pieces(codec, "".join(known)) == known


def test_tokens_that_only_look_like_an_end_do_not_end_generation():
    assert ends(byte_level(dict.fromkeys(["<|end|>", "<|call|>", "<|return|>"], CONTROL))) == {"<|call|>", "<|return|>"}
    assert ends(byte_level({"<gap>": CONTROL, "<PAD>": CONTROL}, fim_pad_token_id=256)) == {"<gap>"}
    gemma = sentencepiece(
        {"</s>": USER_DEFINED, "<eos>": CONTROL}, {"general.architecture": "gemma3"}, eos_token_id=268
    )
    assert (ends(gemma), gemma.decode([2])) == ({"<eos>"}, "</s>")


@pytest.mark.parametrize(
    ("text", "prefix", "expected"),
    [
        ("tide", None, "▁tide"),
        (" tide", None, "▁ ▁tide"),
        (" ", None, "▁ ▁"),
        ("", None, ""),
        ("é", None, "▁ <0xC3> <0xA9>"),
        ("<s>tide[X] tide", True, "<s> ▁tide [X] ▁ ▁tide"),
        ("tide[X] tide", False, "t id e [X] ▁tide"),
    ],
)
def test_the_space_prefix(text, prefix, expected):
    assert pieces(sentencepiece({"[X]": USER_DEFINED}, add_space_prefix=prefix), text) == expected.split()


def test_sentencepiece_merges_by_score_and_then_from_the_left():
    rng = random.Random(0)
    words = sorted({"".join(rng.choices("ab", k=rng.randint(1, 5))) for _ in range(40)} | {"a", "b"})
    scores = {word: -rng.random() for word in words} | {"▁" * length: -1e9 for length in range(1, 6)}
    settings = {"model": "llama", "scores": list(scores.values())}
    codec = make_codec(dict.fromkeys(scores, NORMAL), settings, None)
    for _ in range(200):
        text = "".join(rng.choices(["a", "b", "ab", "   "], k=rng.randint(1, 12)))
        parts = list("▁" + text.replace(" ", "▁"))
        while pairs := [(-scores[a + b], i) for i, (a, b) in enumerate(pairwise(parts)) if a + b in scores]:
            _, i = min(pairs)
            parts[i : i + 2] = [parts[i] + parts[i + 1]]
        assert pieces(codec, text) == parts
        assert codec.decode(codec.encode(text, special=False)) == text


def test_whitespace_rules_of_phi3_and_gemma():
    phi = sentencepiece({"<|user|>": CONTROL}, {"general.name": "Phi-3 Mini"})
    assert pieces(phi, "<|user|>\ntide<s> tide") == ["<|user|>", "▁tide", "<s>", "▁", "▁tide"]
    gemma = sentencepiece({"  ": USER_DEFINED}, add_space_prefix=False)
    assert pieces(gemma, "e  tide") == ["e", "▁▁", "t", "id", "e"]
    assert gemma.decode(gemma.encode("e  tide")) == "e  tide"


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"pre": "gpt-2"}, [97, 98]),
        ({"pre": "gpt-2", "merges": ["x y", "a b"], "add_eos_token": True}, [258, 257]),
        ({"pre": "llama-bpe"}, [256, 258]),
        ({"pre": "llama-bpe", "add_bos_token": False}, [258]),
        ({"pre": "glm4"}, [258]),
        ({"pre": "smaug-bpe"}, [97, 98]),
        ({"pre": "smaug-bpe", "others": {"general.architecture": "smollm3"}}, [258]),
    ],
)
def test_bos_eos_and_whole_words(settings, expected):
    extra = {"<a: b>": CONTROL, END: CONTROL, "ab": NORMAL}
    assert byte_level(extra, bos_token_id=256, eos_token_id=257, **settings).encode("ab") == expected


@pytest.mark.parametrize("start", ["", "{{ bos_token }}", "<s>"])
def test_a_chat_begins_with_one_bos(start):
    template = {"tokenizer.chat_template": start + "{% for m in messages %}{{ m.content }}{% endfor %}"}
    chat = [{"role": "user", "content": "tide"}]
    assert sentencepiece({}, template).render_chat(chat) == "<s>tide"
    assert sentencepiece({}, template, add_bos_token=False).render_chat(chat) == ("<s>tide" if start else "tide")


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("gpt-2", "highTide|'|S| | 2048|.|\n"),
        ("smollm", "highTide|'|S|  |2|0|4|8|.|\n"),
        ("llama-bpe", "highTide|'S| | |204|8|.\n"),
        ("qwen2", "highTide|'S| | |2|0|4|8|.\n"),
        ("seed-coder", "highTide|'S| | |2|0|4|8|.|\n"),
        ("pixtral", "high|Tide|'S| | |2|0|4|8|.\n"),
        ("gpt-4o", "high|Tide'S| | |204|8|.\n"),
        ("deepseek-v3", "highTide|'S|  |204|8|.\n"),
        ("deepseek-llm", "highTide|'|S|  |2048|.|\n"),
        ("falcon", "highTide|'|S| | |204|8|.|\n"),
    ],
)
def test_words_follow_the_pre_tokenizer(name, words):
    text, (tokenizer, _) = words.replace("|", ""), load_tokenizer(byte_level({}, pre=name).files)
    assert [text[start:end] for _, (start, end) in tokenizer.pre_tokenizer.pre_tokenize_str(text)] == words.split("|")


def test_no_pre_tokenizer_loses_text():
    text = " Gezeiten潮汐 e\u0301\t12345\r\n\u3000🌊 "
    for name in {rule: name for name, rule in PRE_TOKENIZERS.items()}.values():
        assert byte_level({}, pre=name).encode(text) == list(text.encode())


def test_sampling_options_that_llama_cpp_reads_as_off():
    stored = {"temp": -1.0, "top_k": -1, "penalty_repeat": 1.1, "penalty_last_n": 0}
    codec = byte_level({}, {f"general.sampling.{key}": value for key, value in stored.items()})
    assert codec.sampling == {"temperature": 0, "top_k": 0}
