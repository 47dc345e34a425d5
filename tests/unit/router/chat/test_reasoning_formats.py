"""Each family's reasoning format through the HTTP API, and the settings and reports of formats."""

import json

import pytest
from paceline.cli.operations.status import chat_format_lines
from paceline.common.config.router import RouterConfig
from paceline.common.types.chat import ParsedReasoning, ParsedText
from paceline.text.chat_format import KNOWN_MARKERS, ChatFormat
from paceline.text.chat_output import ChatOutputParser, OutputSpec
from paceline.text.codec import TextCodec
from paceline.text.reasoning import MARKERS, Block
from paceline.text.reasoning_grammar import CLOSING_SENTENCE
from pydantic import ValidationError

from tests.support.scripted_model import MODEL_ID, TEMPLATE, Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import CALL, PORT, SPECULATION, chat, tool

TOKENS = tuple(sorted(KNOWN_MARKERS))
AS_PORT = {"type": "json_schema", "json_schema": {"name": "port", "schema": PORT}}
VIGO = '{"port": "Vigo"}'
NEXT = "<|end|><|start|>assistant"
M3 = "]<]minimax[>["
# The start and the end of the reasoning, an answer, and a call.
FAMILIES = {
    "gpt_oss": (
        "<|channel|>analysis<|message|>",
        NEXT,
        "<|channel|>final<|message|>%s",
        f"<|channel|>commentary to=functions.tide <|constrain|>json<|message|>{VIGO}",
    ),
    "gemma4": ("<|channel>thought\n", "<channel|>", "%s", '<|tool_call>call:tide{port:<|"|>Vigo<|"|>}<tool_call|>'),
    "minimax_m3": (
        "<mm:think>",
        "</mm:think>",
        "%s",
        f'{M3}<tool_call>\n{M3}<invoke name="tide">{M3}<port>Vigo{M3}</port>{M3}</invoke>\n{M3}</tool_call>',
    ),
    "kimi_k3": (
        "<|open|>think<|sep|>",
        "<|close|>think<|sep|>",
        "<|open|>response<|sep|>%s<|close|>response<|sep|><|close|>message<|sep|>",
        (
            "<|open|>response<|sep|><|close|>response<|sep|><|open|>tools<|sep|>"
            '<|open|>call tool="tide" index="1"<|sep|>'
            '<|open|>argument key="port" type="string"<|sep|>Vigo<|close|>argument<|sep|><|close|>call<|sep|>'
            "<|close|>tools<|sep|><|close|>message<|sep|>"
        ),
    ),
}


def template(start, end, answer="%s", prompt=""):
    return (
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.reasoning_content %}"
        + (start + "{{ m.reasoning_content }}" + end + answer % "{{ m.content }}")
        + "{% else %}{{ m.content }}{% endif %}<|im_end|>\n{% endfor %}{{ '<|im_start|>assistant\\n' }}"
        + prompt
    )


@pytest.mark.parametrize("name", FAMILIES)
async def test_a_family_reasons_answers_and_calls(name):
    start, end, answer, call = FAMILIES[name]
    files = tokenizer_files(template(start, end, answer, start if name == "kimi_k3" else ""), TOKENS, True)
    script = Script(reasoning_end=end)
    strict = {"tools": [tool(strict=True)]}
    async with scripted_cluster(script, files, tool_format=name) as served:

        async def ask(said, **fields):
            script.say = said
            result = await chat(served, speculation=SPECULATION[-1], **fields)
            assert result["finish"] != "length"
            reasoning = "cut" if result["reasoning"].endswith(CLOSING_SENTENCE) else result["reasoning"]
            return reasoning, result["content"], [json.loads(arguments)["port"] for _, arguments in result["calls"]]

        answers, calls = (f"{start}Hmm.{end}{rest}" for rest in (answer % VIGO, call))
        for fields in ({}, strict, {"response_format": AS_PORT}, {"response_format": AS_PORT, **strict}):
            assert await ask(answers, **fields) == ("Hmm.", VIGO, []), fields
        assert await ask(answers, reasoning_effort="none", response_format=AS_PORT) == ("", VIGO, [])
        assert await ask(calls, tools=[tool()], thinking_token_budget=2) == ("cut", "", ["Vigo"])
        assert await ask(calls, tool_choice="required", **strict) == ("Hmm.", "", ["Vigo"])
        if name != "kimi_k3":
            assert await ask(call, **strict) == ("", "", ["Vigo"])


async def test_a_call_counts_in_unclosed_reasoning_only_if_it_ends_the_turn():
    script = Script(f"<think>Use <tool_call> now.{CALL}\n{CALL}\n")
    async with scripted_cluster(script) as served:
        for budget in (-1, 300):
            result = await chat(served, tools=[tool()], thinking_token_budget=budget)
            assert (result["reasoning"], result["content"], len(result["calls"])) == ("Use <tool_call> now.", "", 2)
        script.say = f"<think>{CALL} No."
        for ends, reasoning in (([], f"{CALL} No."), ([ord(".")], f"{CALL} No")):
            result = await chat(served, tools=[tool()], stop_token_ids=ends)
            assert (result["reasoning"], result["calls"]) == (reasoning, [])
        script.say = f"<think>{CALL}</think>No."
        result = await chat(served, tools=[tool()], stop=["</think>"])
        assert (result["reasoning"], result["calls"]) == (CALL, [])


@pytest.mark.parametrize(
    ("name", "text", "reasoning", "content"),
    [
        ("gpt_oss", f"<|channel|>commentary<|message|>a{NEXT}<|channel|>analysis<|message|>b{NEXT}", "b", "a"),
        ("gpt_oss", "<|channel|>final <|constrain|>json<|message|>{}<|return|>", "", "{}"),
        ("gpt_oss", "<|channel|>analysis<|message|>a<|channel|>final<|message|>b", "a", "b"),
        ("gpt_oss", "<|channel|>analysis<|message|>a<|channel|>commentary<|message|>b", "a", "b"),
        ("gpt_oss", f"<|channel|>analysis<|message|>a{NEXT}<|channel|>fin", "a", ""),
        ("gpt_oss", "today", "", "today"),
        ("gemma4", "a<|channel>thought\nb\n<channel|>c<channel|>", "b", "ac"),
        ("gemma4", "<|channel>tho", "", ""),
        ("minimax_m3", "</mm:think>a", "", "a"),
        ("kimi_k3", "<|open|>response<|sep|>a<|close|>resp", "", "a"),
        ("muse", " to=self<|message|>a<|eom|><|start|>assistant to=user<|message|>b", "a", "b"),
    ],
)
def test_no_framing_reaches_the_content(name, text, reasoning, content):
    codec = TextCodec(tokenizer_files("", TOKENS, True))
    spec = OutputSpec(ChatFormat("json", name, codec.chat_format.token_ids).reasoning)
    parser = ChatOutputParser(spec, codec.detokenizer(special=True), block=Block.ABSENT, session_id="s")
    deltas = parser.feed(codec.encode(text)) + parser.finish()
    texts = ["".join(d.text for d in deltas if isinstance(d, kind)) for kind in (ParsedReasoning, ParsedText)]
    assert texts == [reasoning, content]


@pytest.mark.parametrize("name", MARKERS)
def test_a_format_is_detected_and_can_be_turned_off(name):
    entry = MARKERS[name]
    source = template(entry.start, entry.end + entry.next_message + entry.answer_start)
    assert TextCodec(tokenizer_files(source, ())).chat_format.reasoning_parser == name
    prompt = "Hi" + (entry.next_message and entry.end + entry.next_message)
    assert (entry.block_after(prompt), entry.block_after(prompt + entry.start)) == (Block.ABSENT, Block.OPEN)
    closed = entry.close(prompt)
    assert entry.block_after(closed) is Block.CLOSED
    assert entry.close(prompt + entry.start + "\n") == entry.close(closed) == closed


@pytest.mark.parametrize("end", ["</think>", "</think>\n", "\n</think>\n\n"])
def test_the_whitespace_around_the_end_marker_is_the_templates(end):
    markers = TextCodec(tokenizer_files(template("<think>", end))).chat_format.reasoning
    assert markers.before_end + markers.end + markers.after_end == end


async def test_unknown_formats_are_reported_until_they_are_set(caplog):
    files = tokenizer_files(TEMPLATE.replace("think>", "ponder>").replace("tool_call>", "act>"), ())

    async def status(**settings):
        async with scripted_cluster(Script("[THINK]Hm.[/THINK]Noon."), files, **settings) as served:
            return list(chat_format_lines({"stats": served.router.stats()})), (await chat(served))["reasoning"]

    (_, *warnings), _ = await status()
    assert [warning.split()[-1] for warning in warnings] == ["router.tool_format", "router.reasoning_parser"]
    by_model = {MODEL_ID: "mistral", "other": "think"}
    lines, reasoning = await status(tool_format="json", reasoning_parser="seed", model_reasoning_parser=by_model)
    assert reasoning == "Hm."
    assert lines == [
        "formats of scripted: tool calls json, reasoning mistral",
        "warning: a format is set for other, which no verifier serves",
    ]
    assert [caplog.messages.count(warning.removeprefix("warning: ")) for warning in warnings] == [1, 1]
    with pytest.raises(ValidationError, match="hermes"):
        RouterConfig(verifiers=["localhost:1"], model_tool_format={MODEL_ID: "xml"})
