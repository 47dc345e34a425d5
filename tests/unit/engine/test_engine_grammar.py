"""Grammar masks, EOS handling, limits and compilation errors."""

import json
import random
import re
from collections.abc import Sequence
from functools import cache

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.grammar import BOUNDS_WHITESPACE, GrammarLimits, Grammars, MatcherState, make_grammars
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from tests.unit.text.tokenizers_kit import KINDS

PERSON = {
    "type": "object",
    "properties": {
        "name": {"type": "string", "maxLength": 12},
        "age": {"type": "integer", "minimum": 0, "maximum": 150},
        "kind": {"enum": ["rider", "runner"]},
    },
    "required": ["name", "age", "kind"],
    "additionalProperties": False,
}
MERGED_END = 0


@cache
def byte_grammars() -> Grammars:
    return make_grammars(fake_tokenizer_files(), eos=[IM_END], vocab_size=VOCAB_SIZE)


@cache
def merged_tokenizer() -> Tokenizer:
    """A small BPE tokenizer whose tokens are longer than a byte."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=600, special_tokens=["<end>"], initial_alphabet=alphabet, show_progress=False
    )
    words = ['{"name": "Ada", "age": 36, "kind": "rider"}', "the rider and the runner ride on and on, over the river"]
    tokenizer.train_from_iterator(words * 10, trainer)
    return tokenizer


@cache
def merged_grammars() -> Grammars:
    """The logits are wider than the tokenizer, as in models with a padded vocabulary."""
    tokenizer = merged_tokenizer()
    return Grammars(tokenizer.to_str().encode(), eos=[MERGED_END], vocab_size=tokenizer.get_vocab_size() + 7)


def limited(limits: GrammarLimits) -> Grammars:
    return Grammars(fake_tokenizer_files()["tokenizer.json"], eos=[IM_END], vocab_size=VOCAB_SIZE, limits=limits)


def regex(source: str) -> Grammar:
    return Grammar(GrammarKind.REGEX, source)


def schema(value: object) -> Grammar:
    return Grammar(GrammarKind.JSON_SCHEMA, json.dumps(value))


def tokens_allowed(state: MatcherState, following: Sequence[int] = ()) -> list[int] | None:
    mask = state.allowed(following)
    return None if mask is None else mask.nonzero().flatten().tolist()


def sample_output(
    state: MatcherState, rng: random.Random, *, end: int = MERGED_END, max_tokens: int = 400
) -> list[int]:
    """Sample a random valid output, ending with EOS as soon as that is allowed."""
    tokens: list[int] = []
    while len(tokens) < max_tokens:
        allowed = tokens_allowed(state)
        assert allowed, tokens
        token = end if end in allowed else rng.choice(allowed)
        tokens.append(token)
        state.commit([token])
        if token == end:
            return tokens
    raise AssertionError("the output never ended")


@settings(max_examples=60)
@given(st.sets(st.text("abc", min_size=1, max_size=4), min_size=1, max_size=6))
def test_masks_allow_exactly_the_valid_continuations(outputs: set[str]) -> None:
    grammar = regex("|".join(sorted(outputs)))
    prefixes = {output[:length] for output in outputs for length in range(len(output) + 1)}
    for prefix in sorted(prefixes):
        state = byte_grammars().state(grammar, tuple(prefix.encode()))
        longer = {
            ord(other[len(prefix)]) for other in prefixes if len(other) > len(prefix) and other.startswith(prefix)
        }
        assert set(tokens_allowed(state) or ()) == longer | ({IM_END} if prefix in outputs else set()), prefix


@settings(max_examples=30)
@given(st.integers(0, 2**32))
def test_masks_do_not_depend_on_earlier_lookahead(seed: int) -> None:
    rng = random.Random(seed)
    grammars, grammar = (
        merged_grammars(),
        rng.choice([schema(PERSON), regex(r"(the|a) r(ider|unner|iver)s? on{1,5}\.")]),
    )
    output = sample_output(grammars.state(grammar), rng)[:-1]
    walked = grammars.state(grammar)
    start = 0
    while start < len(output):
        for _ in range(3):  # look ahead along the output and along other paths
            length = rng.randrange(len(output) - start + 1)
            following = [*output[start : start + length], *rng.choices(range(600), k=rng.randrange(2))]
            expected = tokens_allowed(grammars.state(grammar, output[:start]), following)
            assert tokens_allowed(walked, following) == expected
            assert walked.num_valid_tokens(following) in (length, len(following))
        step = rng.randrange(1, 4)
        walked.commit(output[start : start + step])
        start += step
    assert tokens_allowed(walked) == tokens_allowed(grammars.state(grammar, output))


@pytest.mark.parametrize("pattern", [r"[a-z]{2,9}@[a-z]{2,9}\.(com|org)", r"([0-9]{1,3}\.){3}[0-9]{1,3}", "é+|ü"])
@pytest.mark.parametrize("merged", [False, True])
def test_every_output_matches_its_regex(pattern: str, merged: bool) -> None:
    rng = random.Random(pattern)
    grammars, end = (merged_grammars(), MERGED_END) if merged else (byte_grammars(), IM_END)
    for _ in range(10):
        tokens = sample_output(grammars.state(regex(pattern)), rng, end=end)[:-1]
        text = merged_tokenizer().decode(tokens) if merged else bytes(tokens).decode()
        assert re.fullmatch(pattern, text), text


@pytest.mark.parametrize("name", ["byte-level", "byte-fallback", "unigram"])
@pytest.mark.parametrize("before", ["x", "\ufffd", "é"])
def test_decoded_output_matches_the_grammar(name: str, before: str) -> None:
    """This holds even if the prompt ends in the middle of a character."""
    pattern, rng, codec = r" ?(hi|é|!)+ [a-c\u2020]{2}", random.Random(before), KINDS[name].codec
    end = codec.vocab_size - 1
    grammars = Grammars(KINDS[name].tokenizer.to_str().encode(), eos=[end], vocab_size=codec.vocab_size)
    prompt = codec.encode(before, special=False)
    for _ in range(20):
        tokens = sample_output(grammars.state(regex(pattern)), rng, end=end)[:-1]
        for seen in (prompt, prompt[:-1] or prompt):
            text = codec.decode(tokens, prompt=seen)
            assert re.fullmatch(pattern, text), text


def test_every_output_matches_its_schema() -> None:
    rng = random.Random(5)
    for _ in range(20):
        text = merged_tokenizer().decode(sample_output(merged_grammars().state(schema(PERSON)), rng)[:-1])
        value = json.loads(text)
        assert set(value) == {"name", "age", "kind"}
        assert len(value["name"]) <= 12
        assert 0 <= value["age"] <= 150
        assert value["kind"] in ("rider", "runner")


def test_eos_is_allowed_only_when_complete_and_nothing_follows_it() -> None:
    state = byte_grammars().state(regex("ab?"))
    assert tokens_allowed(state) == [ord("a")]
    assert tokens_allowed(state, b"a") == [ord("b"), IM_END]
    assert tokens_allowed(state, b"ab") == [IM_END]
    assert tokens_allowed(state, (*b"ab", IM_END)) is None
    assert [
        state.num_valid_tokens(drafts) for drafts in (b"", b"ab", b"abb", b"ba", (97, IM_END), (97, IM_END, 97))
    ] == [
        *(0, 2, 2, 0),
        *(2, 2),
    ]
    assert state.num_valid_tokens((IM_END,)) == 0, "too early"
    state.commit((97, IM_END))
    assert tokens_allowed(state, b"b") is None
    assert state.num_valid_tokens(b"b") == 0


def test_padding_beyond_the_tokenizer_is_never_allowed() -> None:
    mask = merged_grammars().state(regex(r"(.|\n)*")).allowed(())
    width = merged_tokenizer().get_vocab_size()
    assert mask is not None
    assert mask.shape == (width + 7,)
    assert mask[: width - 1].any()
    assert not mask[width:].any()


def test_a_narrower_model_than_its_tokenizer() -> None:
    grammars = make_grammars(fake_tokenizer_files(), eos=[IM_END], vocab_size=100)
    mask = grammars.state(regex("[a-z]")).allowed(())
    assert mask is not None
    assert mask.nonzero().flatten().tolist() == [97, 98, 99]


def test_only_committed_tokens_can_exhaust_a_grammar_limit() -> None:
    grammars = limited(GrammarLimits(lexer_states=400))
    grammar = regex("x|y(a|b)*a(a|b){12}z")  # the second alternative needs thousands of states
    state = grammars.state(grammar)
    rng = random.Random(3)
    ahead = [ord("y")]
    while (allowed := tokens_allowed(state, ahead)) and len(ahead) < 400:
        ahead.append(rng.choice([token for token in allowed if token != ord("z")]))
    assert allowed == [], "the limit was never met"
    assert tokens_allowed(state) == [ord("x"), ord("y")], "lookahead changed the committed state"
    assert tokens_allowed(state, b"y") == [], "lookahead should be disabled"
    state.commit(ahead)
    for _ in range(1000):
        allowed = tokens_allowed(state)
        if not allowed:
            break
        state.commit([rng.choice([token for token in allowed if token != ord("z")])])
    assert "too many states" in state.failure
    state.commit(b"a")
    assert tokens_allowed(state, b"a") == []


def test_whitespace_after_a_json_separator_is_optional_and_bounded() -> None:
    grammars, grammar = byte_grammars(), schema({"const": {"a": [1, 2]}})
    for text in (b'{"a":[1,2]}', b'{"a": [1, 2]}', b'{"a": [1,\n\t2]}'):
        assert IM_END in (tokens_allowed(grammars.state(grammar, tuple(text))) or ())
    for spaces in (b" ", b"\n" + b" " * 40):
        assert tokens_allowed(grammars.state(grammar, tuple(b'{"a":' + spaces))) == [ord("[")]
        assert tokens_allowed(grammars.state(grammar, tuple(b'{"a":[1,' + spaces))) == [ord("2")]


@pytest.mark.skipif(not BOUNDS_WHITESPACE, reason="with llguidance 1.7, whitespace may only follow a separator")
def test_json_may_be_indented_and_cannot_be_all_spaces() -> None:
    grammars, grammar = (
        byte_grammars(),
        schema({"type": "object", "properties": {"a": {"const": 1}}, "required": ["a"]}),
    )
    for text in (b'{"a":1}', b'{"a": 1}', b'{\n\t"a": 1\n}'):
        assert IM_END in (tokens_allowed(grammars.state(grammar, tuple(text))) or ())
    for spaces in (b" ", b"\n" + b" " * 40):
        assert tokens_allowed(grammars.state(grammar, tuple(b"{" + spaces))) == [ord('"')]
    assert tokens_allowed(grammars.state(schema(True), tuple(b"[1, "))), "true is a schema, too"


@pytest.mark.parametrize(
    ("kind", "source", "message"),
    [
        (GrammarKind.REGEX, "(", "unclosed group"),
        (GrammarKind.REGEX, "(?=a)b", "look-around"),
        (GrammarKind.JSON_SCHEMA, "{", "EOF while parsing|expected"),
        (GrammarKind.JSON_SCHEMA, '{"type": "nope"}', "Invalid type: nope"),
        (GrammarKind.JSON_SCHEMA, '{"not": {"type": "string"}}', "Unimplemented keys"),
        (GrammarKind.JSON_SCHEMA, '{"$ref": "http://example.com/schema"}', "does not fetch resources"),
        (GrammarKind.JSON_SCHEMA, '{"items":' * 500 + "{}" + "}" * 500, "recursion limit"),
        (GrammarKind.LARK, "start: nobody", 'unknown name: "nobody"'),
        (GrammarKind.LARK, "start: A\nA: /a/ & /b/", "no output satisfies it"),
        (GrammarKind.LARK, "start: " + "(" * 20_000, "too deeply nested"),
    ],
)
def test_compilation_errors_name_the_field(kind: GrammarKind, source: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as caught:
        byte_grammars().state(Grammar(kind, source))
    assert caught.value.field == f"grammar.{kind.value}"
    assert len(str(caught.value)) < 500


def test_committed_tokens_must_be_a_valid_prefix() -> None:
    with pytest.raises(InvalidRequest, match="tokens: expected output that the grammar allows"):
        byte_grammars().state(regex("ab"), tuple(b"ax"))


def test_models_that_cannot_have_grammars() -> None:
    with pytest.raises(Unsupported, match="no EOS token"):
        make_grammars(fake_tokenizer_files(), eos=[], vocab_size=VOCAB_SIZE).state(regex("a"))
    words = Tokenizer(models.WordLevel({"a": 0, "<end>": 1}, unk_token="a")).to_str().encode()
    # llguidance panics on a malformed byte token.
    bytes_ = Tokenizer(models.BPE({"a": 0, "<end>": 1, "<0x41>": 2, "<0xZZ>": 3}, [], byte_fallback=True))
    bytes_.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Fuse()])
    for source in (words, bytes_.to_str().encode()):
        with pytest.raises(Unsupported, match="tokenizer cannot be used with grammars"):
            Grammars(source, eos=[1], vocab_size=4).state(regex("a"))


@pytest.mark.parametrize("lookahead", [1, 3, 7])
def test_rejected_drafts_leave_no_trace_where_tokens_are_forced_by_id(lookahead: int) -> None:
    grammar = Grammar(GrammarKind.LARK, "start: <[97-99]>{12} <[100]> <[101]> <[102]> <[103,104]>{4}")
    text, state = list(b"abcabcabcabcdefghgh"), byte_grammars().state(grammar)
    for position, token in enumerate(text):
        for length in (*range(lookahead + 1), lookahead // 2, 0):
            expected = byte_grammars().state(grammar, text[: position + length]).allowed(())
            assert state.allowed(text[position : position + length]).equal(expected), (position, length)
        state.commit([token])
