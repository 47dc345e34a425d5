"""Forced and strict calls in each model's own format, compiled by llguidance."""

import json
from functools import cache
from random import Random

import jsonschema
import pytest
from paceline.common.types.chat import ToolOptions
from paceline.common.types.errors import InvalidRequest
from paceline.engine.fake.tokenizer import IM_END
from paceline.engine.grammar import make_grammars
from paceline.router.chat.tool_plan import plan_tools
from paceline.text.chat_format import ChatFormat
from paceline.text.codec import TextCodec
from paceline.text.tools.formats import FORMATS

from tests.support.scripted_model import tokenizer_files
from tests.unit.engine.test_tool_grammar import random_schema
from tests.unit.text.tool_samples import SAMPLES, TIDE, parse

UNQUOTED = ["qwen3_coder", "glm", "minimax_m2", "minimax_m3", "deepseek_v4", "kimi_k3", "gemma4", "lfm2"]
VOCABULARIES = ["special", "partly special", "partly added", "plain"]
NODE = {
    "type": "object",
    "properties": {"id": {"enum": ["1", "b"]}, "next": {"$ref": "#/$defs/node"}},
    "required": ["id"],
    "additionalProperties": False,
}
BOUNDED = {
    "$defs": {"node": NODE},
    "properties": {
        "code": {"type": "string", "pattern": r"^\d{2}$|^x/$"},
        "day": {"type": "string", "format": "date"},
        "note": {"type": ["string", "null"], "maxLength": 3},
        "size": {"type": "integer", "minimum": 3, "maximum": 40},
        "flags": {"type": "array", "items": {"type": "boolean"}, "minItems": 1, "maxItems": 2},
        "node": {"anyOf": [{"$ref": "#/$defs/node"}, {"enum": ["no", 5]}]},
    },
    "required": ["size"],
    "additionalProperties": False,
}
VALID = {"code": "07", "day": "2028-02-29", "note": None, "size": 3, "flags": [True], "node": {"id": "1"}}
INVALID = {"code": "123", "day": "2027-02-30", "note": "long", "size": 41, "flags": [], "node": {"id": "c"}, "x": 1}


@cache
def vocabulary(family, kind):
    markers = {"special": FORMATS[family].markers, "plain": ()}.get(kind, FORMATS[family].markers[-1:])
    files = tokenizer_files("", markers, "special" in kind)
    codec = TextCodec(files)
    return codec, make_grammars(files, eos=[IM_END], vocab_size=codec.vocab_size)


class Constraint:
    def __init__(self, family, schemas, kind="special", *, strict=True, **options):
        self.codec, grammars = vocabulary(family, kind)
        functions = json.dumps([{"function": {"name": name, "parameters": value}} for name, value in schemas.items()])
        options = ToolOptions(strict=frozenset(schemas if strict else ()), **options)
        self.plan = plan_tools(functions, options, ChatFormat(family, token_ids=self.codec.chat_format.token_ids), None)
        self.state = grammars.state(self.plan.grammar)

    def allows(self, text):
        tokens = [*self.codec.encode(text), IM_END]
        return self.state.num_valid_tokens(tokens) == len(tokens)

    def allows_call(self, arguments):
        return self.allows(FORMATS[self.plan.output_format].write([("f", json.dumps(arguments))]))

    def sample(self, rng):
        tokens = []
        while (token := rng.choice(self.state.allowed(tokens).nonzero().flatten().tolist())) != IM_END:
            tokens.append(token)
            tokens += self.state.forced(tokens)
        return "".join(map(self.codec.detokenizer(special=True).feed, tokens))


@pytest.mark.parametrize("kind", VOCABULARIES)
@pytest.mark.parametrize("family", FORMATS)
def test_forced_and_strict_calls_use_the_models_format(family, kind):
    call, framing = SAMPLES[family], FORMATS[family].framing
    answer, preamble = ("So.".join(framing.answer), "So.".join(framing.preamble)) if framing else ("So.", "So.\n")
    two = FORMATS[family].write([("tide", '{"port": ""}'), ("tide", '{"port": " <a>\\n"}')])
    forced = Constraint(family, {"tide": TIDE}, kind, required=True, strict=False)
    assert list(map(forced.allows, (call, two, answer, ""))) == [True, True, False, False]
    strict = Constraint(family, {"tide": TIDE}, kind, parallel=False)
    assert list(map(strict.allows, (preamble + call, answer, preamble + call + call))) == [True, True, False]
    for wrong in (call.replace("port", "part"), call.replace("2", "2.5")):
        assert not forced.allows(wrong)
        assert not strict.allows(preamble + wrong)


@pytest.mark.parametrize("kind", VOCABULARIES)
@pytest.mark.parametrize("family", UNQUOTED)
def test_whatever_the_grammar_allows_parses_to_valid_arguments(family, kind):
    constraint = Constraint(family, {"f": BOUNDED}, kind, required=True, parallel=False)
    assert constraint.plan.output_format == family
    assert constraint.allows_call(VALID)
    assert not any(constraint.allows_call(VALID | {key: value}) for key, value in INVALID.items())
    rng = Random(family + kind)
    for _ in range(3):
        _, ((_, arguments),) = parse(family, [constraint.sample(rng)], {"f": BOUNDED})
        jsonschema.Draft202012Validator(BOUNDED | {"type": "object"}).validate(arguments)


@pytest.mark.parametrize("family", UNQUOTED)
def test_any_non_strict_schema_compiles(family):
    rng = Random(family)
    for _ in range(12):
        schema = random_schema(rng) | {"properties": {"a": random_schema(rng), "b": random_schema(rng)}}
        assert Constraint(family, {"f": schema}, required=True, strict=False).plan.output_format == family
    assert Constraint(family, {"f": {}}, required=True, strict=False).allows_call(VALID)


@pytest.mark.parametrize("family", UNQUOTED)
@pytest.mark.parametrize("schema", [{"type": "string", "pattern": "(?!a)b"}, {"type": "array", "uniqueItems": True}])
def test_a_strict_schema_that_cannot_be_enforced_is_refused_by_its_field(family, schema):
    with pytest.raises(InvalidRequest, match=r"tools\.1\.function\.parameters"):
        Constraint(family, {"tide": TIDE, "f": {"properties": {"a": schema}}})


def test_a_strict_schema_that_only_json_can_express_uses_the_generic_format():
    constraint = Constraint("glm", {"f": {"properties": {"a": {"type": ["string", "integer"], "minimum": 5}}}})
    assert constraint.plan.prompt_format == constraint.plan.output_format == "json"
    assert [constraint.allows_call({"a": value}) for value in ("1", 1, 5)] == [True, False, True]


def test_a_strict_string_may_mention_its_closing_tag():
    assert Constraint("qwen3_coder", {"f": TIDE}, "plain").allows_call({"port": "Use </parameter> here."})


@pytest.mark.parametrize("family", ["qwen3_coder", "minimax_m3", "json"])
def test_many_tools_and_long_bounds_stay_within_the_lexers_limits(family):
    schemas = {f"tool{number}": TIDE for number in range(120)}
    schemas["tide"] = {"properties": TIDE["properties"] | {"port": {"type": "string", "maxLength": 50_000}}}
    constraint = Constraint(family, schemas, "plain")
    tokens = [*f"So. {SAMPLES[family]}".encode(), IM_END]
    assert constraint.plan.output_format == family
    assert all(constraint.state.allowed(tokens[:index])[token] for index, token in enumerate(tokens))


@pytest.mark.parametrize("combinator", ["anyOf", "allOf"])
def test_references_that_multiply_cost_bounded_work(combinator):
    definitions = {str(level): {combinator: [{"$ref": f"#/$defs/{level + 1}"}] * 30} for level in range(7)}
    properties = {f"key{number}": {"$ref": "#/$defs/0"} for number in range(500)}
    schema = {"$defs": definitions | {"7": {"enum": list(range(2000))}}, "properties": properties}
    assert Constraint("glm", {"f": schema}, required=True, strict=False).allows_call({"key0": 1})
