"""Grammars over a real vocabulary: the demo model's tokenizer."""

import json
import random
import re

import pytest
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.grammar import Grammars, make_grammars
from paceline.engine.loader.resolver import resolve
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import TextCodec

pytestmark = pytest.mark.model

VOCAB = 49152
EOS = 2  # <|im_end|>
SCHEMA = {
    "type": "object",
    "properties": {
        "name": {"type": "string", "maxLength": 16},
        "age": {"type": "integer", "minimum": 0, "maximum": 150},
        "kind": {"enum": ["alpha", "alpine", "beta"]},
        "tags": {"type": "array", "items": {"type": "string", "maxLength": 9}, "maxItems": 3},
    },
    "required": ["name", "age", "kind"],
    "additionalProperties": False,
    "x-guidance": {"whitespace_flexible": False},
}
PATTERN = r"(yes|no|yesterday), I said[, a-zé]{3,40}(\.|!)"


@pytest.fixture(scope="module")
def codec() -> TextCodec:
    return TextCodec(tokenizer_files(resolve("demo").folder))


@pytest.fixture(scope="module")
def grammars() -> Grammars:
    return make_grammars(tokenizer_files(resolve("demo").folder), eos=[EOS], vocab_size=VOCAB)


def random_output(grammars: Grammars, grammar: Grammar, rng: random.Random) -> list[int]:
    """Sample a random valid output, comparing every mask with that of a fresh state that never looked ahead."""
    state, tokens = grammars.state(grammar), list[int]()
    while len(tokens) < 200:
        fresh_mask = grammars.state(grammar, tokens).allowed(())
        mask = state.allowed(())
        assert mask is not None
        assert fresh_mask is not None
        assert mask.equal(fresh_mask), tokens
        allowed = mask.nonzero().flatten().tolist()
        token = EOS if EOS in allowed else rng.choice(allowed)
        state.allowed([token, rng.choice(allowed)])  # look ahead over drafts that are then rolled back
        tokens.append(token)
        state.commit([token])
        if token == EOS:
            return tokens[:-1]
    raise AssertionError("the output never ended")


def test_outputs_match_the_json_schema(grammars: Grammars, codec: TextCodec) -> None:
    rng = random.Random(2)
    grammar = Grammar(GrammarKind.JSON_SCHEMA, json.dumps(SCHEMA))
    for _ in range(12):
        value = json.loads(codec.decode(random_output(grammars, grammar, rng)))
        assert {"name", "age", "kind"} <= set(value) <= set(SCHEMA["properties"])  # type: ignore[call-overload]
        assert value["kind"] in ("alpha", "alpine", "beta")
        assert 0 <= value["age"] <= 150
        assert len(value["name"]) <= 16


def test_outputs_match_the_regex(grammars: Grammars, codec: TextCodec) -> None:
    rng = random.Random(3)
    for _ in range(12):
        text = codec.decode(random_output(grammars, Grammar(GrammarKind.REGEX, PATTERN), rng))
        assert re.fullmatch(PATTERN, text), text


def test_forced_text_uses_its_canonical_tokenization(grammars: Grammars, codec: TextCodec) -> None:
    text = "constitutional rights of people"
    tokens = random_output(grammars, Grammar(GrammarKind.REGEX, text), random.Random(4))
    assert tokens == codec.encode(text)
