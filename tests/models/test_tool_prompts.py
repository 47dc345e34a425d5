"""Tool prompts match transformers if the template supports tools, and use Paceline's fallback text otherwise.

The templates were written for these tests and handle tools, calls and results like those of four model families.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from paceline.common.types.requests import MessageBody, Toolbox, ToolCall, ToolResult
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.chat import to_template_message
from paceline.text.codec import TextCodec
from transformers import PreTrainedTokenizerFast

from tests.models.test_chat_templates import TOKENS, write_model_folder

HERMES = """\
{%- if tools %}<s>system
{% if messages[0].role == 'system' %}{{ messages[0].content }}{% endif %}
{% for tool in tools %}{{ tool | tojson }}
{% endfor %}</s>
{% elif messages[0].role == 'system' %}<s>system
{{ messages[0].content }}</s>
{% endif %}
{%- for message in messages %}
{%- if message.role == "user" or (message.role == "assistant" and not message.tool_calls) %}<s>{{ message.role }}
{{ message.content }}</s>
{% elif message.role == "assistant" %}<s>assistant
{%- if message.content %}{{ '\\n' + message.content }}{% endif %}
{%- for call in message.tool_calls %}{% if call.function is defined %}{% set call = call.function %}{% endif %}
<tool_call>
{"name": "{{ call.name }}", "arguments": {{ call.arguments | tojson }}}
</tool_call>{% endfor %}</s>
{% elif message.role == "tool" %}<s>user
<tool_response>
{{ message.content }}
</tool_response></s>
{% endif %}{% endfor %}<s>assistant
"""
LLAMA = """\
{%- if tools is not none %}Environment: ipython
{% for tool in tools %}{{ tool | tojson(indent=4) }}
Answer with {"name": function name, "parameters": dictionary of arguments}.
{% endfor %}{% endif %}
{%- for message in messages %}
{%- if 'tool_calls' in message %}
{%- if not message.tool_calls|length == 1 %}{{ raise_exception("one call at a time") }}{% endif %}
{%- set call = message.tool_calls[0].function %}<h>assistant</h>
{"name": "{{ call.name }}", "parameters": {{ call.arguments | tojson }}}<e>
{%- elif message.role == "tool" %}<h>ipython</h>
{{ message.content | tojson }}<e>
{%- else %}<h>{{ message.role }}</h>
{{ message.content | trim }}<e>
{%- endif %}{% endfor %}<h>assistant</h>
"""
MISTRAL = """\
{%- for message in messages %}
{%- if message.role == "user" %}
{%- if tools is not none %}[TOOLS]{{ tools | tojson }}[/TOOLS]{% endif %}[INST]{{ message.content }}[/INST]
{%- elif message.tool_calls is defined and message.tool_calls is not none %}[TOOL_CALLS][
{%- for call in message.tool_calls %}
{%- if not call.id is defined or call.id|length != 9 %}{{ raise_exception("ids have 9 characters") }}{% endif %}
{{- call.function | tojson }}{% if not loop.last %}, {% endif %}{% endfor %}]</s>
{%- elif message.role == "tool" %}
{%- if message.tool_call_id|length != 9 %}{{ raise_exception("ids have 9 characters") }}{% endif -%}
[TOOL_RESULTS]{"content": {{ message.content | tojson }}, "call_id": "{{ message.tool_call_id }}"}[/TOOL_RESULTS]
{%- else %}{{ message.content }}</s>{% endif %}{% endfor %}"""
DEEPSEEK = """\
{%- for message in messages %}
{%- if message.role == "system" %}{{ message.content }}
{%- elif message.role == "user" %}<｜User｜>{{ message.content }}
{%- elif message.tool_calls is defined %}<｜Assistant｜>{{ message.content + '<｜tool▁calls▁begin｜>' }}
{%- for call in message.tool_calls %}
{{- '<｜tool▁call▁begin｜>' + call.function.name + '<｜tool▁sep｜>' + call.function.arguments + '<｜tool▁call▁end｜>' }}
{%- endfor %}<｜tool▁calls▁end｜>
{%- elif message.role == "tool" %}<｜tool▁output▁begin｜>{{ message.content }}<｜tool▁output▁end｜>
{%- else %}<｜Assistant｜>{{ message.content }}{% endif %}{% endfor %}<｜Assistant｜>"""
PLAIN = """\
{%- for message in messages %}
{%- if message.role not in ("system", "user", "assistant") %}{{ raise_exception("no such role") }}{% endif %}
{{- '<s>' + message.role + '\\n' + message.content + '</s>' }}{% endfor %}"""

WEATHER: dict[str, Any] = {"type": "function", "function": {
    "name": "get_weather", "description": "Now, <b>there</b>", "parameters": {
        "type": "object", "properties": {"city": {"type": "string", "description": "é"}}, "required": ["city"]
    },
}}  # fmt: skip
CALL = ToolCall("call_1f", "get_weather", '{"city": "Tromsø", "n": [1]}')
USER_MESSAGE = ("user", "What's it like?")
TOOL_MESSAGE = ("tool", ToolResult("5 °C", "call_1f"))
CHAT = (USER_MESSAGE, ("assistant", MessageBody("", (CALL,))), TOOL_MESSAGE)


def make_codec(folder: Path, template: str) -> TextCodec:
    return TextCodec(
        tokenizer_files(write_model_folder(folder, {"tokenizer_config.json": TOKENS, "chat_template.jinja": template}))
    )


def render(codec: TextCodec, chat: Any, functions: Any = (WEATHER,), tool_format: str | None = None) -> str:
    """Render a chat with tools as the server does, by default in the template's own tool format."""
    toolbox = Toolbox(json.dumps(functions, ensure_ascii=False), tool_format or codec.chat_format.tool_format)
    return codec.render_chat([to_template_message(*message) for message in chat], toolbox)


@pytest.mark.parametrize(
    ("template", "family", "call_id"),
    [(HERMES, "hermes", "call_1f"), (LLAMA, "llama", "call_1f"), (MISTRAL, "mistral", "9CharsIdX")],
)
def test_a_template_with_tool_support_matches_transformers(
    template: str, family: str, call_id: str, tmp_path: Path
) -> None:
    codec = make_codec(tmp_path, template)
    assert codec.chat_format.tool_format == family
    tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(tmp_path)
    tool_call = {
        "id": call_id,
        "type": "function",
        "function": {"name": CALL.name, "arguments": json.loads(CALL.arguments)},
    }
    hf_chat = [
        {"role": "user", "content": USER_MESSAGE[1]},
        {"role": "assistant", "tool_calls": [tool_call]},
        {"role": "tool", "tool_call_id": call_id, "name": CALL.name, "content": "5 °C"},
    ]
    call = ToolCall(call_id, CALL.name, CALL.arguments)
    chat = (USER_MESSAGE, ("assistant", MessageBody("", (call,))), ("tool", ToolResult("5 °C", call_id)))
    for length in (1, 3):
        for tools in ([WEATHER], None):
            expected = tokenizer.apply_chat_template(hf_chat[:length], tools=tools, tokenize=False)
            assert render(codec, chat[:length], tools or ()) == expected
    assert '"city": "Tromsø"' in expected


def test_call_ids_that_a_template_rejects_are_replaced(tmp_path: Path) -> None:
    text = render(make_codec(tmp_path, MISTRAL), CHAT)
    (call_id,) = {text.split('"call_id": "')[1][:9]}
    assert call_id.isalnum()


def test_a_template_that_omits_tool_definitions_gets_a_section_in_its_own_format(tmp_path: Path) -> None:
    codec = make_codec(tmp_path, DEEPSEEK)
    text = render(codec, (("system", "Be brief."), *CHAT))
    assert text.startswith("Be brief.\n\nYou can call functions.")
    assert json.dumps(WEATHER["function"], ensure_ascii=False) in text
    assert '<｜tool▁sep｜>{"argument": "value"}<｜tool▁call▁end｜>' in text
    assert f"get_weather<｜tool▁sep｜>{CALL.arguments}<｜tool▁call▁end｜>" in text, (
        "this template expects the arguments as a string"
    )


def test_final_parallel_calls_are_rendered_as_text_if_the_template_allows_only_one(tmp_path: Path) -> None:
    both = ("assistant", MessageBody("", (CALL, ToolCall("call_2", "get_weather", ""))))
    codec, messages = make_codec(tmp_path, LLAMA), [to_template_message(*message) for message in (USER_MESSAGE, both)]
    text = codec.render_chat(messages, Toolbox(json.dumps([WEATHER])), ending="closed")
    assert '{"name": "get_weather", "parameters": {"city": "Tromsø", "n": [1]}}; {"name"' in text


def test_a_template_without_tool_support_gets_the_fallback_text(tmp_path: Path) -> None:
    codec = make_codec(tmp_path, PLAIN)
    assert codec.chat_format.tool_format == "json"
    chat = (*CHAT, ("tool", ToolResult(("a", "b"), "x", "other")), ("user", "Well?"))
    text = render(codec, chat)
    assert text.startswith("<s>system\nYou can call functions.")
    assert '<s>assistant\n[{"name": "get_weather", "arguments": {"city": "Tromsø", "n": [1]}}]</s>' in text
    assert text.endswith("<s>user\nget_weather returned:\n5 °C\n\nother returned:\na\nb\n\nWell?</s>")
    assert "You can call" not in render(codec, CHAT, ())


def test_without_a_system_role_the_tool_section_goes_in_the_first_message(tmp_path: Path) -> None:
    codec = make_codec(tmp_path, PLAIN.replace('"system", ', ""))
    assert render(codec, (USER_MESSAGE,)).startswith("<s>user\nYou can call functions.")


def test_overriding_the_tool_format_uses_the_fallback_text(tmp_path: Path) -> None:
    """This happens when a schema constrains the output, or when calls use the JSON format."""
    text = render(make_codec(tmp_path, HERMES), CHAT, tool_format="json")
    assert "<tool_call>" not in text
    assert '[{"name": "function_name", "arguments": {"argument": "value"}}]' in text


def test_the_tool_use_template_is_selected_for_chats_with_tools(tmp_path: Path) -> None:
    named = [{"name": "default", "template": PLAIN}, {"name": "tool_use", "template": HERMES}]
    codec = TextCodec(
        tokenizer_files(write_model_folder(tmp_path, {"tokenizer_config.json": {**TOKENS, "chat_template": named}}))
    )
    assert codec.chat_format.tool_format == "hermes"
    assert '"name": "get_weather"' in render(codec, (USER_MESSAGE,))
    assert codec.render_chat([to_template_message(*USER_MESSAGE)]) == f"<s>user\n{USER_MESSAGE[1]}</s>"


def test_invalid_json_arguments_are_rendered_verbatim(tmp_path: Path) -> None:
    """Another model may have generated them earlier in the conversation."""
    broken = ToolCall("call_1f", "get_weather", '{"city": ')
    assert '{\\"city\\": ' in render(
        make_codec(tmp_path, HERMES), (USER_MESSAGE, ("assistant", MessageBody("", (broken,))), TOOL_MESSAGE)
    )
