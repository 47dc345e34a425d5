"""One call in each tool-call format, model-written from the families' chat templates, and random typed calls."""

import json

from paceline.common.types.chat import ParsedCall, ParsedText
from paceline.text.tools.parser import ToolCallParser

TIDE = {"properties": {"port": {"type": "string"}, "days": {"type": "integer"}}, "required": ["port"]}
ARGUMENTS = {"port": "Cork", "days": 2}
_JSON = json.dumps(ARGUMENTS)
_OBJECT = f'{{"name": "tide", "arguments": {_JSON}}}'
_DSML = (
    '<｜DSML｜{0}>\n<｜DSML｜invoke name="tide">\n'
    '<｜DSML｜parameter name="port" string="true">Cork</｜DSML｜parameter>\n'
    '<｜DSML｜parameter name="days" string="false">2</｜DSML｜parameter>\n</｜DSML｜invoke>\n</｜DSML｜{0}>'
)
_PAIRS = "<arg_key>port</arg_key><arg_value>Cork</arg_value><arg_key>days</arg_key><arg_value>2</arg_value>"
SAMPLES = {
    "apertus": f'<|tools_prefix|>[{{"tide": {_JSON}}}]',
    "apriel": f"<tool_calls>[{_OBJECT}]</tool_calls>",
    "cohere": (
        f'<|START_ACTION|>[\n    {{"tool_call_id": "0", "tool_name": "tide", "parameters": {_JSON}}}\n]<|END_ACTION|>'
    ),
    "deepseek": (
        f"<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>tide<｜tool▁sep｜>{_JSON}<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
    ),
    "deepseek_v32": _DSML.format("function_calls"),
    "deepseek_v4": _DSML.format("tool_calls"),
    "functionary": f"<function=tide>{_JSON}</function>",
    "gemma4": '<|tool_call>call:tide{days:2,port:<|"|>Cork<|"|>}<tool_call|>',
    "gigachat": f"<|function_call|>{_OBJECT}",
    "glm": f"<tool_call>tide{_PAIRS}</tool_call>",
    "gpt_oss": f" to=functions.tide<|channel|>commentary json<|message|>{_JSON}",
    "granite": f"<|tool_call|>[{_OBJECT}]",
    "hermes": f"<tool_call>\n{_OBJECT}\n</tool_call>",
    "hunyuan_v3": f"<tool_calls><tool_call>tide<tool_sep>{_PAIRS}</tool_call></tool_calls>".replace(
        ">", ":opensource>"
    ),
    "json": f"[{_OBJECT}]",
    "k2_horizon": (
        f"<ifm|tool_calls><ifm|tool_call>tide\n{_PAIRS.replace('arg', 'ifm|arg')}</ifm|tool_call></ifm|tool_calls>"
    ),
    "kimi_k2": (
        "<|tool_calls_section_begin|><|tool_call_begin|>functions.tide:7"
        f"<|tool_call_argument_begin|>{_JSON}<|tool_call_end|><|tool_calls_section_end|>"
    ),
    "kimi_k3": (
        '<|open|>tools<|sep|><|open|>call tool="tide" index="1"<|sep|>'
        '<|open|>argument key="port" type="string"<|sep|>Cork<|close|>argument<|sep|>'
        '<|open|>argument key="days" type="number"<|sep|>2<|close|>argument<|sep|>'
        "<|close|>call<|sep|><|close|>tools<|sep|>"
    ),
    "lfm2": '<|tool_call_start|>[tide(port="Cork", days=2)]<|tool_call_end|>',
    "llama": f'<|python_tag|>{{"name": "tide", "parameters": {_JSON}}}',
    "minimax_m1": f"<tool_calls>\n{_OBJECT}\n</tool_calls>",
    "minimax_m2": (
        '<minimax:tool_call>\n<invoke name="tide">\n<parameter name="port">Cork</parameter>\n'
        '<parameter name="days">2</parameter>\n</invoke>\n</minimax:tool_call>'
    ),
    "minimax_m3": '<tool_call>\n<invoke name="tide"><port>Cork</port><days>2</days></invoke>\n</tool_call>'.replace(
        "<", "]<]minimax[>[<"
    ),
    "mistral": f"[TOOL_CALLS]tide[ARGS]{_JSON}",
    "nemotron": f"<TOOLCALL>[{_OBJECT}]</TOOLCALL>",
    "qwen3_coder": (
        "<tool_call>\n<function=tide>\n<parameter=port>\nCork\n</parameter>\n<parameter=days>\n2\n</parameter>\n"
        "</function>\n</tool_call>"
    ),
    "seed_oss": (
        "<seed:tool_call>\n<function=tide>\n<parameter=port>Cork</parameter>\n<parameter=days>2</parameter>\n"
        "</function>\n</seed:tool_call>"
    ),
    "solar": f"<|tool_calls|><|tool_call:begin|>a1<|tool_call:name|>tide<|tool_call:args|>{_JSON}<|tool_call:end|>",
}

_PROPERTIES = {
    "text": {"type": "string"},
    "more": {"type": "string"},
    "count": {"type": "integer"},
    "ratio": {"type": "number"},
    "flag": {"type": "boolean"},
    "words": {"type": "array", "items": {"type": "string"}},
    "place": {"type": "object", "properties": {"zip": {"type": "string"}, "at": {"type": "array", "items": {}}}},
}
TYPED = {"type": "object", "properties": {key: {**schema, "description": key} for key, schema in _PROPERTIES.items()}}
TOOLS = {"tide": TIDE, "edit": TYPED, "edit.all-2": TYPED}
WORDS = (
    "a",
    "12",
    "true",
    "null",
    " ",
    "\n",
    "\t",
    '"q" x',
    "it's",
    "\\n",
    "é漢🎉",
    "<b>&amp;</b>",
    "[1]",
    "{}",
    "$key",
)


def random_arguments(rng, words=WORDS):
    """Return arguments that fit ``TYPED``."""

    def text():
        return "".join(rng.choices(words, k=rng.randrange(4)))

    values = {
        "text": text(),
        "more": text(),
        "count": rng.choice((0, -7, 10**20)),
        "ratio": rng.choice((2, -0.5, 1e-9)),
        "flag": rng.random() < 0.5,
        "words": [text() for _ in range(rng.randrange(3))],
        "place": rng.choice(({}, {"zip": text(), "at": [1.5, [False]]})),
    }
    return {key: value for key, value in values.items() if rng.random() < 0.5}


def parse(family, pieces, tools=TOOLS):
    """Return the text and the calls of a chunked output. The arguments of an incomplete call stay a string."""
    parser = ToolCallParser(family, tools)
    text, calls = "", []
    for delta in [delta for piece in pieces for delta in parser.feed(piece)] + parser.finish():
        if isinstance(delta, ParsedText):
            text += delta.text
        elif isinstance(delta, ParsedCall):
            calls.append((delta.name, []))
        else:
            calls[delta.index][1].append(delta.text)
    readers = [json.loads] * (len(calls) - parser.in_arguments) + [str]
    return text, [(name, read("".join(parts))) for (name, parts), read in zip(calls, readers, strict=False)]


def canonical(value):
    """Return a form in which 1 and True differ."""
    return json.dumps(value, sort_keys=True)
