"""Budgets and grammars after reasoning, for every format, against the real grammar engine."""

import random
from functools import cache

import pytest
from paceline.common.types.chat import ParsedReasoning, ParsedText
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.fake.tokenizer import IM_END
from paceline.engine.grammar import make_grammars
from paceline.text.chat_format import ChatFormat
from paceline.text.chat_output import ChatOutputParser, OutputSpec
from paceline.text.codec import TextCodec
from paceline.text.reasoning import MARKERS, Block
from paceline.text.reasoning_grammar import CLOSING_SENTENCE, Budget, OutputGrammar

from tests.support.scripted_model import tokenizer_files

NOON = Grammar(GrammarKind.REGEX, r"Noon\.")
each_model = pytest.mark.parametrize(
    ("name", "has_tokens"),
    [*((name, True) for name in MARKERS), *((name, False) for name in ("think", "kimi", "mistral", "apriel"))],
)


@cache
def vocabulary(tokens, special):
    codec = TextCodec(tokenizer_files("", tokens, special))
    return codec, make_grammars(codec.files, eos=[IM_END], vocab_size=codec.vocab_size)


class Output:
    def __init__(self, name, has_tokens, block, budget, answer=None, *, words=(), tool_format=None):
        self.codec, grammars = vocabulary(tuple(sorted(MARKERS[name].tags)) if has_tokens else words, has_tokens)
        self.markers = markers = ChatFormat("json", name, self.codec.chat_format.token_ids).reasoning
        self.block, self.tokens = block, []
        self.budget = budget and Budget.of(budget, markers, self.codec)
        self.state = grammars.state(OutputGrammar(markers, block, answer, self.budget, [IM_END], tool_format).build())
        self.opening = markers.start if block is Block.ABSENT else ""
        self.closing = markers.before_end + markers.end + markers.after_end + markers.next_message

    def say(self, text):
        """Commit as much of the text as the grammar allows, and return whether that was all."""
        return all(self.state.allowed(())[token] and self.commit(token) for token in self.codec.encode(text))

    def say_forced(self):
        while len(allowed := self.state.allowed(()).nonzero()) == 1 and allowed.item() != IM_END:
            self.commit(allowed.item())

    def commit(self, token):
        self.state.commit([token])
        self.tokens.append(token)
        return not self.state.failure

    @property
    def text(self):
        return "".join(map(self.codec.detokenizer(special=True).feed, self.tokens))

    def parsed(self):
        assert self.state.allowed(())[IM_END]
        spec = OutputSpec(self.markers, budget=self.budget)
        parser = ChatOutputParser(spec, self.codec.detokenizer(special=True), block=self.block, session_id="s")
        deltas = parser.feed(self.tokens) + parser.finish()
        return tuple("".join(d.text for d in deltas if isinstance(d, kind)) for kind in (ParsedReasoning, ParsedText))


@each_model
def test_a_budget_closes_the_reasoning_and_an_answer_follows(name, has_tokens):
    for block, answer, budget, kept in [
        (Block.ABSENT, None, 1, "a"),
        (Block.OPEN, None, 5, "a潮"),  # within the second character
        (Block.ABSENT, NOON, 6, "a潮"),
        (Block.OPEN, NOON, 7, "a潮汐"),
    ]:
        output = Output(name, has_tokens, block, budget, answer)
        assert not output.say(output.opening + "a潮汐 and so on")
        output.say_forced()
        assert CLOSING_SENTENCE + output.closing + output.markers.answer_start in output.text
        assert answer or output.say("Noon.")
        assert output.parsed() == (kept + CLOSING_SENTENCE, "Noon.")


@each_model
def test_reasoning_does_not_reopen_after_a_budget(name, has_tokens):
    for tool_format in (None, "hermes"):
        output = Output(name, has_tokens, Block.OPEN, 2, tool_format=tool_format)
        output.say("abc")
        output.say_forced()
        output.say(output.markers.start + "again")
        output.say("Noon.")
        assert output.parsed()[0] == "ab" + CLOSING_SENTENCE
        assert "again" not in output.text


@each_model
def test_output_within_the_budget_is_unchanged(name, has_tokens):
    for budget, answer in ((30, None), (30, NOON), (None, NOON)):
        for thought in ("a <</b> [/c] ◁", ""):
            output = Output(name, has_tokens, Block.ABSENT, budget, answer)
            markers, content = output.markers, "Noon." * (1 if answer else 8)
            reasoning = thought and output.opening + thought + output.closing
            assert output.say(reasoning + markers.answer_start + content + markers.answer_end), output.text
            assert output.parsed() == (thought, content)


def test_an_end_marker_in_plain_text_may_share_tokens_with_its_neighbours():
    rng = random.Random(0)
    for _ in range(30):
        output = Output("think", False, Block.ABSENT, 12, words=("</", ".</", "think", ">\n", ">\n\n"))
        thought = "".join(rng.choices(["a", ".", "</", "<"], k=6))
        space = "\n" * rng.randrange(3)
        assert output.say(f"<think>{space}{thought}</think>{space}" + "Noon." * 4), output.text
        assert output.parsed() == (thought, "Noon." * 4)


@pytest.mark.parametrize("name", ["cohere", "solar"])
def test_only_a_familys_own_calls_may_omit_the_start_of_the_answer(name):
    for tool_format in (name, "json", None):
        output = Output(name, True, Block.OPEN, None, NOON, tool_format=tool_format)
        assert output.say(f"Hm.{output.closing}Noon.") == (tool_format == name)


def test_a_long_budget_stays_within_the_limits_of_a_grammar():
    output = Output("think", True, Block.OPEN, 8192)
    output.state.commit([ord("a")] * 8192)
    output.say_forced()
    assert output.text == CLOSING_SENTENCE + "\n</think>\n\n"
