"""What the compiled tool-call grammars accept and reject."""

import json
from random import Random
from typing import Any

import pytest
from paceline.common.types.chat import ParsedArguments, ParsedCall, ToolOptions
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.grammar import make_grammars
from paceline.router.chat.tool_plan import plan_tools
from paceline.text.chat_format import ChatFormat
from paceline.text.codec import TextCodec
from paceline.text.tools.formats import FORMATS
from paceline.text.tools.parser import ToolCallParser

from tests.support.scripted_model import tokenizer_files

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


def grammar(chat_format=None, value=None, schemas=SCHEMAS, **options):
    functions = json.dumps([{"function": {"name": name, "parameters": schema}} for name, schema in schemas.items()])
    value = value and Grammar(GrammarKind.JSON_SCHEMA, value)
    return plan_tools(functions, ToolOptions(**options), chat_format or ChatFormat(), value).grammar.source


@pytest.fixture(scope="module")
def fits() -> Any:
    grammars = make_grammars(fake_tokenizer_files(), eos=[IM_END], vocab_size=VOCAB_SIZE)

    def fits(source: str, text: str) -> bool:
        tokens = [*text.encode(), IM_END]
        return grammars.state(Grammar(GrammarKind.LARK, source)).num_valid_tokens(tokens) == len(tokens)

    return fits


def test_calls_fit_the_schemas_of_their_tools(fits: Any) -> None:
    source = grammar(required=True)
    assert [fits(source, text) for text in CALLS] == [True] * len(CALLS)
    assert not any(fits(source, text) for text in [*NO_CALLS, "[]", "", "hello"])
    assert [fits(grammar(required=True, parallel=False), text) for text in CALLS] == [True, True, False]


def test_text_is_allowed_but_a_call_once_begun_must_be_valid(fits: Any) -> None:
    source = grammar()
    texts = ["", "hello\nthere", "[1, 2]", '[{"nam', "{}", f"I said {STOP}", 'So [{"name": "Ada"}], [{"name": "stop"}]']
    assert [fits(source, text) for text in [*CALLS, *texts]] == [True] * (len(CALLS) + len(texts))
    assert not any(fits(source, text) for text in NO_CALLS)


def test_a_structured_output_is_allowed_instead_of_a_call(fits: Any) -> None:
    source = grammar(value='{"type": "object", "properties": {"sum": {"type": "integer"}}}')
    assert [fits(source, text) for text in [*CALLS, '{"sum": 5}']] == [True] * (len(CALLS) + 1)
    assert not any(fits(source, text) for text in [*NO_CALLS, "5", '{"sum": "5"}'])


OTHER_FORMS = {
    "deepseek": [
        (
            '<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>weather\n```json\n{"city": "Rome"}\n```'
            "<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
        )
    ],
    "llama": [
        'So.<|python_tag|>{"name": "weather", "parameters": {"city": "Rome"}}',
        '{"type": "function", "name": "weather", "parameters": {"city": "Rome"}}',
    ],
    "mistral": ['[TOOL_CALLS]weather[ARGS]{"city": "Rome"}', '[TOOL_CALLS]weather[CALL_ID]a1[ARGS]{"city": "Rome"}'],
    "json": [f"\n[\n  {ROME}]"],
}
EVASIONS = [  # the parsers take these for calls
    '[weather(city="Paris")]',
    ' {"parameters": {"city": "Paris"}, "name": "weather"}',
    '[ {"arguments": {"city": "Paris"}, "name" : "weather"}]',
    '<tool_call>{"arguments": {"city": "Paris"}, "name": "weather"}</tool_call>',
]


@pytest.mark.parametrize("family", [name for name, entry in FORMATS.items() if not entry.framing])
@pytest.mark.parametrize(("markers", "special"), [(True, True), (True, False), (False, False)])
def test_no_call_in_a_native_format_escapes_a_strict_schema(family, markers, special):
    files = tokenizer_files("", FORMATS[family].markers if markers else (), special)
    codec = TextCodec(files)
    source = grammar(ChatFormat(family, token_ids=codec.chat_format.token_ids), strict=frozenset(SCHEMAS))
    state = make_grammars(files, eos=[IM_END], vocab_size=codec.vocab_size).state(Grammar(GrammarKind.LARK, source))

    def allowed(text, encode=codec.encode):
        tokens = [*encode(text), IM_END]
        return state.num_valid_tokens(tokens) == len(tokens)

    def parsed(text):
        parser = ToolCallParser(family, SCHEMAS)
        return parser.feed(text) + parser.finish()

    write, rome = FORMATS[family].write, ("weather", '{"city": "Rome"}')
    calls = [write([rome]), write([rome, ("stop", "{}")]), *OTHER_FORMS.get(family, ())]
    for text in calls:
        assert allowed(text), text
        arguments = "".join(delta.text for delta in parsed(text) if isinstance(delta, ParsedArguments))
        assert arguments in (rome[1], rome[1] + "{}")
    assert all(map(allowed, ["", "Hello\n<b>", "[1, 2]", '{"sum": 5}', "I can call weather(city)."]))
    for text in [*(call.replace("Rome", "Paris") for call in calls), *EVASIONS]:
        if any(isinstance(delta, ParsedCall) for delta in parsed(text)):
            assert not allowed(text), text
            assert not allowed(text, str.encode), f"spelled in bytes: {text}"


def random_schema(rng, depth=0):
    """Return a schema whose keywords are valid, unsupported or of the wrong type."""
    leaves = [True, False, 5, -1, 10**12, 0.5, "string", "integer", "object", "(?!a)", "#", "#/x", [], ["a"], None, {}]
    keywords = [
        "type",
        "properties",
        "required",
        "items",
        "enum",
        "const",
        "anyOf",
        "oneOf",
        "allOf",
        "not",
        "if",
        "$ref",
        "$defs",
        "pattern",
        "format",
        "minimum",
        "maximum",
        "multipleOf",
        "minLength",
        "maxItems",
        "minItems",
        "uniqueItems",
        "additionalProperties",
        "patternProperties",
        "$schema",
        "x-guidance",
    ]
    schema = {}
    for keyword in rng.sample(keywords, rng.randrange(5)):
        child = random_schema(rng, depth + 1) if depth < 3 else {}
        schema[keyword] = rng.choice([rng.choice(leaves), rng.choice(leaves), child, [child, {}], {"a": child}])
    return schema


@pytest.mark.parametrize("required", [False, True])
def test_any_non_strict_schema_compiles(required):
    grammars = make_grammars(fake_tokenizer_files(), eos=[IM_END], vocab_size=VOCAB_SIZE)
    rng = Random(int(required))
    huge = {"properties": {"a": {"description": "x" * 70_000, "enum": [str(number) for number in range(20_000)]}}}
    for schema in [huge, *(random_schema(rng) for _ in range(300))]:
        source = grammar(schemas={"f": schema, "stop": SCHEMAS["stop"]}, required=required)
        state = grammars.state(Grammar(GrammarKind.LARK, source))
        for start in (b'[{"name": "f", "arguments": {', f"[{STOP}]".encode()):
            assert state.num_valid_tokens(list(start)) == len(start), schema
