"""What the compiled tool-call grammars accept and reject."""

from __future__ import annotations

from typing import Any

import pytest
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.grammar import make_grammars
from paceline.text.tools.grammar import call_grammar, call_or_text_grammar, call_or_value_grammar
from paceline.types.params import Grammar, GrammarKind

CITY: dict[str, Any] = {
    "$defs": {"city": {"enum": ["Oslo", "Rome"]}},
    "properties": {"city": {"$ref": "#/$defs/city"}, "days": {"type": "integer"}},
    "required": ["city"],
}
SCHEMAS = {"weather": CITY, "stop": {"type": "object", "properties": {}}}
ROME = '{"name": "weather", "arguments": {"city": "Rome"}}'
STOP = '{"name": "stop", "arguments": {}}'
CALLS = [f"[{ROME}]", f"[{STOP}]", f"[{ROME}, {STOP}]"]
NO_CALLS = [
    '[{"name": "weather", "arguments": {}}]',
    '[{"name": "weather", "arguments": {"city": "Paris"}}]',
    '[{"name": "weather", "arguments": {"city": "Rome", "more": 1}}]',
    '[{"name": "stop", "arguments": {"city": "Rome"}}]',
    '[{"name": "other", "arguments": {}}]',
]


@pytest.fixture(scope="module")
def fits() -> Any:
    grammars = make_grammars(fake_tokenizer_files(), eos=[IM_END], vocab_size=VOCAB_SIZE)

    def fits(source: str, text: str) -> bool:
        tokens = [*text.encode(), IM_END]
        return grammars.state(Grammar(GrammarKind.LARK, source)).num_valid_tokens(tokens) == len(tokens)

    return fits


def test_calls_fit_the_schemas_of_their_tools(fits: Any) -> None:
    source = call_grammar(SCHEMAS)
    assert [fits(source, text) for text in CALLS] == [True] * len(CALLS)
    assert not any(fits(source, text) for text in [*NO_CALLS, "[]", "", "hello"])
    assert [fits(call_grammar(SCHEMAS, max_calls=1), text) for text in CALLS] == [True, True, False]


def test_text_is_allowed_but_a_call_once_begun_must_be_valid(fits: Any) -> None:
    source = call_or_text_grammar(SCHEMAS)
    texts = ["", "hello\nthere", "[1, 2]", '[{"nam', "{}", f"I said {STOP}"]
    assert [fits(source, text) for text in [*CALLS, *texts]] == [True] * (len(CALLS) + len(texts))
    assert not any(fits(source, text) for text in NO_CALLS)


def test_a_structured_output_is_allowed_instead_of_a_call(fits: Any) -> None:
    source = call_or_value_grammar(SCHEMAS, '{"type": "object", "properties": {"sum": {"type": "integer"}}}')
    assert [fits(source, text) for text in [*CALLS, '{"sum": 5}']] == [True] * (len(CALLS) + 1)
    assert not any(fits(source, text) for text in [*NO_CALLS, "5", '{"sum": "5"}'])
