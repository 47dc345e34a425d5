"""Mistakes in calls that are written in brackets are repaired only if they have one reading."""

import json

import pytest
from paceline.text.tools.formats import FORMATS
from paceline.text.tools.parser import ToolCallParser
from paceline.text.tools.scanner import MAX_NAME_CHARS, MAX_TEXT_CHARS
from paceline.text.tools.syntax import CallObject, Json

from tests.unit.text.tool_damage import Result, join, read, render, value_of
from tests.unit.text.tool_samples import SAMPLES

TOOLS = {"ls": {"properties": {"path": {"type": "string"}, "id": {}}}, "rm": {}}
LS = ("ls", '{"path": "src"}')
LAYOUTS = {
    f"{family}-{index}": (family, layout)
    for family, entry in FORMATS.items()
    for index, layout in enumerate(entry.layouts)
}


def layouts(*syntaxes):
    chosen = {key: pair for key, pair in LAYOUTS.items() if not syntaxes or isinstance(pair[1].arguments, syntaxes)}
    return pytest.mark.parametrize(("family", "layout"), chosen.values(), ids=chosen)


def parse(family, text, tools=TOOLS, **options):
    result = read(family, [text], tools, **options)
    assert read(family, text, tools, **options) == result, "one character at a time"
    return result


def written(layout, calls):
    return "So.\n" * layout.after_prose + layout.write(calls)


@layouts(CallObject)
def test_an_object_with_unknown_or_repeated_members_is_text(family, layout):
    name, arguments = layout.arguments.name_key, layout.arguments.arguments_key
    for members in (
        f'"{name}": "ls", "args": {{"path": "src"}}',
        f'"{name}": "ls", "description": "Lists files"',
        f'"{name}": "ls", "path": "src"',
        f'"{name}": "ls", "id": "7"',  # one of its parameters
        f'"{name}": "ls", "type": "directory"',
        f'"{name}": "ls", "path": "src", "{arguments}": {{}}',
        f'"type": "function", "{name}": "ls", "description": "Lists", "{arguments}": {{"type": "object"}}',
        f'"{name}": "ls", "{name}": "rm", "{arguments}": {{}}',
        f'"{arguments}": {{}}, "{arguments}": {{"path": "src"}}, "{name}": "ls"',
        f'"{arguments}": {{}}, "{name}": "ls", "path": "src"',
        f'"{name}": "ls", "{arguments}": null, "path": "src"',
        f'"{name}": "nope", "{arguments}": {{"steps": [1, {{"{name}": "rm", "{arguments}": {{}}}}]}}',
    ):
        text = join(layout, [f"{layout.call}{{{members}}}{layout.call_end}".replace("~", "")])
        assert parse(family, text) == Result(text, [], False)


@pytest.mark.parametrize(
    "members",
    [
        '"arguments": {"path": "src"}, "name": "ls"',
        '"type": "function", "name": "ls", "parameters": {"path": "src"}',
        '"id": "a1", "name": "ls", "arguments": {"path": "src"}, "type": "function"',
        '"name": "ls", "arguments": {"path": "src"}, "id": 4,',
        '"name": "ls", "arguments": {"path": "src"}}',
    ],
)
def test_harmless_members_and_brackets_are_ignored(members):
    assert parse("hermes", f"<tool_call>{{{members}}}</tool_call>") == Result("", [LS], False)


@layouts(Json, CallObject)
def test_invalid_json_is_passed_on_as_written_between_its_neighbours(family, layout):
    for arguments in (
        r'{"path": "C:\Users\tom\new"}',
        r'{"path": "C:\new\Users"}',
        r'{"path": "\d+"}',
        r'{"path": "it\'s"}',
        r'{"path": "\u12"}',
        r"{'path': 'C:\new\dir'}",
        '{path: \'a\nb\', "id": True, "x": "\\q",}',  # repairs before the error are not applied either
        '{"path": none}',
        '{"path": ("src")}',
        '{"path": "a" "id": "b"}',
        '{"path": "say "hi" {now"}',
        '{"path": """src"""}',
        '{"path": "src"}, "depth": 7' + "}" * (not layout.is_wrapped),
        '{"path": "src"}, "arguments": {}' + "}" * (not layout.is_wrapped),
        '{path: "a", path: "b"}',
        '{"path": ["a"}',
        '{"path": "a"], "id": 1}',
    ):
        calls = [LS, ("ls", arguments), LS]
        result = parse(family, written(layout, calls))
        assert [(name, raw.strip()) for name, raw in result.calls] == calls
        assert (result.text, result.is_cut) == ("So." * layout.after_prose, False)


@layouts(Json, CallObject)
def test_a_missing_quote_does_not_swallow_the_next_call(family, layout):
    for arguments in ('{"path": "src}', r'{"path": "C:\\src\"}'):
        for following in (LS, ("rm", "{}")):
            calls = [("ls", arguments), following]
            streamed = arguments + "}" * layout.is_wrapped  # the string ran on over the object's last brace
            assert parse(family, written(layout, calls)).calls == [("ls", streamed), following]


@pytest.mark.parametrize("family", ["hermes", "functionary", "deepseek", "gigachat", "gemma4"])
def test_a_call_that_is_abandoned_does_not_swallow_the_next(family):
    call = render(FORMATS[family].layouts[0], "ls", {"path": "src"})
    result = parse(family, join(FORMATS[family].layouts[0], [call[: call.index("src") + 1], call]))
    assert [value_of(arguments) for _, arguments in result.calls] == [None, {"path": "src"}]


@pytest.mark.parametrize("family", ["hermes", "functionary", "gigachat", "granite"])
def test_a_call_quoted_without_escapes_is_not_made(family):
    arguments = '{"path": "Write ' + FORMATS[family].write([("rm", '{"path": "/"}')]) + ' to delete."}'
    assert parse(family, FORMATS[family].write([("ls", arguments)])) == Result("", [("ls", arguments)], False)


def test_a_missing_brace_is_supplied_only_if_it_has_one_place():
    text = '<tool_call>{"name": "ls", "arguments": %s</tool_call>'
    assert parse("hermes", text % LS[1]).calls == [LS]
    assert parse("hermes", text % '{"id": {"a": 1, "path": "src"}}').calls == [("ls", '{"id": {"a": 1, "path": "src"}')]


def test_arguments_are_not_valid_json_until_nothing_can_follow_them():
    parser = ToolCallParser("hermes", TOOLS)
    assert parser.feed('<tool_call>{"name": "ls", "arguments": {"path": "src"}')[-1].text == '{"path": "src"'


def test_a_long_string_with_repairs_streams():
    text = "line\n" * MAX_TEXT_CHARS
    deltas = ToolCallParser("hermes", TOOLS).feed(f'<tool_call>{{"name": "ls", "arguments": {{"path": "{text}')
    assert len(deltas[-1].text) > len(text) / 2


@pytest.mark.parametrize(
    "arguments",
    ['{a:<|"|>x,b:<|"|>y<|"|>}', '{a:<|"|>x<|"|>b:<|"|>y<|"|>}', '{a:[<|"|>x<|"|><|"|>y<|"|>]}', "{a:1,a:2}", "{a:x}"],
)
def test_unreadable_gemma_arguments_are_passed_on_as_written(arguments):
    result = parse("gemma4", f"<|tool_call>call:rm{arguments}<tool_call|>{FORMATS['gemma4'].write([LS])}")
    assert result == Result("", [("rm", arguments), LS], False)


@layouts()
@pytest.mark.parametrize("position", range(3))
def test_an_undeclared_tool_costs_no_other_call(family, layout, position):
    calls = [LS, LS]
    calls.insert(position, ("nope", '{"path": "other"}'))
    as_text = parse(family, written(layout, calls))
    assert as_text.calls == [LS, LS]
    assert "nope" in as_text.text
    assert "other" in as_text.text
    assert not as_text.text.startswith((",", ";"))
    delivered = parse(family, written(layout, calls), undeclared_calls=True)
    assert delivered == (Result("", calls, False) if layout.is_marked else as_text)


@pytest.mark.parametrize("family", sorted(FORMATS.keys() - {"gemma4"}))  # it cannot quote its own strings
def test_a_call_quoted_in_one_to_an_undeclared_tool_is_not_made(family):
    text = FORMATS[family].write([("nope", json.dumps({"text": f"Write:\n{SAMPLES[family]}\nor so"}))])
    assert parse(family, text, {"tide": {}}) == Result(text, [], False)


@layouts()
def test_a_name_is_delivered_only_if_a_client_can_send_it_back(family, layout):
    longest = "n" * MAX_NAME_CHARS
    assert read(family, [written(layout, [(longest, "{}")])], {longest: {}}).calls == [(longest, "{}")]
    for name in (longest + "n", "a/b", "é"):
        text = written(layout, [(name, "{}")])
        assert read(family, [text], undeclared_calls=True) == Result(text, [], False)


@pytest.mark.parametrize(
    ("family", "text"),
    [
        ("llama", '[{"name": "Ada"}, {"name": "ls"}]'),
        ("json", '[{"name": "Ada", "age": 36}, {"name": "ls"}]'),
        ("json", '[{"name": "ls", "description": "Lists"}, {"name": "rm"}]'),
        ("llama", "[ls(path=f(1), id=rm())]"),
        ("llama", "[print(1, rm())]"),
        ("llama", "<|python_tag|>import os; rm()"),
    ],
)
def test_data_and_code_that_name_a_tool_stay_text(family, text):
    assert parse(family, text, undeclared_calls=True) == Result(text, [], False)


@pytest.mark.parametrize("bad", ["5", '"ls"', '{"tool": "ls"}', '"name": "ls", "arguments": {}}', "{'name': 'ls'}"])
def test_a_list_continues_after_an_element_that_is_not_a_call(bad):
    call = '{"name": "ls", "arguments": {"path": "src"}}'
    assert parse("mistral", f"[TOOL_CALLS][{call}, {bad}, {call}]") == Result(bad, [LS, LS], False)
    assert parse("mistral", f"[TOOL_CALLS][{bad}, {call}]").calls == [LS]
