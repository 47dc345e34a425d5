"""Expensive grammars hit deterministic limits, and fail only their own request."""

import json
import random

import pytest
from llguidance import LLMatcher, LLTokenizer
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.grammar import LIMITS, VERSION, GrammarLimits, MatcherState

from tests.unit.engine.test_engine_grammar import (
    MERGED_END,
    PERSON,
    byte_grammars,
    limited,
    merged_grammars,
    merged_tokenizer,
    regex,
    sample_output,
    schema,
)

AMBIGUOUS = Grammar(GrammarKind.LARK, 'start: e\ne: e e | e e e | "a" | "b"')
NESTED = Grammar(GrammarKind.LARK, 'start: x{0,90}\nx: y{0,90}\ny: z{0,90}\nz: "a"{0,90} "b"')
MANY = schema({"type": "object", "properties": {f"p{i}": {"type": ["string", "null"]} for i in range(400)}})


def walked(state: MatcherState, max_tokens: int) -> list[int]:
    """Commit random tokens other than EOS until none is allowed."""
    rng, tokens = random.Random(2), list[int]()
    while len(tokens) < max_tokens:
        mask = state.allowed(())
        assert mask is not None
        allowed = [token for token in mask.nonzero().flatten().tolist() if token not in (IM_END, MERGED_END)]
        if not allowed:
            return tokens
        tokens.append(rng.choice(allowed))
        state.commit(tokens[-1:])
    raise AssertionError("no limit was met")


def test_a_regex_too_expensive_to_compile_is_refused() -> None:
    grammar = Grammar(GrammarKind.LARK, "start: A\nA: /(.*a.{30})/ & /(.*b.{30})/ & /(.*c.{30})/")
    with pytest.raises(InvalidRequest, match=f"fuel exhausted.*{LIMITS.compile_fuel}") as caught:
        byte_grammars().state(grammar)
    assert caught.value.field == "grammar.lark"


@pytest.mark.parametrize(
    "expression", ["(" * 60 + "a" + "{0,3})" * 60, "(.{1,1000}.{1,1000}){1,1000}", "(((.{0,30}){0,30}){0,30}){0,30}x"]
)
def test_an_expensive_regex_ends_only_its_own_output(expression: str) -> None:
    """Uses multi-byte tokens, which make the lexer look further ahead for each mask."""
    other, state = merged_grammars().state(schema(PERSON)), merged_grammars().state(regex(expression))
    tokens = walked(state, max_tokens=200)
    assert "too many expressions constructed" in state.failure
    assert state.num_valid_tokens(tokens[:1]) == 0
    assert json.loads(merged_tokenizer().decode(sample_output(other, random.Random(1))[:-1]))


@pytest.mark.parametrize("grammar", [AMBIGUOUS, NESTED, MANY], ids=["ambiguous", "nested", "many"])
def test_expensive_rules_end_only_their_own_output(grammar: Grammar) -> None:
    grammars = byte_grammars()
    other, state = grammars.state(schema(PERSON)), grammars.state(grammar)
    tokens = walked(state, max_tokens=LIMITS.items)
    assert f"max is {LIMITS.items}" in state.failure
    assert state.num_valid_tokens(b"ab") == 0
    assert state.forced(()) == ()
    again = grammars.state(grammar, tokens[:-1])  # after a failover it ends at the same token
    again.commit(tokens[-1:])
    mask = again.allowed(())
    assert mask is None or not mask.any()
    mask = other.allowed(b'{"name')
    assert mask is not None
    assert mask.any()


def test_a_limit_hit_in_lookahead_only_disables_lookahead() -> None:
    """Rebuilding a matcher recompiles and replays everything, so it must not happen for every row."""
    tokenizer = LLTokenizer(fake_tokenizer_files()["tokenizer.json"].decode(), eos_token=[IM_END])
    limits, made = GrammarLimits(items=60).to_llguidance(), list[LLMatcher]()

    def fresh() -> LLMatcher:
        made.append(LLMatcher(tokenizer, AMBIGUOUS.source, log_level=0, limits=limits))
        return made[-1]

    state = MatcherState(fresh, eos=[IM_END], tokenizer_size=tokenizer.vocab_size, vocab_size=VOCAB_SIZE)
    plain = limited(GrammarLimits(items=60)).state(AMBIGUOUS)
    committed = 0
    while True:
        drafts = b"ab" * 8
        for length in range(1, state.num_valid_tokens(drafts) + 1):
            state.allowed(drafts[:length])
        mask, expected = state.allowed(()), plain.allowed(())
        assert mask is not None
        assert expected is not None
        assert mask.equal(expected)
        if not mask.any():
            break
        state.commit(b"a")
        plain.commit(b"a")
        committed += 1
    assert 3 < committed < 30
    assert state.failure == plain.failure
    assert len(made) <= 4


def test_limits_are_part_of_the_numerics_class() -> None:
    assert str(LIMITS.items) in VERSION
    assert str(LIMITS.mask_fuel) in VERSION
