"""The table of tool-call formats. Parsing, writing, grammars and detection all follow from an entry.

``syntax`` explains the notation.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from paceline.text.tools.syntax import BareKeys, CallObject, Format, Framing, Json, Keywords, Layout, Tags
from paceline.text.tools.value_types import KINDS

JSON = "json"
"""The generic format, for models without one of their own."""


def _array(begin: str, end: str = "", call: CallObject | None = None) -> Layout:
    return Layout("", call or CallObject(), begin=f"{begin}~[", separator=", ", end=f"]{end}")


def _dsml(section: str) -> Format:
    opening = '<｜DSML｜parameter name="$key" string="$type">'
    labels = dict.fromkeys(KINDS, "false") | {"string": "true"}
    tags = Tags(opening, "</｜DSML｜parameter>", "</｜DSML｜invoke>", labels=labels)
    begin, end = f"<｜DSML｜{section}>\n", f"\n</｜DSML｜{section}>"
    layout = Layout('<｜DSML｜invoke name="$name">\n', tags, begin=begin, separator="\n", end=end)
    return Format(layout, signatures=[("｜DSML｜", f"{section}>")], tokens=["｜DSML｜"])


def _key_value_tags(tag: str) -> Tags:
    """Return GLM's tags, with each name put into the format string ``tag``."""
    key, value, call = map(tag.format, ("arg_key", "arg_value", "tool_call"))
    return Tags(f"<{key}>$key</{key}>\n<{value}>", f"</{value}>", f"</{call}>")


_GENERIC = Layout("", CallObject(), begin="[", separator=", ", end="]")
_HERMES = Layout("<tool_call>\n", CallObject(), "\n</tool_call>", separator="\n")
_LLAMA = Layout("", CallObject(arguments_key="parameters"), separator="; ")
_PYTHON_LIST = Layout("$name", Keywords(), begin="[", separator=", ", end="]")
_PARAMETERS = Tags("<parameter=$key>", "</parameter>", "</function>", python=True)
_QWEN = Layout("<tool_call>\n<function=$name>\n", replace(_PARAMETERS, padding="\n"), "\n</tool_call>", separator="\n")
_DEEPSEEK = Layout(
    "<｜tool▁call▁begin｜>$name<｜tool▁sep｜>",
    call_end="<｜tool▁call▁end｜>~",
    begin="<｜tool▁calls▁begin｜>",
    end="<｜tool▁calls▁end｜>",
)
_KIMI_K2 = Layout(
    "<|tool_call_begin|>~functions.$name:$index~<|tool_call_argument_begin|>",
    call_end="<|tool_call_end|>~",
    begin="<|tool_calls_section_begin|>~",
    end="<|tool_calls_section_end|>",
)
_KIMI_K3 = Layout(
    '<|open|>call tool="$name" index="$number"<|sep|>',
    Tags(
        '<|open|>argument key="$key" type="$type"<|sep|>',
        "<|close|>argument<|sep|>",
        "<|close|>call<|sep|>",
        after="",
        labels={kind: kind for kind in KINDS} | {"integer": "number"},
    ),
    begin="<|open|>tools<|sep|>",
    end="<|close|>tools<|sep|>",
)
_K3_RESPONSE = ("<|open|>response<|sep|>", "<|close|>response<|sep|>")
_M3 = "]<]minimax[>["
_NEXT_MESSAGE = "<|end|><|start|>assistant"

FORMATS: Mapping[str, Format] = {  # detection takes the first that matches
    "apertus": Format(
        Layout('{~"$name": ', Json(), "}", begin="<|tools_prefix|>~[", separator=", ", end="]"),
        signatures=[("<|tools_prefix|>",)],
        stops=["<|tools_suffix|>"],
    ),
    "apriel": Format(_array("<tool_calls>", "~</tool_calls>"), signatures=[("<tool_calls>[",)]),
    "cohere": Format(
        Layout(
            "\n    ",
            CallObject("tool_name", "parameters", first='"tool_call_id": "$index", '),
            begin="<|START_ACTION|>~[",
            separator=",",
            end="\n]~<|END_ACTION|>",
        ),
        signatures=[("<|START_ACTION|>", "tool_name")],
    ),
    "deepseek_v32": _dsml("function_calls"),
    "deepseek_v4": _dsml("tool_calls"),
    "deepseek": Format(
        _DEEPSEEK,
        replace(  # before V3.1
            _DEEPSEEK,
            call="<｜tool▁call▁begin｜>function<｜tool▁sep｜>$name\n```json\n",
            call_end="\n```~<｜tool▁call▁end｜>~",
        ),
        signatures=[(_DEEPSEEK.begin,)],
    ),
    "gemma4": Format(
        Layout("<|tool_call>~call:$name", BareKeys('<|"|>'), "<tool_call|>"),
        signatures=[("<|tool_call>",)],
        stops=["<|tool_response>"],
    ),
    "gigachat": Format(Layout("<|function_call|>", CallObject()), signatures=[("<|function_call|>", "<|role_sep|>")]),
    "glm": Format(
        Layout("<tool_call>~$name\n", _key_value_tags("{}"), separator="\n"),
        replace(_HERMES, parse_only=True),
        signatures=[("<tool_call>", "<arg_key>")],
        unless="<tool_sep>",
    ),
    "gpt_oss": Format(
        *(
            Layout(f"{address}{content_type}<|message|>", separator=_NEXT_MESSAGE, parse_only=parse_only)
            for channel, kind, parse_only in (("commentary", "json", False), ("$id", "$id", True))
            for address in (f"<|channel|>{channel}~ to=functions.$name", f" to=functions.$name<|channel|>{channel}")
            for content_type in (f"~ <|constrain|>~{kind}", f"~ {kind}", "~")
        ),
        signatures=[("<|channel|>", "<|message|>", "functions")],
        stops=["<|call|>", "<|end|>"],
        framing=Framing(("<|channel|>final<|message|>", ""), ("<|channel|>commentary<|message|>", _NEXT_MESSAGE)),
    ),
    "granite": Format(_array("<|tool_call|>"), signatures=[("<|tool_call|>", "<|start_of_role|>")]),
    "hunyuan_v3": Format(
        Layout(
            "<tool_call:opensource>$name<tool_sep:opensource>\n",
            _key_value_tags("{}:opensource"),
            begin="<tool_calls:opensource>\n",
            separator="\n",
            end="\n</tool_calls:opensource>",
        ),
        signatures=[(":opensource", "<tool_sep", "<arg_key")],
    ),
    "k2_horizon": Format(
        *(
            Layout(call, arguments, call_end, begin="<ifm|tool_calls>\n", separator="\n", end="\n</ifm|tool_calls>")
            for call, arguments, call_end in (
                ("<ifm|tool_call>~$name\n", _key_value_tags("ifm|{}"), ""),
                ("<ifm|tool_call>~", CallObject(), "</ifm|tool_call>"),
            )
        ),
        signatures=[("<ifm|tool_calls>",)],
    ),
    "kimi_k2": Format(
        _KIMI_K2,
        replace(_KIMI_K2, call=_KIMI_K2.call.replace("functions.", ""), parse_only=True),
        signatures=[("<|tool_call_begin|>", "<|tool_call_argument_begin|>")],
    ),
    "kimi_k3": Format(
        _KIMI_K3,
        replace(
            _KIMI_K3,
            call=_KIMI_K3.call + '<|open|>json type="object"<|sep|>',
            arguments=Json(),
            call_end="<|close|>json<|sep|><|close|>call<|sep|>",
            parse_only=True,
        ),
        signatures=[("<|open|>", "<|sep|>", "<|close|>", "argument")],
        framing=Framing(_K3_RESPONSE, _K3_RESPONSE, "<|close|>message<|sep|>", prompt_may_open=True),
    ),
    "lfm2": Format(
        replace(
            _PYTHON_LIST, arguments=Keywords(bare_quotes=True), begin="<|tool_call_start|>~[", end="]~<|tool_call_end|>"
        ),
        replace(_array("<|tool_call_start|>", "~<|tool_call_end|>"), parse_only=True),
        signatures=[("<|tool_call_start|>",), ("<|tool_list_start|>",)],
    ),
    "minimax_m1": Format(
        Layout("", CallObject(), begin="<tool_calls>\n", separator="\n", end="\n</tool_calls>"),
        signatures=[("<tool_calls>", "<beginning_of_sentence>")],
    ),
    "minimax_m2": Format(
        Layout(
            '<invoke name="$name">\n',
            Tags('<parameter name="$key">', "</parameter>", "</invoke>"),
            begin="<minimax:tool_call>\n",
            separator="\n",
            end="\n</minimax:tool_call>",
        ),
        signatures=[("<minimax:tool_call>",)],
    ),
    "minimax_m3": Format(
        Layout(
            f'{_M3}<invoke name="$name">',
            Tags(f"{_M3}<$key>", f"{_M3}</$key>", f"{_M3}</invoke>", after="", item="item"),
            begin=f"{_M3}<tool_call>\n",
            separator="\n",
            end=f"\n{_M3}</tool_call>",
        ),
        signatures=[(_M3,)],
        tokens=[_M3],
    ),
    "nemotron": Format(_array("<TOOLCALL>", "~</TOOLCALL>"), signatures=[("<TOOLCALL>",)]),
    "seed_oss": Format(
        Layout("<seed:tool_call>\n<function=$name>\n", _PARAMETERS, "\n</seed:tool_call>", separator="\n"),
        signatures=[("<seed:tool_call>",)],
    ),
    "qwen3_coder": Format(
        _QWEN,
        replace(_QWEN, call="<function=$name>\n"),  # these models often omit the first tag
        replace(_HERMES, parse_only=True),
        signatures=[("<function=", "<parameter=")],
    ),
    "functionary": Format(
        Layout("<function=$name>", Json(), "</function>"), signatures=[("<function=", "<|start_header_id|>")]
    ),
    "solar": Format(
        Layout(
            "<|tool_call:begin|>$id<|tool_call:name|>$name<|tool_call:args|>",
            call_end="<|tool_call:end|>",
            begin="<|tool_calls|>",
        ),
        signatures=[("<|tool_call:begin|>",)],
        stops=["<|calls|>"],
    ),
    # Templates that tag each argument, or loop over them outside a JSON object, only borrow its marker.
    "hermes": Format(
        _HERMES,
        signatures=[("<tool_call>", "arguments")],
        unless=r"<(function=|arg_key|invoke|param)|\A(?!(?s:.*)[\"']name\\?[\"']:)(?s:.*)arguments ?[.|] ?items",
    ),
    "llama": Format(
        replace(_LLAMA, leading=True),
        replace(_LLAMA, begin="<|python_tag|>~"),
        replace(_PYTHON_LIST, leading=True, parse_only=True),
        replace(_PYTHON_LIST, begin="<|python_tag|>~[", parse_only=True),
        Layout("$name", Keywords(), begin="<|python_tag|>", separator="; ", parse_only=True),
        signatures=[("<|python_tag|>",), ("Environment: ipython", '"parameters": ')],
        unless=">>>all",  # Functionary 3.2
    ),
    "mistral": Format(
        _array("[TOOL_CALLS]"),
        Layout("[TOOL_CALLS]~$name~[ARGS]"),
        Layout("[TOOL_CALLS]~$name~[CALL_ID]$id[ARGS]"),
        Layout("[TOOL_CALLS]~$name", parse_only=True),
        signatures=[("[TOOL_CALLS]",)],
    ),
    JSON: Format(
        replace(_GENERIC, leading=True),
        replace(_GENERIC, after_prose=True),
        replace(_GENERIC, begin="```json\n[", end="]\n```", after_prose=True, parse_only=True),
    ),
}
_HANDLES_TOOLS = re.compile(r"\b(?:if|elif|in|and|or|not|set) +\(?tools\b|\btools *\||\{\{-? *tools\b|\btool_calls\b")


def detect_format(template: str) -> str:
    """Return the name of the tool-call format a chat template uses, falling back to generic JSON."""
    first, *others = template.split("{#")
    code = first + "".join(part.split("#}", 1)[-1] for part in others)  # comments may mention other families
    return next((name for text in (code, template) for name in FORMATS if FORMATS[name].is_used_by(text)), JSON)


def has_unknown_format(template: str) -> bool:
    """Return whether a chat template handles tools, but in none of the known formats."""
    return detect_format(template) == JSON and _HANDLES_TOOLS.search(template) is not None
