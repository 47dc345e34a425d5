"""Part of ``tool_formats``: whole turns with reasoning, as a template renders them, go through the router's parser."""

import json
from contextlib import suppress
from itertools import product

from paceline.common.types.chat import ParsedReasoning, ParsedText
from paceline.text.chat_format import KNOWN_MARKERS
from paceline.text.chat_output import ChatOutputParser, OutputSpec
from paceline.text.codec import TextCodec
from paceline.text.reasoning import Block
from paceline.text.templates import CompiledTemplate
from paceline.text.tools.formats import JSON

from tests.support.scripted_model import tokenizer_files

THOUGHT, ANSWER, ARGUMENTS = "Is 1 < 2?\n\n潮 [yes]", "It is <b>noon</b>.", {"port": "Cork"}
SCHEMA = {"type": "object", "properties": {"port": {"type": "string", "description": "x"}}}
TOOLS = [{"type": "function", "function": {"name": "tide", "description": "x", "parameters": SCHEMA}}]
CALL = {"id": "call00000", "type": "function", "function": {"name": "tide", "arguments": ARGUMENTS}}
TURNS = [{"content": ANSWER}, {"content": "", "tool_calls": [CALL]}, {"content": ANSWER, "tool_calls": [CALL]}]


def render(template, *messages):
    """Return the text of a chat, or "" if the template refuses it."""
    variables = {"tools": TOOLS, "bos_token": "", "eos_token": "", "enable_thinking": True}
    with suppress(Exception):  # a template may raise anything for a shape that it does not expect
        chat = [{"role": "user", "content": "When?"}, *messages]
        return template.run(messages=chat, add_generation_prompt=not messages, **variables)
    return ""


def check_turns(source):
    """Return a template's reasoning format, the number of turns that parsed back, and the first that did not."""
    plain = TextCodec(tokenizer_files(source, ()))
    detected = plain.chat_format
    if detected.reasoning is None:
        return "unknown" if "reasoning_parser" in detected.unknown else "none", 0, ""
    special = TextCodec(tokenizer_files(source, tuple(sorted(KNOWN_MARKERS)), True))
    template, num_turns = CompiledTemplate(source), 0
    opened = detected.reasoning.block_after(render(template)) is Block.OPEN
    for codec, turn in product((plain, special), TURNS[:1] if detected.tool_format == JSON else TURNS):
        markers = codec.chat_format.reasoning
        thought = dict.fromkeys(("reasoning_content", "reasoning", "thinking"), THOUGHT)
        text = render(template, {"role": "assistant", **thought, **turn})
        if (index := text.find(THOUGHT)) < 0:
            continue
        text = text[index if opened else text.rfind(markers.start, 0, index) :]
        calls = [ARGUMENTS] if "tool_calls" in turn else []
        spec = OutputSpec(markers, tools={"tide": SCHEMA} if calls else {}, tool_format=detected.tool_format)
        block = Block.OPEN if opened else Block.ABSENT
        parser = ChatOutputParser(spec, codec.detokenizer(special=True), block=block, session_id="s")
        deltas = parser.feed(codec.encode(text)) + parser.finish()
        reasoning, content = (
            "".join(delta.text for delta in deltas if isinstance(delta, kind)) for kind in (ParsedReasoning, ParsedText)
        )
        # The content goes on with the template's end of turn, at which a model would have stopped.
        if (
            reasoning != THOUGHT
            or (ANSWER in text and not content.startswith(ANSWER))
            or any(tag in content for tag in markers.tags)
            or [json.loads(call.arguments) for call in parser.complete_calls] != calls
        ):
            return detected.reasoning_parser, num_turns, f"{text!r} as {deltas}"
        num_turns += 1
    return detected.reasoning_parser, num_turns, ""
