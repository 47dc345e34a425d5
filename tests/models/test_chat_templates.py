"""Chat rendering matches transformers, for every template construct and every source of templates and tokens.

The templates were written for these tests and use the constructs of the ten most used model families.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import TextCodec
from transformers import PreTrainedTokenizerFast

Chat = list[dict[str, Any]]

FAMILIES = sorted(Path(__file__).with_name("chat_templates").glob("*.jinja"))
USER = {"role": "user", "content": " What's <b>new</b>,\nzoë? "}
EMPTY = {"role": "user", "content": ""}  # for templates that print no message, which refuse any text
CHATS: list[Chat] = [
    [USER],
    [{"role": "system", "content": "Be brief.\n"}, USER],
    [USER, {"role": "assistant", "content": "<think>\nhm\n</think>\n\nNothing 🎉"}, {"role": "user", "content": "ok"}],
    [USER, {"role": "assistant", "content": "Half an ans"}],
    [USER, USER],
    [{"role": "system", "content": ""}, {"role": "user", "content": ""}] * 5,
]
PARTS = {"role": "user", "content": [{"type": "text", "text": " one "}, {"type": "text", "text": "two"}]}
TOKENS = {"bos_token": "<|im_start|>", "eos_token": "<|im_end|>"}
ADDED = {"__type": "AddedToken", "content": "<|im_end|>", "lstrip": False, "normalized": False, "special": True}
SPECIAL_TOKENS_TEMPLATE = (
    "{% for name in [bos_token, eos_token, pad_token, unk_token, image_token, cls_token] %}{{ name }}"
    "{{ name is defined }};{% endfor %}"
)


def render_both(folder: Path, chat: Chat) -> tuple[str | None, str | None]:
    """Return the prompts that transformers and Paceline render, with None for a rejected chat."""
    tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(folder)
    theirs: str | None
    ours: str | None
    try:
        theirs = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    except Exception:  # noqa: BLE001 - any error counts as a rejection
        theirs = None
    try:
        ours = TextCodec(tokenizer_files(folder)).render_chat(chat)
    except InvalidRequest:
        ours = None
    return theirs, ours


def write_model_folder(folder: Path, files: Mapping[str, Any]) -> Path:
    """Write a model folder with the fake tokenizer and the given files."""
    contents = {"tokenizer.json": fake_tokenizer_files()["tokenizer.json"].decode(), **files}
    for name, content in contents.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return folder


@pytest.mark.parametrize("family", FAMILIES, ids=lambda path: path.stem)
def test_popular_template_families_match_transformers(family: Path, tmp_path: Path) -> None:
    write_model_folder(tmp_path, {"tokenizer_config.json": TOKENS, "chat_template.jinja": family.read_text()})
    texts = [render_both(tmp_path, chat) for chat in CHATS]
    for theirs, ours in texts:
        assert ours is not None
        is_adapted = theirs is None or ("Be brief." in ours and "brief" not in theirs)  # rejected, or system text lost
        assert ours == theirs or is_adapted
    assert texts[0][0]


@pytest.mark.parametrize("family", ["gemma-3", "gpt-oss", "qwen"])
def test_extra_message_fields_reach_the_template(family: str, tmp_path: Path) -> None:
    """The API accepts only role and content here, but the renderer must pass other fields to the template."""
    source = FAMILIES[0].with_name(f"{family}.jinja").read_text()
    write_model_folder(tmp_path, {"tokenizer_config.json": TOKENS, "chat_template.jinja": source + "{{ messages }}"})
    for field in ("reasoning", "thinking", "reasoning_content"):
        message = {"role": "assistant", "content": "x", field: "hm", "tool_calls": None, "name": None}
        theirs, ours = render_both(tmp_path, [USER, message, USER])
        assert ours == theirs
        assert theirs


def test_content_in_parts(tmp_path: Path) -> None:
    """A template that handles content parts receives them, as in transformers. Others receive the joined text."""
    for family in FAMILIES:
        write_model_folder(tmp_path, {"tokenizer_config.json": TOKENS, "chat_template.jinja": family.read_text()})
        theirs, ours = render_both(tmp_path, [PARTS])
        if family.stem == "gemma-3":
            assert ours == theirs
            assert "onetwo" in (ours or "")
        else:
            assert ours == render_both(tmp_path, [{"role": "user", "content": " one \ntwo"}])[0]


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"tokenizer_config.json": TOKENS},
        {"tokenizer_config.json": {"bos_token": None, "eos_token": ADDED, "image_token": "<image>"}},
        {"tokenizer_config.json": {"extra_special_tokens": {"image_token": "<image>"}, "add_bos_token": True}},
        {"special_tokens_map.json": {**TOKENS, "unk_token": {"content": "<unk>", "lstrip": False}}},
        {"tokenizer_config.json": {"bos_token": "<s>"}, "special_tokens_map.json": TOKENS},
        {
            "tokenizer_config.json": {"bos_token": "<|im_end|>", "added_tokens_decoder": {}},
            "special_tokens_map.json": TOKENS,
        },
        {
            "tokenizer_config.json": {"bos_token": "a", "image_token": "b", "extra_special_tokens": {"cls_token": "c"}},
            "special_tokens_map.json": {
                "bos_token": "d",
                "image_token": "e",
                "extra_special_tokens": {"unk_token": "f"},
            },
        },
    ],
)
@pytest.mark.parametrize("padded", [False, True])
def test_special_tokens_are_read_from_every_tokenizer_file(files: dict[str, Any], padded: bool, tmp_path: Path) -> None:
    tokenizer = json.loads(fake_tokenizer_files()["tokenizer.json"])
    if padded:
        tokenizer["padding"] = {
            "strategy": "BatchLongest", "direction": "Right", "pad_to_multiple_of": None, "pad_id": 257,
            "pad_type_id": 0, "pad_token": "<|im_end|>",
        }  # fmt: skip
    write_model_folder(tmp_path, {"tokenizer.json": tokenizer, "chat_template.jinja": SPECIAL_TOKENS_TEMPLATE, **files})
    theirs, ours = render_both(tmp_path, [EMPTY])
    assert ours == theirs
    assert theirs


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"tokenizer_config.json": {"chat_template": "config"}}, "config"),
        ({"tokenizer_config.json": {"chat_template": "config"}, "chat_template.jinja": "file"}, "file"),
        (
            {"tokenizer_config.json": {"chat_template": [
                {"name": "tool_use", "template": "tools"}, {"name": "default", "template": "plain"}
            ]}},
            "plain",
        ),
        ({"tokenizer_config.json": {"chat_template": [{"name": "rag", "template": "rag"}]}}, None),
        ({"chat_template.jinja": "file", "additional_chat_templates/tool_use.jinja": "tools"}, "file"),
        (
            {"tokenizer_config.json": {"chat_template": "x"}, "additional_chat_templates/tool_use.jinja": "tools"},
            None,
        ),
        ({}, None),
    ],
)  # fmt: skip
def test_templates_are_read_from_every_tokenizer_file(
    files: dict[str, Any], expected: str | None, tmp_path: Path
) -> None:
    assert render_both(write_model_folder(tmp_path, files), [EMPTY]) == (expected, expected)


def test_an_invalid_template_fails_only_chat_requests(tmp_path: Path) -> None:
    codec = TextCodec(tokenizer_files(write_model_folder(tmp_path, {"chat_template.jinja": "{% generate %}"})))
    assert codec.decode(codec.encode("hi")) == "hi"
    with pytest.raises(Unsupported, match=r"chat template cannot be compiled.*'generate'.*send a plain prompt"):
        codec.render_chat([USER])


def test_the_processor_template_is_the_fallback(tmp_path: Path) -> None:
    """Multimodal models keep their template in the processor's chat_template.json."""
    files = {"chat_template.json": {"chat_template": "processor"}}
    assert render_both(write_model_folder(tmp_path, files), [EMPTY]) == (None, "processor")
    files["tokenizer_config.json"] = {"chat_template": "config"}
    assert render_both(write_model_folder(tmp_path, files), [EMPTY]) == ("config", "config")


@pytest.mark.parametrize(
    "files",
    [
        {"tokenizer_config.json": TOKENS},
        {"tokenizer_config.json": {"added_tokens_decoder": {
            "257": ADDED, "258": {**ADDED, "content": "<tool>"}, "259": {**ADDED, "content": "<b>", "special": False}
        }}},
        {"added_tokens.json": {"<b>": 259, "<tool>": 258}, "special_tokens_map.json": {"cls_token": "<tool>"}},
        {"special_tokens_map.json": {"bos_token": "<tool>", "eos_token": {"content": "<b>", "lstrip": True}}},
        {"tokenizer_config.json": {"additional_special_tokens": ["<b>", "<tool>"], "add_bos_token": True}},
        {"tokenizer_config.json": {"added_tokens_decoder": {"257": {**ADDED, "lstrip": True, "special": False}}}},
        {"tokenizer_config.json": {"added_tokens_decoder": {"300": {**ADDED, "content": "<b>"}}, "pad_token": "<s>"}},
        {"tokenizer_config.json": {"added_tokens_decoder": {"97": {**ADDED, "content": "a"}}}},
    ],
)  # fmt: skip
def test_added_tokens_from_every_file_match_transformers(files: dict[str, Any], tmp_path: Path) -> None:
    tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(write_model_folder(tmp_path, files))
    codec = TextCodec(tokenizer_files(tmp_path))
    ids = tokenizer.encode("a <tool> <b><|im_end|><unk>", add_special_tokens=False)
    assert codec.encode("a <tool> <b><|im_end|><unk>", special=False) == ids
    assert codec.decode(ids) == tokenizer.decode(ids, skip_special_tokens=True)
