"""Every format in the table parses what it writes, streams its arguments and types them by the schema."""

import json
from itertools import pairwise
from random import Random

import pytest
from paceline.text.tools.formats import FORMATS, detect_format, has_unknown_format
from paceline.text.tools.parser import ToolCallParser

from tests.unit.text.tool_samples import ARGUMENTS, SAMPLES, TOOLS, WORDS, canonical, parse, random_arguments

QWEN = SAMPLES["qwen3_coder"]
CALLED = [("tide", ARGUMENTS)]
every_format = pytest.mark.parametrize("family", FORMATS)


def write(family, *calls):
    return FORMATS[family].write([(name, json.dumps(arguments, ensure_ascii=False)) for name, arguments in calls])


@every_format
def test_a_sentence_and_a_call(family):
    text = f"Checking.\n\n{SAMPLES[family]}"
    assert parse(family, text) == ("Checking.", CALLED)
    assert parse(family, f"{text}\nDone.") == ("Checking.\nDone.", CALLED)
    assert parse(family, text, {"other": {}}) == (text, [])


@every_format
def test_any_split_of_written_calls_parses_back(family):
    rng = Random(family)
    tags = (*FORMATS[family].markers, "</｜DSML｜parameter>", "<|close|>argument<|sep|>", "]<]minimax[>[</text>")
    words = (*WORDS, *(f"{space}{tag} x" for tag in tags for space in ("", "\n")))
    for _ in range(25):
        calls = [(rng.choice(("edit", "edit.all-2")), random_arguments(rng, words)) for _ in range(rng.randint(1, 3))]
        text = write(family, *calls)
        cuts = [0, *sorted(rng.choices(range(len(text)), k=rng.randrange(len(text)))), len(text)]
        for pieces in ([text], [text[start:end] for start, end in pairwise(cuts)]):
            assert canonical(parse(family, pieces)) == canonical(("", calls)), text


@every_format
def test_a_cut_never_yields_a_complete_call_with_other_arguments(family):
    text = write(family, *CALLED * 2)
    for length in range(len(text)):
        _, calls = parse(family, [text[:length]])
        assert all(isinstance(arguments, str) or arguments == ARGUMENTS for _, arguments in calls), text[:length]


@every_format
def test_long_strings_stream(family):
    long = "x" * 1000
    for arguments in ({"text": f"{long}§"}, {"words": [f"{long}§"]}, {"undeclared": f"{long}§"}):
        deltas = ToolCallParser(family, TOOLS).feed(write(family, ("edit", arguments)).partition("§")[0])
        assert deltas[-1].text.endswith(long)


@every_format
def test_malformed_arguments_in_a_history_are_written(family):
    assert all("Cork" in FORMATS[family].write([("tide", raw)]) for raw in ('{"port": "Cork', '["Cork"]'))


@pytest.mark.parametrize("family", ["qwen3_coder", "glm", "minimax_m2", "minimax_m3", "deepseek_v4", "kimi_k3"])
def test_a_value_may_quote_a_call(family):
    sample = SAMPLES[family]
    for value in (sample, f"Write:\n{sample}\nor\n{sample}\n", sample.rpartition("2")[2] + " ends it"):
        calls = [("edit", {"text": value, "count": 1}), ("edit", {"text": value})]
        assert parse(family, write(family, *calls)) == ("", calls)


@pytest.mark.parametrize(
    ("schema", "written", "value"),
    [
        ({"type": "string"}, "007", "007"),
        ({"type": "string"}, "null", "null"),
        ({"type": "string"}, '"a"', '"a"'),
        ({"type": "string"}, "\n  a \n", "\n  a \n"),
        ({"type": "string"}, "a\n</parameter>", "a\n</parameter>"),
        ({"type": "integer"}, " 7 ", 7),
        ({"type": "integer"}, "7 days", "7 days"),
        ({"type": "number"}, "NaN", "NaN"),
        ({"type": "boolean"}, "True", True),
        ({"type": ["string", "null"]}, "None", None),
        ({"type": ["string", "null"]}, "none", "none"),
        ({"type": ["string", "null"]}, "12", "12"),
        ({"type": "string", "nullable": True}, "null", None),
        ({"type": ["integer", "null"]}, "", None),
        ({"anyOf": [{"type": "string"}, {"type": "integer"}]}, "12", 12),
        ({"oneOf": [{"type": "string"}, {"type": "integer"}]}, "1.10", "1.10"),
        ({"type": ["string", "array"]}, "[1] is a note", "[1] is a note"),
        ({"type": ["string", "array"]}, '["a"]', ["a"]),
        ({"type": ["string", "array"]}, ' ["a"] ', ' ["a"] '),
        ({"enum": ["1", 2]}, "1", "1"),
        ({"enum": ["1", 2]}, "2", 2),
        ({"enum": ["None", "All", None]}, "None", "None"),
        ({"const": "true"}, "true", "true"),
        ({"$ref": "#/$defs/zip"}, "12", "12"),
        ({"allOf": [{"$ref": "#/$defs/zip"}]}, "12", "12"),
        ({"anyOf": [{"const": str(number)} for number in range(300)]}, "299", "299"),
        ({"$ref": "#/properties/x"}, "12", 12),
        ({"type": "object"}, "{'a': (True, None), 'b': '\\x41',}", {"a": [True, None], "b": "A"}),
        ({"type": "array"}, "[a, b]", "[a, b]"),
        ({}, '{"a": 1}', {"a": 1}),
        ({}, "{a: 1}", "{a: 1}"),
        (5, "false", False),
    ],
)
def test_types_come_from_the_schema(schema, written, value):
    tools = {"f": {"properties": {"x": schema}, "$defs": {"zip": {"type": "string"}}}}
    parsed = parse("qwen3_coder", write("qwen3_coder", ("f", {"x": written})), tools)
    assert canonical(parsed) == canonical(("", [("f", {"x": value})]))


@pytest.mark.parametrize("family", ["deepseek_v32", "kimi_k3", "gemma4"])
def test_a_format_that_marks_strings_needs_no_schema(family):
    call = ("f", {"a": "1", "b": 1, "c": "null", "d": None})
    assert parse(family, write(family, call), {"f": {}}) == ("", [call])


@pytest.mark.parametrize(
    ("family", "text"),
    [
        ("qwen3_coder", QWEN.replace("\n", "")),
        ("qwen3_coder", QWEN.removeprefix("<tool_call>")),
        ("qwen3_coder", QWEN.removesuffix("</tool_call>")),
        ("qwen3_coder", QWEN.replace("</function>", "")),
        ("qwen3_coder", QWEN.replace("2\n</parameter>", "2")),
        ("qwen3_coder", "<function=tide><parameter=days>2\n<parameter=port>Cork\n</function></tool_call>"),
        ("qwen3_coder", SAMPLES["hermes"]),
        ("hermes", """<tool_call>{"name": "tide", "arguments": {port: 'Cork', "days": 2,}}</tool_call>"""),
        (
            "gpt_oss",
            f"<|channel|>analysis to=functions.tide<|constrain|>json<|message|>{json.dumps(ARGUMENTS)}<|call|>",
        ),
        ("kimi_k2", SAMPLES["kimi_k2"].replace("functions.", "")),
        ("json", f"```json\n{SAMPLES['json']}\n```"),
    ],
)
def test_common_deviations_are_tolerated(family, text):
    assert parse(family, text) == ("", CALLED)


@pytest.mark.parametrize("text", ['I have [{"name": "tide", "about": "tides"}].', f'{{"plan": {SAMPLES["json"]}}}'])
def test_json_about_a_tool_is_not_a_generic_call(text):
    assert parse("json", text) == (text, [])


@every_format
def test_a_template_that_shows_a_call_is_detected(family):
    roles = {
        "functionary": "<|start_header_id|><|python_tag|>",
        "gigachat": "<|role_sep|>",
        "granite": "<|start_of_role|>",
        "minimax_m1": "<beginning_of_sentence>",
    }
    template = "{% if tools %}{{ call.arguments }}{% endif %}" + SAMPLES[family] + roles.get(family, "")
    assert (detect_format(template), has_unknown_format(template)) == (family, family == "json")


def test_lookalikes_are_not_mistaken_for_a_known_format():
    assert has_unknown_format("{% for call in tool_calls %}<tool_call><invoke>{{ call.arguments }}{% endfor %}")
    assert has_unknown_format("{% if tools %}<tool_call>{% for k, v in call.arguments.items() %}{{ k }}={{ v }}")
    assert not has_unknown_format("You have no tools. {{ messages }}")
    assert detect_format("{# unlike <arg_key> #}" + SAMPLES["hermes"]) == "hermes"
