"""Encoding and decoding with small tokenizers: special tokens, chat templates and errors."""

import json
from typing import Any

import pytest
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.requests import Toolbox
from paceline.text.codec import TextCodec, codec_fingerprint, fingerprint
from paceline.text.tools.formats import JSON
from tokenizers import Tokenizer, decoders, models

from tests.unit.text.tokenizers_kit import byte_fallback, byte_level

TEMPLATE = """{{ bos_token }}{% for message in messages %}
<|{{ message['role'] }}|>{{ message['content'] | trim }}{{ eos_token }}
{% endfor %}
{% if add_generation_prompt %}
<|assistant|>
{%- endif %}"""
CONFIG = {"bos_token": "<s>", "eos_token": {"content": "</s>", "lstrip": False}}
TWICE_ITSELF = """{% set n = namespace(left=60) %}{% block a %}{% if n.left %}
{% set n.left = n.left - 1 %}{{ self.a() }}{{ self.a() }}{% set n.left = n.left + 1 %}
{% endif %}{% endblock %}"""
EMPTY = {"role": "user", "content": ""}  # a template may leave it out
MESSAGES = [{"role": "user", "content": " Héllo "}, {"role": "assistant", "content": "Hi"}]


def files_of(tokenizer: Tokenizer, **files: bytes) -> dict[str, bytes]:
    names = {"template": "chat_template.jinja", "config": "tokenizer_config.json"}
    return {"tokenizer.json": tokenizer.to_str().encode(), **{names[key]: value for key, value in files.items()}}


def chatty(template: str = TEMPLATE) -> TextCodec:
    return TextCodec(files_of(byte_level(), template=template.encode(), config=json.dumps(CONFIG).encode()))


CODECS = {"byte-level": TextCodec(files_of(byte_level())), "byte-fallback": TextCodec(files_of(byte_fallback()))}


def test_special_tokens_are_added_by_default_and_always_recognised() -> None:
    codec = CODECS["byte-fallback"]
    (bos,) = {*codec.encode("hi")} - {*codec.encode("hi", special=False)}
    assert codec.encode("hi")[0] == bos
    assert bos in codec.encode("<s>", special=False)
    assert codec.vocab_size == bos + 2


def test_truncation_and_padding_in_the_file_are_ignored() -> None:
    tokenizer = byte_level()
    tokenizer.enable_truncation(2)
    tokenizer.enable_padding(length=50)
    assert TextCodec(files_of(tokenizer)).encode("abc") == CODECS["byte-level"].encode("abc")


def test_a_chat_is_rendered_as_its_template_says() -> None:
    expected = "<s><|user|>Héllo</s>\n<|assistant|>Hi</s>\n<|assistant|>"
    assert chatty().render_chat(MESSAGES) == expected


def test_templates_can_use_the_functions_that_hub_templates_use() -> None:
    template = (
        "{% for m in messages %}{% if loop.index > 1 %}{% break %}{% endif %}{{ m | tojson }}{% endfor %}"
        "{{ strftime_now('%Y') | length }}{{ tools }}"
    )
    rendered = chatty(template).render_chat([MESSAGES[0], EMPTY])
    assert rendered == '{"role": "user", "content": " Héllo "}4None'


def test_template_kwargs_reach_the_template() -> None:
    codec = chatty("{{ messages | length }}{% if enable_thinking is defined %}{{ enable_thinking }}{% endif %}")
    assert codec.render_chat([EMPTY] * 2) == "2"
    assert codec.render_chat([EMPTY] * 2, kwargs={"enable_thinking": False, "self": 1, "messages": []}) == "2False"
    tools = Toolbox("[]", JSON)
    assert codec.render_chat([EMPTY] * 2, tools, {"enable_thinking": True}) == "2True"


def test_without_a_template_a_chat_is_unsupported() -> None:
    with pytest.raises(Unsupported, match="messages"):
        CODECS["byte-level"].render_chat(MESSAGES)


@pytest.mark.parametrize(
    "template",
    [
        "{{ raise_exception('roles must alternate') }}",
        "{{ messages[0]['content'] + 1 }}",
        "{{ messages[0].nothing.at_all }}",
        "{{ messages[9]['content'] | tojson }}",
        "{{ 1 // 0 }}",
        "{{ messages[0].__class__.__mro__ }}",
        "{{ messages.append(1) }}",
        "{{ dict.update(messages[0], {}) }}",
        "{{ lipsum() }}",
        "{% set ns = namespace(__class__=1) %}",
        "{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}",
    ],
)
def test_an_error_raised_by_a_template_is_an_invalid_request(template: str) -> None:
    with pytest.raises(InvalidRequest, match="messages"):
        chatty(template).render_chat(MESSAGES)


@pytest.mark.parametrize(
    "template",
    [
        "{% set r = range(99999) %}{% for i in r %}{% for j in r %}{% endfor %}{% endfor %}",
        "{% macro f(n) %}{% if n %}{{ f(n - 1) }}{{ f(n - 1) }}{% endif %}{% endmacro %}{{ f(99) }}",
        "{% set ns = namespace(s='ab') %}{% for i in range(99) %}{% set ns.s = ns.s ~ ns.s %}{% endfor %}",
        "{% set n = namespace(s='a') %}{% for i in range(99) %}{% set n.s %}{{ n.s }}{{ n.s }}{% endset %}{% endfor %}",
        "{% set s = 'ab' * 9999999 %}",
        "{{ 'ab' * 10 ** 10 }}",
        "{{ 10 ** (10 ** 10) }}",
        "{% set s = 'ab' * 99999 %}{% for i in range(99999) %}{{ s }}{% endfor %}",
        # What one call would make of little:
        "{{ 'x'.center(10**9) }}",
        "{{ 'x' | center(10**9) }}",
        "{{ '\t'.expandtabs(tabsize=10**9) }}",
        "{{ range(99999) | join('x' * 10**6) }}",
        "{{ range(99999) | map('center', 10**7) | list }}",
        "{{ '%1000000000d' % 1 }}",
        "{{ '%*d' | format(10**9, 1) }}",
        "{{ '{:>{w}}'.format('a', w=10**9) }}",
        "{{ ('a' * 10**4).replace('a', 'b' * 10**6) }}",
        "{{ ('a' * 10**4) | replace('a', 'b' * 10**6) }}",
        "{{ messages | tojson(indent=10**9) }}",
        # Lists that hold a list twice, over and over, and calls that are neither loops nor macros:
        "{% set n = namespace(l=[1]) %}{% for i in range(60) %}{% set n.l = [n.l, n.l] %}{% endfor %}{{ n.l }}",
        "{% macro f(l, n) %}{% if n %}{{ f([l, l], n - 1) }}{% else %}{{ l }}{% endif %}{% endmacro %}{{ f('a', 60) }}",
        "{% set n = namespace(x=9) %}{% for i in range(60) %}{% set n.x = n.x * n.x %}{% endfor %}",
        TWICE_ITSELF,
    ],
)
def test_a_template_that_would_never_end_or_fill_all_memory_is_stopped(template: str) -> None:
    with pytest.raises(InvalidRequest, match=r"messages: the model's chat template refused this input: .* than"):
        chatty(template).render_chat(MESSAGES)


@pytest.mark.parametrize(
    "template", [b"{% for %}", b"{% tools %}", b"{{ 1 | nofilter }}", b"\xff", b"{% for a in b %}" * 30]
)
def test_a_template_that_cannot_be_compiled_refuses_chats_only(template: bytes) -> None:
    codec = TextCodec(files_of(byte_level(), template=template))
    assert codec.decode(codec.encode("hell")) == "hell"
    with pytest.raises(Unsupported, match="chat template cannot be compiled"):
        codec.render_chat(MESSAGES)


def test_an_empty_chat_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="messages"):
        chatty().render_chat([])


@pytest.mark.parametrize(
    ("files", "name"),
    [
        ({}, "tokenizer"),
        ({"tokenizer.json": b"{}"}, "tokenizer.json"),
        ({"tokenizer.json": b"\xff"}, "tokenizer.json"),
        (files_of(byte_level(), config=b"{"), "tokenizer_config.json"),
        (files_of(byte_level(), config=b"[]"), "tokenizer_config.json"),
        (files_of(byte_level()) | {"special_tokens_map.json": b"7"}, "special_tokens_map.json"),
    ],
)
def test_a_broken_file_is_refused_by_name(files: dict[str, bytes], name: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        TextCodec(files)
    assert caught.value.field == name


def test_a_tokenizer_panic_becomes_an_ordinary_error() -> None:
    tokenizer = Tokenizer(models.WordLevel({"a": 0, "": 1}, unk_token="a"))
    tokenizer.decoder = decoders.Strip(" ", 0, 1)  # looks at the last character, even of none
    with pytest.raises(RuntimeError, match="index out of bounds"):
        TextCodec(files_of(tokenizer)).decode([1])


def test_the_tokenizer_fingerprint_covers_only_the_tokenizer() -> None:
    plain: dict[str, Any] = files_of(byte_level())
    assert chatty().fingerprint == CODECS["byte-level"].fingerprint == fingerprint(plain)
    assert CODECS["byte-fallback"].fingerprint != fingerprint(plain)


def test_the_codec_fingerprint_covers_everything_that_affects_text() -> None:
    plain = files_of(byte_level())
    more: list[dict[str, bytes]] = [
        {"chat_template.jinja": b"a"}, {"chat_template.jinja": b"b"}, {"additional_chat_templates/a.jinja": b"a"},
        {"chat_template.json": b"{}"}, {"added_tokens.json": b"{}"},
        {"tokenizer_config.json": b"{}"}, {"special_tokens_map.json": b"{}"}, {},
    ]  # fmt: skip
    assert len({codec_fingerprint(plain | entry) for entry in more}) == len(more)
    assert codec_fingerprint({"a": b"1", **plain}) == codec_fingerprint({**plain, "a": b"1"})
