"""The tools that coding agents offer, and what their results contain."""

import json

import pytest
from openai.types.chat import ChatCompletion
from openai.types.responses import Response, ResponseStreamEvent
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.router.http.anthropic.request import parse_count_request
from paceline.router.http.body import MAX_BODY_BYTES
from paceline.router.http.requests import parse_chat
from paceline.router.http.responses.request import parse_response
from pydantic import TypeAdapter

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.router.chat.kit import ASK, chat, events, tool, warnings_of

PATCH = 'Begin\n+print("a\\b")\nEnd'
IMAGE = "data:image/png;base64,AA=="
SEARCH = {"type": "web_search_20250305", "name": "web_search"}


def function(name, **fields):
    return {"type": "function", "name": name, **fields}


def namespace(name, *tools, **fields):
    return {"type": "namespace", "name": name, "tools": list(tools), **fields}


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def functions(parsed):
    return [entry["function"] for entry in json.loads(parsed.tools.functions)] if parsed.tools else []


def names(parsed):
    return [entry["name"] for entry in functions(parsed)]


async def respond(served, **fields):
    """Return the response's output and warnings, after checking that its stream adds up to the same."""
    body = {"input": ASK, "temperature": 0, **fields}
    whole = await served.http.post("/v1/responses", json=body)
    assert whole.status_code == 200, whole.text
    streamed = events(await served.http.post("/v1/responses", json=body | {"stream": True}))
    deltas = {}
    for event in streamed:
        if "response" not in event:  # a response echoes the tools, which may have fewer fields than the SDK requires
            TypeAdapter(ResponseStreamEvent).validate_python(event)
        if event["type"].endswith(("_arguments.delta", "_input.delta")):
            deltas[event["output_index"]] = deltas.get(event["output_index"], "") + event["delta"]
    done = [event["item"] for event in streamed if event["type"] == "response.output_item.done"]
    output = whole.json()["output"]
    Response.model_validate(whole.json() | {"tools": []})
    assert list(map(without_ids, done)) == list(map(without_ids, output))
    assert [deltas.get(index, "") for index in range(len(done))] == [
        item.get("arguments") or item.get("input", "") for item in done
    ]
    assert warnings_of(streamed[-1]["response"]) == warnings_of(whole.json())
    return output, warnings_of(whole.json())


def without_ids(item):
    return {name: value for name, value in item.items() if name not in ("id", "call_id")}


async def test_calls_into_namespaces_come_back_with_their_namespace_and_return_in_the_history():
    tools = [
        function("start"),
        namespace("team", function("start"), description="Agents."),
        namespace("mcp__git__", function("start")),
        {"type": "web_search", "external_web_access": False},
    ]
    script = Script(call("start") + call("team__start", task="a") + call("mcp__git__start"))
    async with scripted_cluster(script) as served:
        output, warnings = await respond(served, tools=tools)
        results = [{"type": "function_call_output", "call_id": item["call_id"], "output": "ok"} for item in output]
        await respond(served, tools=tools, input=[*ASK, *output, *results])
    assert [(item.get("namespace"), item["name"]) for item in output] == [
        (None, "start"),
        ("team", "start"),
        ("mcp__git__", "start"),
    ]
    assert warnings == [("omitted_tool", "tools.3")]
    assert "About the team tools: Agents." in script.prompts[0]
    assert "web_search" not in script.prompts[0]
    assert '{"name": "team__start", "arguments": {"task": "a"}}' in script.prompts[-1]


def test_flat_names_never_collide_and_fit_the_limit():
    long = "x" * 256
    tools = [
        namespace("a", function("b__c")),
        namespace("a__b", function("c")),
        function("a__b__c"),
        namespace(long, function("one"), function("two")),
    ]
    history = [{"type": "function_call", "call_id": "1", "namespace": "a__b", "name": "c", "arguments": "{}"}]
    parsed = parse_response({"input": [*ASK, *history], "tools": tools})
    flat = names(parsed)
    assert (len(set(flat)), flat[2], max(map(len, flat))) == (5, "a__b__c", 256)
    assert [parsed.namespaced_tools.get(name) for name in flat] == [
        ("a", "b__c"),
        ("a__b", "c"),
        None,
        (long, "one"),
        (long, "two"),
    ]
    assert parsed.messages[1][1].calls[0].name == flat[1]


@pytest.mark.parametrize(
    ("said", "expected"),
    [
        (call("edit", input=PATCH), ("completed", PATCH)),
        (call("edit", patch="a"), ("completed", '{"patch": "a"}')),
        (call("edit", input="a", force=True), ("completed", '{"input": "a", "force": true}')),
        (call("edit", input=5), ("completed", '{"input": 5}')),
        (call("edit", input="rm -r /tmp/build").partition("build")[0], ("incomplete", "")),
    ],
)
async def test_a_custom_tool_gets_its_text_or_the_arguments_as_written_but_never_a_part(said, expected):
    async with scripted_cluster(Script(said)) as served:
        (item,), warnings = await respond(served, tools=[{"type": "custom", "name": "edit"}])
        body = {"messages": ASK, "temperature": 0, "tools": [{"type": "custom", "custom": {"name": "edit"}}]}
        completion = ChatCompletion.model_validate((await served.http.post("/v1/chat/completions", json=body)).json())
    assert (item["type"], item["name"], item["status"], item["input"]) == ("custom_tool_call", "edit", *expected)
    assert completion.choices[0].message.tool_calls[0].custom.input == expected[1]
    assert warnings == []


def test_custom_calls_and_their_outputs_are_read_from_the_history():
    items = [
        {"type": "custom_tool_call", "call_id": "a", "name": "edit", "input": PATCH},
        {"type": "custom_tool_call_output", "call_id": "a", "output": "Done."},
    ]
    messages = [
        {
            "role": "assistant",
            "tool_calls": [{"id": "a", "type": "custom", "custom": {"name": "edit", "input": PATCH}}],
        },
        {"role": "tool", "tool_call_id": "a", "content": "Done."},
    ]
    (_, called), (_, result) = parse_response({"input": items}).messages
    assert (json.loads(called.calls[0].arguments), result.text) == ({"input": PATCH}, "Done.")
    assert parse_chat({"messages": messages}).messages == parse_response({"input": items}).messages


TOOLS = [{"type": "web_search"}, function("f"), namespace("n", function("g"), {"type": "custom", "name": "h"})]


def allowed(mode, *tools):
    return {"type": "allowed_tools", "mode": mode, "tools": list(tools)}


@pytest.mark.parametrize(
    ("choice", "offered", "required"),
    [
        ("required", ["f", "n__g", "n__h"], True),
        (function("g"), ["n__g"], True),
        ({"type": "custom", "name": "h", "namespace": "n"}, ["n__h"], True),
        (allowed("auto", function("f"), {"type": "web_search"}), ["f"], False),
        (allowed("required", {"type": "namespace", "name": "n"}), ["n__g", "n__h"], True),
    ],
)
def test_a_choice_finds_its_tools(choice, offered, required):
    parsed = parse_response({"input": "Hi", "tools": TOOLS, "tool_choice": choice})
    assert (names(parsed), parsed.chat.tools.required) == (offered, required)


@pytest.mark.parametrize(
    ("parse", "fields", "field"),
    [
        (parse_response, {"tools": TOOLS, "tool_choice": {"type": "web_search"}}, "tool_choice.type"),
        (parse_response, {"tools": TOOLS[:1], "tool_choice": "required"}, "tools.0.type"),
        (parse_response, {"tools": TOOLS, "tool_choice": allowed("required", TOOLS[0])}, "tools.0.type"),
        (parse_count_request, {"tools": [SEARCH], "tool_choice": {"type": "any"}}, "tools.0.type"),
        (
            parse_count_request,
            {"tools": [{"name": "f"}, SEARCH], "tool_choice": {"type": "tool", "name": "web_search"}},
            "tools.1.type",
        ),
    ],
)
def test_a_required_hosted_tool_is_refused_by_name(parse, fields, field):
    with pytest.raises(Unsupported, match="web_search") as caught:
        parse({"input" if parse is parse_response else "messages": ASK, **fields})
    assert caught.value.field == field


@pytest.mark.parametrize(
    ("tools", "field"),
    [
        ([{"type": "funtion", "name": "f"}], "tools.0.type"),
        ([{"name": "f"}], "tools.0.type"),
        ([TOOLS[0], function("f", parameters=[])], "tools.1.parameters"),
        ([namespace("n", function("f"), function("g", strict=1))], "tools.0.tools.1.strict"),
        ([namespace("n", function("f"), function("f"))], "tools"),
        ([namespace("n", namespace("m"))], "tools.0.tools.0.type"),
        ([namespace("a b")], "tools.0.name"),
        ([{"type": "namespace", "name": "n"}], "tools.0.tools"),
        ([TOOLS[0], {"type": "custom", "name": "f", "format": {"type": "json"}}], "tools.1.format"),
    ],
)
def test_errors_name_the_tool_as_the_client_listed_it(tools, field):
    with pytest.raises(InvalidRequest) as caught:
        parse_response({"input": "Hi", "tools": tools})
    assert caught.value.field == field


async def test_an_error_from_the_router_names_the_tool_as_the_client_listed_it():
    unique = {"type": "object", "properties": {"a": {"type": "array", "uniqueItems": True}}}
    tools = [TOOLS[0], namespace("n", function("f", parameters=unique, strict=True))]
    async with scripted_cluster(Script("Hi.")) as served:
        response = await served.http.post("/v1/responses", json={"input": "Hi", "tools": tools})
    assert response.json()["error"]["param"] == "tools.1.tools.0.parameters"


def test_the_details_of_a_hosted_tool_and_its_earlier_calls_are_left_out_with_it():
    earlier = {"type": "web_search_call", "id": "ws_1", "status": "completed"}
    items = [*ASK, earlier, {"role": "assistant", "content": "Noon."}, *ASK]
    parsed = parse_response({"input": items, "tools": TOOLS[:1], "include": ["web_search_call.results"]})
    assert (parsed.tools, len(parsed.messages)) == (None, 3)
    assert parsed.warnings.params("omitted_content") == ["input.1"]
    blocks = [{"type": "server_tool_use"}, {"type": "web_search_tool_result"}, {"type": "text", "text": "Noon."}]
    parsed = parse_count_request({"messages": [*ASK, {"role": "assistant", "content": blocks}, *ASK]})
    assert (parsed.messages[1], len(parsed.warnings.params("omitted_content"))) == (("assistant", ("Noon.",)), 2)


@pytest.mark.parametrize("output", ["Win.", [{"type": "input_text", "text": "Win."}]])
async def test_an_output_that_answers_no_call_is_shown_under_its_tools_name(output):
    report = {"type": "function_call_output", "namespace": "agent", "name": "goal", "output": output}
    script = Script("Hi.")
    async with scripted_cluster(script) as served:
        await respond(served, input=[*ASK, report])
    assert "agent__goal reported:\nWin." in script.prompts[0]


def test_items_add_tools():
    found = {"type": "tool_search_output", "tools": [function("f", description="New.")]}
    items = [{"type": "additional_tools", "role": "developer", "tools": [function("g")]}, *ASK, found]
    parsed = parse_response({"input": items, "tools": [function("f")]})
    assert [(entry["name"], entry.get("description")) for entry in functions(parsed)] == [("f", "New."), ("g", None)]


def test_blocks_add_and_remove_tools_in_order():
    def reference(change, name):
        return {"type": f"tool_{change}", "tool": {"type": "tool_reference", "name": name}}

    def definition(name):
        return {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": {"name": name}}}

    blocks = [reference("removal", "a"), reference("removal", "b"), reference("addition", "b")]
    blocks += [definition("c"), definition("d"), definition("e"), reference("removal", "e")]
    messages = [*ASK, {"role": "system", "content": blocks}]
    parsed = parse_count_request({"messages": messages, "tools": [{"name": name} for name in "abc"]})
    assert (names(parsed), len(parsed.messages)) == (["b", "c", "d"], 1)


def with_result(path, *parts):
    parts = list(parts)
    if path == "/v1/responses":
        called = {"type": "function_call", "call_id": "a", "name": "look", "arguments": "{}"}
        return {"input": [*ASK, called, {"type": "function_call_output", "call_id": "a", "output": parts}]}
    if path == "/v1/chat/completions":
        called = {"role": "assistant", "tool_calls": [{"id": "a", "function": {"name": "look", "arguments": "{}"}}]}
        return {"messages": [*ASK, called, {"role": "tool", "tool_call_id": "a", "content": parts}]}
    called = {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "look", "input": {}}]}
    result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": parts}]}
    return {"messages": [*ASK, called, result], "max_tokens": 9}


@pytest.mark.parametrize(
    ("path", "part", "medium", "field"),
    [
        ("/v1/responses", {"type": "input_image", "image_url": IMAGE}, "image", "input.2.output.1"),
        ("/v1/responses", {"type": "input_file", "file_data": IMAGE}, "image", "input.2.output.1"),
        ("/v1/responses", {"type": "input_file", "file_data": "JVBERi0="}, "file", "input.2.output.1"),
        ("/v1/responses", {"type": "hologram"}, "content", "input.2.output.1"),
        ("/v1/chat/completions", {"type": "image_url", "image_url": {"url": IMAGE}}, "image", "messages.2.content.1"),
        ("/v1/chat/completions", {"type": "input_audio", "input_audio": {}}, "audio", "messages.2.content.1"),
        ("/v1/messages", {"type": "image", "source": {"data": "AA=="}}, "image", "messages.2.content.0.content.1"),
        (
            "/v1/messages/count_tokens",
            {"type": "document", "source": {"type": "base64", "data": "AA=="}},
            "document",
            "messages.2.content.0.content.1",
        ),
    ],
)
async def test_media_in_a_result_becomes_a_note_and_its_text_is_kept(path, part, medium, field):
    script = Script("Hi.")
    body = with_result(path, {"type": "text", "text": "Before."}, part, {"type": "text", "text": "After."})
    async with scripted_cluster(script) as served:
        response = await served.http.post(path, json=body)
        await served.http.post(path.removesuffix("/count_tokens"), json=body)
    assert warnings_of(response.json()) == [("omitted_content", field)]
    reason = "the model reads only text" if medium == "image" else "the model cannot read it"
    assert f"Before.\n[The {medium} was left out, because {reason}.]\nAfter." in script.prompts[0]


@pytest.mark.parametrize(
    ("part", "text"),
    [
        ({"type": "tool_reference", "tool_name": "ls"}, "The tool ls is available."),
        ({"type": "document", "title": "Tides", "source": {"type": "text", "data": "Noon."}}, "Tides\nNoon."),
        ({"type": "document", "source": {"type": "content", "content": [{"type": "text", "text": "Noon."}]}}, "Noon."),
        (
            {
                "type": "search_result",
                "title": "Tides",
                "source": "a.txt",
                "content": [{"type": "text", "text": "No."}],
            },
            "Tides\na.txt\nNo.",
        ),
    ],
)
def test_blocks_that_hold_text_are_rendered(part, text):
    parsed = parse_count_request(with_result("/v1/messages", part))
    assert (parsed.messages[-1][1].text, bool(parsed.warnings)) == (text, False)


@pytest.mark.parametrize("path", ["/v1/responses", "/v1/chat/completions", "/v1/messages", "/v1/messages/count_tokens"])
async def test_only_media_may_exceed_the_limit_on_a_body(path):
    data = "A" * (MAX_BODY_BYTES // 2)
    images = with_result(path, *[{"type": "image", "source": {"data": data}}] * 3)
    async with scripted_cluster(Script("Hi.")) as served:
        assert (await served.http.post(path, json=images)).status_code == 200
        assert (await served.http.post(path, json=images | {"metadata": {"a": data, "b": data}})).status_code == 413


async def test_many_tools_and_long_names_are_accepted_and_many_calls_delivered():
    name = "mcp__" + "x" * 195
    tools = [tool(f"t{index}", {}) for index in range(129)] + [tool(name, {})]
    async with scripted_cluster(Script(call(name) + call("t0") * 17)) as served:
        result = await chat(served, tools=tools, max_tokens=2000)
    assert [called for called, _ in result["calls"]] == [name] + ["t0"] * 17


@pytest.mark.parametrize(
    ("setting", "calls", "finish"), [("deliver", [("cat", '{"path": "a"}')], "tool_calls"), ("text", [], "stop")]
)
async def test_a_marked_call_to_an_undeclared_tool_reaches_the_client_unless_configured(setting, calls, finish):
    async with scripted_cluster(Script(call("cat", path="a")), undeclared_tool_calls=setting) as served:
        result = await chat(served, tools=[tool("ls", {})])
    assert (result["calls"], result["finish"]) == (calls, finish)
    assert result["content"] == ("" if calls else call("cat", path="a"))
