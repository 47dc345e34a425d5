"""The grammars of custom tools, in every tool-call format."""

import json
import random
import re
from functools import cache

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.engine.fake.tokenizer import IM_END
from paceline.engine.grammar import make_grammars
from paceline.router.chat.custom_tools import input_of
from paceline.router.chat.tool_plan import plan_tools
from paceline.router.http.chat_tools import parse_chat_tools
from paceline.router.request_warnings import Warnings
from paceline.text.chat_format import KNOWN_MARKERS, ChatFormat
from paceline.text.chat_output import ChatOutputParser, OutputSpec
from paceline.text.codec import TextCodec
from paceline.text.reasoning import Block
from paceline.text.tools.formats import FORMATS

from tests.support.scripted_model import tokenizer_files

# The shape of the grammar of Codex's apply_patch: a line's regex is followed by a line feed, which JSON escapes.
PATCH_GRAMMAR = r"""
start: "*** Begin Patch" LF file+ "*** End Patch" LF?
file: "*** Add File: " path LF added+
    | "*** Update File: " path LF (context | changed)*  // either kind
path: /(.+)/
added: "+" /(.*)/ LF -> line
context: ("@@" | "@@ " /(.+)/) LF
changed: ("+" | "-" | " ") /(.*)/ LF

%import common.LF
"""
PATCH = '*** Begin Patch\n*** Update File: a.py\n@@\n-\tprint("a\\n")\n+\n+\tx = "é" < 1\r\n*** End Patch\n'
SUMS = """
?start: sum
sum: sum "+" product | product
product: atom ("*" atom)*
atom: INT | "(" sum ")" | ESCAPED_STRING
%import common (INT, WS, ESCAPED_STRING)
%ignore WS
"""
FILES = tokenizer_files("", tuple(sorted(KNOWN_MARKERS)), True)


@cache
def tokenizer():
    codec = TextCodec(FILES)
    return codec, make_grammars(FILES, eos=[IM_END], vocab_size=codec.vocab_size)


def custom(definition, syntax="lark", name="run"):
    form = {"type": "grammar", "grammar": {"syntax": syntax, "definition": definition}}
    return {"type": "custom", "custom": {"name": name, "format": form}}


def planned(tools, family="hermes", choice="required"):
    parsed = parse_chat_tools(tools, choice, None, Warnings())
    chat_format = ChatFormat(family, token_ids=tokenizer()[0].chat_format.token_ids)
    plan = plan_tools(parsed.toolbox.functions, parsed.options, chat_format, None)
    assert plan.output_format == family
    return plan


def written(plan, text, name="run"):
    layout = next(layout for layout in FORMATS[plan.output_format].layouts if not layout.parse_only)
    return tokenizer()[0].encode(layout.write([(name, json.dumps({"input": text}, ensure_ascii=False))]))


def allows(plan, text, name="run"):
    tokens = [*written(plan, text, name), IM_END]
    return tokenizer()[1].state(plan.grammar).num_valid_tokens(tokens) == len(tokens)


def inputs_in(plan, tokens):
    spec = OutputSpec(tools=plan.tools, tool_format=plan.output_format, enforced_tools=plan.tools)
    parser = ChatOutputParser(spec, tokenizer()[0].detokenizer(special=True), block=Block.CLOSED, session_id="s")
    parser.feed(tokens)
    parser.finish()
    return [input_of(call.arguments) for call in parser.complete_calls]


@pytest.mark.parametrize("choice", ["required", "auto"])
@pytest.mark.parametrize("family", FORMATS)
def test_every_format_allows_only_inputs_of_the_grammar(family, choice):
    plan = planned([custom(PATCH_GRAMMAR), custom("^[0-9]{4}$", "regex", "pin")], family, choice)
    assert allows(plan, PATCH)
    assert inputs_in(plan, written(plan, PATCH)) == [PATCH]
    assert allows(plan, "1234", "pin")
    for name, text in (("run", PATCH.replace("@@", "?")), ("run", "1234"), ("pin", "table"), ("pin", "12345")):
        assert not allows(plan, text, name), text


@pytest.mark.parametrize("family", FORMATS)
def test_whatever_a_model_samples_is_delivered_as_a_matching_input(family):
    regex = r"""[\s"'\\<]{1,3}a[^a-z\x80-\x{10FFFF}]{0,2}\s?"""
    plan, rng = (
        planned([custom(regex, "regex")], family, {"type": "custom", "custom": {"name": "run"}}),
        random.Random(0),
    )
    for _ in range(4):
        state, tokens = tokenizer()[1].state(plan.grammar), []
        while (token := rng.choice(state.allowed(()).nonzero().flatten().tolist())) != IM_END:
            state.commit([token])
            tokens.append(token)
        (text,) = inputs_in(plan, tokens)
        assert re.fullmatch(regex.replace(r"\x{10FFFF}", r"\U0010FFFF"), text), text


@pytest.mark.parametrize("family", ["hermes", "qwen3_coder"])
@pytest.mark.parametrize(
    ("syntax", "definition", "good", "bad"),
    [
        ("regex", r"^a$|^b+$", ["a", "bb"], ["ab", ""]),
        ("regex", r"(?i)^n\n.$", ["N\n\\", 'n\n"', "n\n\x01"], ["n\n\n", "n\\nx"]),
        ("regex", r"(?s:.)/(?P<x>\p{Lu}|[]\\[:digit:]])", ["\n/É", "a/]", "a/\\", "a/1"], ["a/é", 'a/"']),
        ("regex", r'[^"]*', ["", "\\", "\t"], ['"']),
        ("lark", SUMS, ['1 +\t(2*\n"a\\"")', "(" * 20 + "1" + ")" * 20, "+".join("1" * 99)], ["(1", "1 1", "1+"]),
        ("lark", 'start: "a" start | "b"', ["b", "a" * 99 + "b"], ["a"]),
        ("lark", 'start: e\ne: e "-" e | "!" e | e "?" | "(" e ")" | "x"', ["!x?-((x-!(x)))-x"], ["x-", "?x"]),
        ("lark", 'start: ("(" start ")")*', ["", "(()())()"], ["(()"]),
        (
            "lark",
            'start: "go"i ["!"] D~2..3 "\\x41"{,1}\nD.2: "0".."9" # digit',
            ["GO!12", "go123A"],
            ["go1", "go1234"],
        ),
        ("lark", "start: /a.b/s N\n%import common.SIGNED_NUMBER -> N", ["a\nb-1.5e3"], ["a\nb"]),
    ],
)
def test_the_language_is_that_of_the_grammar(family, syntax, definition, good, bad):
    plan = planned([custom(definition, syntax)], family)
    assert [text for text in good + bad if allows(plan, text)] == good


@pytest.mark.parametrize(
    ("syntax", "definition", "reason"),
    [
        ("regex", "(a", "unclosed group"),
        ("regex", "a)(", "unopened group"),
        ("regex", "[a", "unclosed character class"),
        ("regex", "[z-a]", "invalid part"),
        ("regex", r"(a)\1", "invalid part"),
        ("regex", "a(?=b)", "look-around"),
        ("regex", "a$b", "anchor"),
        ("regex", "(?x)a b", "flags"),
        ("lark", 'begin: "a"', "'start' is not defined"),
        ("lark", "start: start", "no input satisfies it"),
        ("lark", 'start: "a"\nstart: "b"', "defined twice"),
        ("lark", 'start: ("a"', "must be"),
        ("lark", 'start: "\\ud800"', "a string must be"),
        ("lark", "start: %json {}", "%json"),
        ("lark", "%import common.NOPE", "not a known terminal"),
        ("lark", "start: " + "(" * 99, "nested groups"),
        ("lark", "start: r0\n" + "".join(f"r{n}: r{n + 1}\n" for n in range(2000)), "nested too deeply"),
    ],
    ids=lambda value: value[:20],
)
def test_a_grammar_that_cannot_be_enforced_is_refused(syntax, definition, reason):
    with pytest.raises(InvalidRequest, match=rf"tools\.0\.custom\.format: .*{reason}"):
        planned([custom(definition, syntax)])
