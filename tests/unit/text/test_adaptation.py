"""No text is lost in a chat template. The templates are model-written, each with a habit of some real ones."""

import json
from itertools import combinations, pairwise

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import Toolbox
from paceline.text.adaptation.adapter import Adapter
from paceline.text.chat import ChatTemplate
from paceline.text.messages import text_parts
from paceline.text.templates import CompiledTemplate

from tests.acceptance.conversations import Chat
from tests.support.scripted_model import Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import refusal

BASE = """
{%- set state = namespace(previous='assistant') %}
{%- if tools %}{{ tools | tojson }}|{% endif %}
{%- for m in messages %}
{%- set text = m.content if m.content is string else m.content | map(attribute='text') | join %}
{%- set calls = m.tool_calls or [] %}HABITS[{{ m.role }} {{ text }}
{%- for call in calls %}<{{ call.function.name }}
{%- for key, value in call.function.arguments.items() %} {{ key }}={{ value }}{% endfor %}>
{%- endfor %}]{% endfor %}"""
SKIP, FAIL = "{% continue %}", "{{ raise_exception('no') }}"
HABITS = {
    "first part only": (
        "m.role != 'user' and m.content and m.content is not string", "{% set text = m.content[0].text %}"
    ),
    "prints parts": ("m.role in ('system', 'tool')", "{% set text = m.content %}"),
    "only parts": ("m.content is string", SKIP),
    "system in final user": ("m.role == 'system' and messages[-1].role != 'user'", SKIP),
    "alternates": (
        "m.role in ('user', 'assistant') and not calls",
        "{{ raise_exception('no') if m.role == state.previous }}{% set state.previous = m.role %}",
    ),
    "one system": ("m.role == 'system' and not loop.first", SKIP),
    "no system": ("m.role == 'system'", FAIL),
    "no system with tools": ("m.role == 'system' and tools", SKIP),
    "no system if thinking": ("m.role == 'system' and enable_thinking", SKIP),
    "no text beside calls": ("calls", "{% set text = '' %}"),
    "text or reasoning": ("calls and text and m.thinking", FAIL),
    "one call": ("calls", "{% set calls = calls[:1] %}"),
    "no calls": ("calls", "{% set calls = [] %}"),
    "no empty answer": ("m.role == 'assistant' and not text and not calls", FAIL),
    "no final answer": ("m.role == 'assistant' and loop.last", SKIP),
    "no orphans": ("m.role == 'tool' and (loop.first or loop.previtem.role == 'user')", FAIL),
    "needs reasoning": ("m.role == 'assistant' and m.thinking is undefined", FAIL),
    "needs descriptions": ("loop.first", "{% for t in tools %}{% set _ = t.function.description + '' %}{% endfor %}"),
    "id as name": ("calls", "{% set calls = [{'function': dict(calls[0].function, name=calls[0].id)}] %}"),
}  # fmt: skip
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"properties": {"a": {"type": ["string"]}}}}}]


def source(*habits):
    return BASE.replace("HABITS", "".join(f"{{% if {test} %}}{action}{{% endif %}}" for test, action in habits))


def template(*habits):
    return ChatTemplate({"chat_template.jinja": source(*habits).encode()}, {})


def render(chat_template, messages, tools=TOOLS, **kwargs):
    return chat_template.render(messages, Toolbox(json.dumps(tools), "hermes"), kwargs)


def say(role, content):
    return {"role": role, "content": content if isinstance(content, str) else text_parts(content)}


def call(names, text="", arguments='{"a": 1}'):
    calls = [{"id": name, "function": {"name": name, "arguments": arguments}} for name in names]
    return say("assistant", text) | {"tool_calls": calls}


def result(name, content="R"):
    return say("tool", content) | {"tool_call_id": name}


S, U, A = say("system", "S"), say("user", "U"), say("assistant", "A")
LOOP, LOOP_TEXT = [call("f"), result("f")], "[assistant <f a=1>][tool R]"
PARTS = ["1", "2"]


@pytest.mark.parametrize(
    ("habit", "messages", "expected"),
    [
        ("first part only", [say("system", PARTS), say("user", PARTS)], "[system 1\n2][user 12]"),
        ("first part only", [U, say("assistant", PARTS), U], "[user U][assistant 1\n2][user U]"),
        ("prints parts", [say("system", PARTS), U], "[system 1\n2][user U]"),
        ("prints parts", [say("system", []), U], "[system ][user U]"),
        ("prints parts", [U, call("f"), result("f", ["R"])], f"[user U]{LOOP_TEXT}"),
        ("only parts", [S, U], "[system S][user U]"),
        ("system in final user", [S, U], "[system S][user U]"),
        ("system in final user", [S, U, A, U, *LOOP], f"[user U][assistant A][user S\n\nU]{LOOP_TEXT}"),
        ("alternates", [U, *LOOP, U], f"[user U]{LOOP_TEXT}[assistant Understood.][user U]"),
        ("alternates", [S, A, U], "[system S][user Continue.][assistant A][user U]"),
        ("alternates", [U, A, A, U, U], "[user U][assistant A\n\nA][user U\n\nU]"),
        ("one system", [S, S, U, A, S, U], "[system S\n\nS][user U][assistant A][user S][user U]"),
        ("no system with tools", [S, U], "[user S\n\nU]"),
        ("no text beside calls", [U, call("f", "A"), result("f")], f"[user U][assistant A]{LOOP_TEXT}"),
        (
            "one call",
            [U, call("fg"), result("g", "G"), result("f")],
            f"[user U]{LOOP_TEXT}[assistant <g a=1>][tool G]",
        ),
        ("one call", [U, call("f", arguments="[7]"), result("f")], "[user U][assistant <f arguments=[7]>][tool R]"),
        (
            "one call",
            [U, call("f", arguments=r'{"a":"\ud800"}'), result("f")],
            r'[user U][assistant <f arguments={"a":"\ud800"}>][tool R]',
        ),
        (
            "no calls",
            [U, *LOOP],
            '[user U][assistant <tool_call>\n{"name": "f", "arguments": {"a": 1}}\n</tool_call>][tool R]',
        ),
        ("no empty answer", [U, say("assistant", ""), U], "[user U][user U]"),
        ("no final answer", [U, A], "[user U][assistant A][user Continue.]"),
        ("no orphans", [U, result("f")], "[user U][user The function returned:\nR]"),
        ("needs descriptions", [U, *LOOP], f"[user U]{LOOP_TEXT}"),
        ("id as name", [U, *LOOP], "[user U][assistant <functions.f:0 a=1>][tool R]"),
    ],
)
def test_a_conversation_is_adapted_and_keeps_the_templates_tool_section(habit, messages, expected):
    section, history = render(template(HABITS[habit]), messages).split("|")
    assert json.loads(section)[0]["function"]["name"] == "f"
    assert history == expected


def test_generated_conversations_lose_nothing_under_any_two_habits():
    for index, pair in enumerate(combinations(HABITS, 2)):
        if pair == ("prints parts", "only parts"):  # no form of content suits both
            continue
        chat_template = template(*map(HABITS.get, pair))
        for chat in map(Chat, range(4 * index, 4 * index + 4)):
            assert not chat.faults(render(chat_template, chat.messages, chat.tools, **chat.kwargs)), pair


def test_template_variables_are_probed_separately():
    chat_template = template(HABITS["no system if thinking"])
    assert render(chat_template, [S, U], []) == "[system S][user U]"
    assert render(chat_template, [S, U], [], enable_thinking=True) == "[user S\n\nU]"


def test_a_schema_that_the_template_cannot_render_is_described_in_text():
    habit = ("tools", "{% for p in tools[0].function.parameters.properties.values() %}{{ p.type + '' }}{% endfor %}")
    prompt = render(template(habit), [U, *LOOP])
    assert json.dumps(TOOLS[0]["function"]) in prompt
    assert prompt.endswith(LOOP_TEXT)


@pytest.mark.parametrize(
    ("condition", "ending"),
    [("m.role in ('user', 'assistant', 'tool')", "[tool R]"), ("true", "[user f returned:\nR]")],
)
def test_results_keep_their_role_only_if_the_template_knows_it(condition, ending):
    text = "{% for m in messages if " + condition + " %}[{{ m.role }} {{ m.content }}]{% endfor %}"
    assert render(ChatTemplate({"chat_template.jinja": text.encode()}, {}), [U, *LOOP]).endswith(ending)


def test_results_that_would_look_like_a_users_message_are_labelled():
    text = "{% for m in messages if m.role != 'stranger' %}"
    text += "[{{ m.role | replace('tool', 'user') }} {{ m.content }}]{% endfor %}"
    prompt = render(ChatTemplate({"chat_template.jinja": text.encode()}, {}), [U, *LOOP])
    assert prompt.endswith("[user f returned:\nR]")


def test_each_turn_extends_the_previous_prompt():
    chat_template = template(*map(HABITS.get, ("alternates", "one system", "no text beside calls", "one call")))
    turns = [[S, S, A, U], [call("fg", "A"), result("f"), result("g")], [*LOOP, U], [A, S, U], [*LOOP, S], [A, A, U]]
    histories = ([message for turn in turns[: end + 1] for message in turn] for end in range(len(turns)))
    for earlier, later in pairwise(render(chat_template, history) for history in histories):
        assert later.startswith(earlier)


def test_a_probed_template_runs_three_times_however_long_the_conversation():
    compiled, runs = CompiledTemplate(source(HABITS["alternates"])), []

    def run(messages, tools):
        runs.append(messages)
        return compiled.run(messages=messages, tools=tools)

    adapter = Adapter(run, "hermes", has_tools=True)
    adapter.render([U, *LOOP] * 2, TOOLS)
    runs.clear()
    adapter.render([U, *LOOP] * 200, TOOLS)
    assert len(runs) == 3


def test_a_long_conversation_may_take_quadratic_steps():
    scanning = template(("true", "{% for other in messages %}{% endfor %}"))
    assert render(scanning, [U, A] * 170, []) == "[user U][assistant A]" * 170


def test_a_template_that_parses_the_text_still_renders_it():
    assert render(template(("':' not in text", FAIL)), [say("user", "a:b")], []) == "[user a:b]"


@pytest.mark.parametrize(
    ("habit", "field"),
    [
        (("'A' in text", FAIL), "messages.3"),
        (("m.role == 'assistant'", SKIP), "messages.3"),
        (("true", SKIP), "messages.0"),
        (("effort", FAIL), "chat_template_kwargs"),
    ],
)
def test_a_refusal_names_its_cause(habit, field):
    with pytest.raises(InvalidRequest) as caught:
        render(template(habit), [S, S, U, A, U], effort="utmost")
    assert caught.value.field == field


async def test_a_refusal_has_the_clients_own_index():
    files = tokenizer_files(source(("m.role == 'assistant'", SKIP)))
    async with scripted_cluster(Script("Hi."), files) as served:
        assert (await refusal(served, messages=[S, U, A, U]))["param"] == "messages.2"
        assert (await refusal(served, "/v1/responses", instructions="S", input=[U, A, U]))["param"] == "input.1"
        error = await refusal(served, "/v1/messages", system="S", messages=[U, A, U], max_tokens=5)
        assert error["message"].startswith("messages.1.content: ")
