"""Grammars for many tools and long names, and for lists in which the parser skips an element."""

import json

import pytest
from paceline.common.types.chat import ToolOptions
from paceline.engine.fake.tokenizer import IM_END
from paceline.router.chat.tool_plan import plan_tools
from paceline.text.chat_format import ChatFormat
from paceline.text.tools.formats import FORMATS
from paceline.text.tools.scanner import MAX_NAME_CHARS

from tests.unit.engine.test_native_tool_grammar import Constraint, vocabulary
from tests.unit.text.tool_damage import read
from tests.unit.text.tool_samples import TIDE


@pytest.mark.parametrize("family", ["hermes", "qwen3_coder", "llama", "json"])
@pytest.mark.parametrize("required", [False, True])
def test_a_name_may_have_the_greatest_length(family, required):
    name = "n" * MAX_NAME_CHARS
    constraint = Constraint(family, {name: TIDE}, required=required)
    assert constraint.allows(FORMATS[family].write([(name, '{"port": "Cork"}')]))
    assert not constraint.allows(FORMATS[family].write([(name, '{"part": "Cork"}')]))


@pytest.mark.parametrize("family", ["hermes", "qwen3_coder", "llama", "mistral", "json"])
@pytest.mark.parametrize("required", [False, True])
@pytest.mark.parametrize(("num_tools", "name_chars"), [(200, 32), (500, 32), (1024, MAX_NAME_CHARS)])
def test_many_tools_fit_and_a_strict_one_is_still_enforced(family, required, num_tools, name_chars):
    names = [f"tool{number}".ljust(name_chars, "_") for number in range(num_tools)]
    functions = json.dumps([{"function": {"name": name, "parameters": TIDE}} for name in (*names, "tide")])
    plan = plan_tools(functions, ToolOptions(required=required, strict=frozenset({"tide"})), ChatFormat(family), None)
    state = vocabulary(family, "plain")[1].state(plan.grammar)

    def allows(name, arguments):
        tokens = [*FORMATS[family].write([(name, arguments)]).encode(), IM_END]
        return state.num_valid_tokens(tokens) == len(tokens)

    assert plan.output_format == family
    assert allows(names[-1], '{"port": "Cork"}')
    assert allows("tide", '{"port": "Cork"}')
    assert not allows("tide", '{"part": "Cork"}')


@pytest.mark.parametrize(
    ("family", "text"),
    [
        ("llama", "[other(), tide(port=1)]"),
        ("llama", '{"a": 1}; {"name": "tide", "parameters": {"port": 1}}'),
        ("json", '[{"a": 1}, {"name": "tide", "arguments": {"port": 1}}]'),
        ("json", 'So [{"name": "other"}, {"name": "tide", "arguments": {"port": 1}}]'),
    ],
)
def test_a_call_after_another_element_does_not_escape_a_strict_schema(family, text):
    assert read(family, [text], {"tide": TIDE}).calls == [("tide", '{"port": 1}')]
    assert not Constraint(family, {"tide": TIDE}).allows(text)
