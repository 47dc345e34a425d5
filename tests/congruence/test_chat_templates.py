"""A chat is rendered as transformers renders it: every construct, from whatever file templates and tokens come.

The templates are our own; they use what those of the ten most used model families do.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import TextCodec
from paceline.types.errors import InvalidRequest, Unsupported
from transformers import PreTrainedTokenizerFast

Chat = list[dict[str, Any]]

FAMILIES = sorted(Path(__file__).with_name("chat_templates").glob("*.jinja"))
USER = {"role": "user", "content": " What's <b>new</b>,\nzoë? "}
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
SHOWN = (
    "{% for name in [bos_token, eos_token, pad_token, unk_token, image_token, cls_token] %}{{ name }}"
    "{{ name is defined }};{% endfor %}"
)


def rendered(folder: Path, chat: Chat) -> tuple[str | None, str | None]:
    """By transformers and by us; None if it was refused."""
    tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(folder)
    theirs: str | None
    ours: str | None
    try:
        theirs = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    except Exception:  # noqa: BLE001 - whatever it was
        theirs = None
    try:
        ours = TextCodec(tokenizer_files(folder)).render_chat(chat)
    except InvalidRequest:
        ours = None
    return theirs, ours


def write(folder: Path, files: Mapping[str, Any]) -> Path:
    """A model folder with the fake's tokenizer and these files."""
    contents = {"tokenizer.json": fake_tokenizer_files()["tokenizer.json"].decode(), **files}
    for name, content in contents.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return folder


@pytest.mark.parametrize("family", FAMILIES, ids=lambda path: path.stem)
def test_templates_of_the_most_used_families(family: Path, tmp_path: Path) -> None:
    write(tmp_path, {"tokenizer_config.json": TOKENS, "chat_template.jinja": family.read_text()})
    texts = [rendered(tmp_path, chat) for chat in CHATS]
    assert [ours for _, ours in texts] == [theirs for theirs, _ in texts]
    assert texts[0][0]


@pytest.mark.parametrize("family", ["gemma-3", "gpt-oss", "qwen"])
def test_other_fields_of_messages(family: str, tmp_path: Path) -> None:
    """The service takes none but role and content; a template may be shown more."""
    source = FAMILIES[0].with_name(f"{family}.jinja").read_text()
    write(tmp_path, {"tokenizer_config.json": TOKENS, "chat_template.jinja": source + "{{ messages }}"})
    for field in ("reasoning", "thinking", "reasoning_content"):
        answer = {"role": "assistant", "content": "x", field: "hm", "tool_calls": None, "name": None}
        theirs, ours = rendered(tmp_path, [USER, answer, USER])
        assert ours == theirs
        assert theirs


def test_content_in_parts(tmp_path: Path) -> None:
    """A template that reads them gets them, as from transformers; others get one text."""
    for family in FAMILIES:
        write(tmp_path, {"tokenizer_config.json": TOKENS, "chat_template.jinja": family.read_text()})
        theirs, ours = rendered(tmp_path, [PARTS])
        if family.stem == "gemma-3":
            assert ours == theirs
            assert "onetwo" in (ours or "")
        else:
            assert ours == rendered(tmp_path, [{"role": "user", "content": " one \ntwo"}])[0]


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
def test_special_tokens_come_from_every_file(files: dict[str, Any], padded: bool, tmp_path: Path) -> None:
    tokenizer = json.loads(fake_tokenizer_files()["tokenizer.json"])
    if padded:
        tokenizer["padding"] = {
            "strategy": "BatchLongest", "direction": "Right", "pad_to_multiple_of": None, "pad_id": 257,
            "pad_type_id": 0, "pad_token": "<|im_end|>",
        }  # fmt: skip
    write(tmp_path, {"tokenizer.json": tokenizer, "chat_template.jinja": SHOWN, **files})
    theirs, ours = rendered(tmp_path, [USER])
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
def test_templates_come_from_every_file(files: dict[str, Any], expected: str | None, tmp_path: Path) -> None:
    assert rendered(write(tmp_path, files), [USER]) == (expected, expected)


def test_a_template_that_cannot_be_compiled_refuses_chats_and_nothing_else(tmp_path: Path) -> None:
    codec = TextCodec(tokenizer_files(write(tmp_path, {"chat_template.jinja": "{% generate %}"})))
    assert codec.decode(codec.encode("hi")) == "hi"
    with pytest.raises(Unsupported, match=r"chat template cannot be compiled.*'generate'.*send plain text"):
        codec.render_chat([USER])


def test_a_template_that_only_a_processor_reads_is_better_than_none(tmp_path: Path) -> None:
    """As of models that also see: their processors render with it."""
    files = {"chat_template.json": {"chat_template": "processor"}}
    assert rendered(write(tmp_path, files), [USER]) == (None, "processor")
    files["tokenizer_config.json"] = {"chat_template": "config"}
    assert rendered(write(tmp_path, files), [USER]) == ("config", "config")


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
def test_tokens_are_those_of_every_file(files: dict[str, Any], tmp_path: Path) -> None:
    tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(write(tmp_path, files))
    codec = TextCodec(tokenizer_files(tmp_path))
    ids = tokenizer.encode("a <tool> <b><|im_end|><unk>", add_special_tokens=False)
    assert codec.encode("a <tool> <b><|im_end|><unk>", special=False) == ids
    assert codec.decode(ids) == tokenizer.decode(ids, skip_special_tokens=True)
