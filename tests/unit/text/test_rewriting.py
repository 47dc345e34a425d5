"""Files that an agent has read are also given to lookups as a tool call would quote them."""

import json
from dataclasses import replace

import pytest
from paceline.common.types import wire
from paceline.common.types.params import MAX_REWRITTEN_TOKENS
from paceline.common.types.requests import Toolbox, ToolResult
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.text.codec import TextCodec
from paceline.text.encoding import RequestTexts, encode
from paceline.text.pool import TextPool
from paceline.text.rewriting import encode_rewritten, rewrite

from tests.unit.verifier.verifier_kit import opening

CODEC = TextCodec(fake_tokenizer_files())
LINES = ["def f(x):", '    return "é"', "", "f(1)"]
FILE = "\n".join(LINES)
QUOTED = json.dumps(FILE, ensure_ascii=False)[1:-1]


def numbered(prefix, line_end="\n"):
    return line_end.join(prefix.format(number) + line for number, line in enumerate(LINES, 9))


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize("prefix", ["{:6}\t", "{:5}→", "{:05}| ", "{} | ", "{}:", "{}: ", "{}-", "L{}: "])
def test_line_numbers_are_removed_and_indentation_stays(prefix, line_end):
    assert rewrite(numbered(prefix, line_end), escapes=False) == FILE
    assert rewrite(numbered(prefix, line_end), escapes=True) == QUOTED


@pytest.mark.parametrize("text", [FILE, "2027-01-05 one\n2027-01-06 two", "1: a list\nof one", '{"a": "b"}'])
def test_text_that_would_not_change_is_not_repeated(text):
    assert rewrite(text, escapes=False) == ""


def test_the_latest_texts_are_kept_in_their_order():
    texts = [letter * (MAX_REWRITTEN_TOKENS // 2 - 10) + "\n" for letter in "cbaz"]
    kept = bytes(encode_rewritten(texts, str.encode, escapes=True))
    assert (len(kept), bytes(dict.fromkeys(kept))) == (MAX_REWRITTEN_TOKENS, b"ab\\nc")


@pytest.mark.parametrize("inline", [True, False])
@pytest.mark.parametrize(("form", "expected"), [("hermes", QUOTED), ("qwen3_coder", FILE)])
async def test_a_tools_result_reaches_the_draft_worker_in_the_models_spelling(form, expected, inline):
    messages = ("user", "Fix it."), ("assistant", "one\ntwo"), ("tool", ToolResult(numbered("{}\t"), "call"))
    texts = RequestTexts(messages=messages, tools=Toolbox("[]", form), rewrites=True)
    pool = TextPool()
    try:
        rewritten = (await pool.encode(CODEC, texts, 4096, inline=inline)).rewritten_prompt
    finally:
        pool.close()
    assert CODEC.decode(rewritten) == expected
    assert wire.from_open(wire.to_open(replace(opening(), rewritten_prompt=rewritten))).rewritten_prompt == rewritten
    assert not encode(CODEC, replace(texts, rewrites=False), 4096).rewritten_prompt
