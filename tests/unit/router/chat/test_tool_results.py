"""A model whose template prints no ids still reads each result as its own call's."""

import json

import pytest
from paceline.common.types.requests import Toolbox
from paceline.text.adaptation.results import NO_RESULT
from paceline_client import Message, ToolCall

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.router.chat.kit import refusal
from tests.unit.text.test_adaptation import HABITS, A, U, call, render, result, template

NONE = f"[tool {NO_RESULT}]"
F, FG = "[assistant <f a=1>]", "[assistant <f a=1><g a=1>]"
RF, RG = result("f", "F"), result("g", "G")
PORTS = {"c0": "Hull", "c1": "Goole"}


def with_ids(message, *ids):
    return message | {"tool_calls": [one | {"id": new} for one, new in zip(message["tool_calls"], ids, strict=True)]}


CASES = {
    "in order": ([call("fg"), RF, RG], f"{FG}[tool F][tool G]"),
    "reversed": ([call("fg"), RG, RF], f"{FG}[tool F][tool G]"),
    "first missing": ([call("fg"), RG], f"{FG}{NONE}[tool G]"),
    "last missing": ([call("fg"), RF], f"{FG}[tool F]{NONE}"),
    "all missing": ([call("fg")], f"{FG}{NONE}{NONE}"),
    "missing earlier": ([call("fg"), RG, A, U], f"{FG}{NONE}[tool G][assistant A][user U]"),
    "user text between": ([call("fg"), RG, U, RF], f"{FG}[tool F][tool G][user U]"),
    "user text first": ([call("fg"), U, RG, RF], f"{FG}[tool F][tool G][user U]"),
    "a message for each call": ([call("f"), call("g"), RG, RF], f"{F}[tool F][assistant <g a=1>][tool G]"),
    "after a later call": (
        [call("fg"), RG, call("h"), RF, result("h")],
        f"{FG}[tool F][tool G][assistant <h a=1>][tool R]",
    ),
    "unknown id": ([call("fg"), result("x"), RG], f"{FG}{NONE}[tool G][user The function returned:\nR]"),
    "repeated": ([call("fg"), RF, RF, RG], f"{FG}[tool F][tool G]"),
    "in two parts": ([call("fg"), RF, RG, result("f", "2")], f"{FG}[tool F\n\n2][tool G]"),
    "a second after a later call": (
        [call("f"), RF, call("g"), result("f", "2"), RG],
        f'{F}[tool F][assistant <g a=1>][tool G][user f({{"a": 1}}) returned:\n2]',
    ),
    "after an answer": ([call("f"), A, RF], f'{F}{NONE}[assistant A][user f({{"a": 1}}) returned:\nF]'),
    "ids reused later": (
        [call("fg"), RF, RG, call("fg"), result("g", "2"), result("f", "1")],
        f"{FG}[tool F][tool G]{FG}[tool 1][tool 2]",
    ),
    "an unanswered id reused": ([call("f"), U, call("f"), RF], f"{F}{NONE}[user U]{F}[tool F]"),
    "one id for all": ([with_ids(call("fg"), "f", "f"), RF, result("f", "G")], f"{FG}[tool F][tool G]"),
    "one id in two messages": ([call("f"), call("f"), RF, result("f", "2")], f"{F}[tool F]{F}[tool 2]"),
    "no ids": ([with_ids(call("fg"), None, None), result(None, "F"), result(None, "G")], f"{FG}[tool F][tool G]"),
}


@pytest.mark.parametrize("name", CASES)
def test_results_follow_their_calls(name):
    messages, expected = CASES[name]
    assert render(template(), [U, *messages]).split("|")[1] == "[user U]" + expected


def test_a_template_that_prints_ids_and_names_gets_those_of_the_calls():
    prints_ids = ("m.role == 'tool'", "{% set text = m.tool_call_id ~ ' ' ~ m.name ~ ' ' ~ text %}")
    prompt = render(template(prints_ids), [U, with_ids(call("fg"), "1", "2"), result("2")])
    assert prompt.endswith(f"[tool 1 f {NO_RESULT}][tool 2 g R]")


def test_a_template_for_single_calls_gets_the_note_too():
    prompt = render(template(HABITS["one call"]), [U, call("fg"), RG])
    assert prompt.endswith(f"{F}{NONE}[assistant <g a=1>][tool G]")


def test_final_calls_need_no_results_if_no_turn_follows():
    assert template().render([U, call("fg")], Toolbox("[]", "hermes"), ending="closed").endswith(FG)


def bodies(results):
    """Return each API's request with calls for both ports, and these results by call id."""
    calls = {key: {"name": "tide", "arguments": json.dumps({"port": port})} for key, port in PORTS.items()}
    chat = [
        {"role": "assistant", "tool_calls": [{"id": key, "function": function} for key, function in calls.items()]},
        *({"role": "tool", "tool_call_id": key, "content": text} for key, text in results),
    ]
    items = [
        *({"type": "function_call", "call_id": key, **function} for key, function in calls.items()),
        *({"type": "function_call_output", "call_id": key, "output": text} for key, text in results),
    ]
    custom = [
        *({"type": "custom_tool_call", "call_id": key, "name": "tide", "input": port} for key, port in PORTS.items()),
        *({"type": "custom_tool_call_output", "call_id": key, "output": text} for key, text in results),
    ]
    uses = [{"type": "tool_use", "id": key, "name": "tide", "input": {"port": port}} for key, port in PORTS.items()]
    blocks = [
        {"role": "assistant", "content": uses},
        *(
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": key, "content": text}]}
            for key, text in results
        ),
    ]
    return [
        ("/v1/chat/completions", {"messages": [U, *chat]}),
        ("/v1/responses", {"input": [U, *items]}),
        ("/v1/responses", {"input": [U, *custom]}),
        ("/v1/messages", {"messages": [U, *blocks], "max_tokens": 9}),
    ]


async def test_every_api_pairs_them():
    script = Script("A")
    calls = tuple(ToolCall(key, "tide", json.dumps({"port": port})) for key, port in PORTS.items())
    async with scripted_cluster(script) as served:
        for results, hull in (([("c1", "7"), ("c0", "6")], "6"), ([("c1", "7")], NO_RESULT)):
            ending = f"</tool_call><|im_end|>\n<|im_start|>tool\n{hull}<|im_end|>\n<|im_start|>tool\n7<|im_end|>\n"
            for path, body in bodies(results):
                script.prompts.clear()
                assert (await served.http.post(path, json=body)).status_code == 200
                assert script.prompts[-1].endswith(ending)
            script.prompts.clear()
            answers = [Message("tool", text, tool_call_id=key) for key, text in results]
            await served.sdk.chat([Message("user", "U"), Message("assistant", tool_calls=calls), *answers])
            assert script.prompts[-1].endswith(ending)
        without_id = await refusal(served, messages=[U, call("fg"), {"role": "tool", "content": "7"}])
        assert without_id["param"] == "messages.2.tool_call_id"
