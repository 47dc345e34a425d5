"""Tool-call parsers handle each model family's output under every chunking."""

import json
from collections.abc import Iterable, Sequence
from typing import get_args

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.chat import Delta, ParsedArguments, ParsedCall, ParsedText
from paceline.text.tools.formats import FORMATS, detect_format
from paceline.text.tools.parser import ToolCallParser
from paceline.text.tools.scanner import MAX_TEXT_CHARS

from tests.unit.text.tool_outputs import COUNT, NAMES, WRITERS, Output, outputs

TOOLS = {name: {} for name in NAMES}


def read(family: str, pieces: Iterable[str]) -> tuple[str, list[tuple[str, str]]]:
    """Parse a chunked output into its text and calls."""
    reader = ToolCallParser(family, TOOLS)
    deltas: list[Delta] = [delta for piece in pieces for delta in reader.feed(piece)] + reader.finish()
    parsed_text, calls = "", list[tuple[str, str]]()
    for delta in deltas:
        if isinstance(delta, ParsedText):
            parsed_text += delta.text
        elif isinstance(delta, ParsedCall):
            assert delta.index == len(calls)
            calls.append((delta.name, ""))
        else:
            assert isinstance(delta, ParsedArguments)
            assert delta.index == len(calls) - 1, "arguments come after their call's beginning, and before the next"
            calls[-1] = (calls[-1][0], calls[-1][1] + delta.text)
    return parsed_text, calls


def meant(calls: Sequence[tuple[str, str]], output: Output) -> list[tuple[str, object]]:
    """Return the calls with parsed arguments, or the raw text of truncated ones."""
    cut = [isinstance(arguments, str) for _, arguments in output.calls]
    return [(name, text if left else json.loads(text)) for (name, text), left in zip(calls, cut, strict=True)]


@pytest.mark.parametrize("family", WRITERS)
def test_every_output_parses_under_every_chunking(family: str) -> None:
    texts = set()
    for output in outputs(family):
        text = output.text
        texts.add(text)
        whole = read(family, [text])
        assert (whole[0], len(whole[1])) == (output.content, len(output.calls)), text
        assert meant(whole[1], output) == list(output.calls), text
        assert read(family, text) == whole, f"one character at a time: {text}"
        for cut in range(1, len(text)):
            assert read(family, (text[:cut], text[cut:])) == whole, f"cut at {cut}: {text}"
    assert len(texts) > 0.8 * COUNT, "outputs are of many kinds"


def test_arguments_are_streamed() -> None:
    reader = ToolCallParser("hermes", TOOLS)
    assert reader.feed('Hm.\n<tool_call>\n{"name": "get_weather", ') == [ParsedText("Hm.")]
    assert reader.feed('"arguments": {"ci') == [ParsedCall(0, "get_weather"), ParsedArguments(0, '{"ci')]
    assert reader.feed('ty": "Os') == [ParsedArguments(0, 'ty": "Os')]
    assert reader.feed('lo"}}\n</tool_call>') == [ParsedArguments(0, 'lo"}')]
    assert reader.finish() == []


def test_common_model_mistakes_are_tolerated() -> None:
    for written, arguments in (
        ('{"name": "get_weather", "arguments": "{\\"a\\": 1}"}', '{"a": 1}'),  # an object within a string
        ('{"name": "get_weather", "arguments": {"a": "x\ny"}}', '{"a": "x\\ny"}'),  # a line broken in a string
        ('{"arguments": {"a": 1}, "name": "get_weather"}', '{"a": 1}'),
        ('{"name": "get_weather", "arguments": null}', "{}"),
        ('{"name": "get_weather"}', "{}"),
    ):
        assert read("hermes", [f"<tool_call>{written}</tool_call>"]) == ("", [("get_weather", arguments)])


def test_json_that_cannot_be_repaired_is_passed_on_and_later_calls_survive() -> None:
    calls = [("get_weather", '{"a": [1 2], "b": "}"}'), ("get_weather", "{}")]
    assert read("hermes", FORMATS["hermes"].write(calls)) == ("", calls)


def test_buffering_is_bounded() -> None:
    reader = ToolCallParser("llama", TOOLS)
    text = '{"story": "' + "x" * (2 * MAX_TEXT_CHARS)
    parsed_text = "".join(delta.text for delta in reader.feed(text) if isinstance(delta, ParsedText))
    assert parsed_text == text
    assert read("llama", ["[" * 5000]) == ("[" * 5000, [])
    assert read("llama", ["[get_weather(a=" + "[" * 5000])[1] == []


@pytest.mark.parametrize(
    ("template", "family"),
    [
        ("{{ '<tool_call>' }}{{ call.arguments | tojson }}", "hermes"),
        ("{{ '<tool_call>' }}<function=f><parameter=x>{{ arguments }}", "qwen3_coder"),
        ("{{ '<|python_tag|>' }}", "llama"),
        ('Environment: ipython {"name": function name, "parameters": dictionary}', "llama"),
        ("{{ '[TOOL_CALLS] ' }}", "mistral"),
        ("{{ '<｜tool▁calls▁begin｜>' }}", "deepseek"),
        ("{{ message.content }}", "json"),
    ],
)
def test_format_is_detected_from_the_template(template: str, family: str) -> None:
    assert detect_format(template) == family


def test_every_format_can_be_configured() -> None:
    assert set(get_args(RouterConfig.model_fields["tool_format"].annotation)) == {"", *FORMATS}


def test_text_on_both_sides_of_a_call_stays_apart() -> None:
    call = '<tool_call>{"name": "get_weather", "arguments": {}}</tool_call>'
    assert read("hermes", [f"Let me check.\n{call}\nOne moment."])[0] == "Let me check.\nOne moment."
    assert read("hermes", [f"{call}\nOne moment."])[0] == "One moment."


@pytest.mark.parametrize("rest", [",", ', {"na', ', {"name": "get_weather"'])
def test_the_cut_off_rest_of_a_list_of_calls_is_not_content(rest: str) -> None:
    content, calls = read("json", ['[{"name": "get_weather", "arguments": {}}' + rest])
    assert (content, len(calls)) == ("", 1)


@pytest.mark.parametrize(("number", "num_calls"), [("1e308", 1), ("1e999", 0), ("9" * 400, 0)], ids=range(3))
def test_a_number_that_overflows_is_not_an_argument(number: str, num_calls: int) -> None:
    _, calls = read("llama", [f"<|python_tag|>{min(filter(str.isidentifier, NAMES))}(x={number})"])
    assert len(calls) == num_calls
