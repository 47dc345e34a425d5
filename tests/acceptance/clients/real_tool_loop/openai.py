"""A tool loop in which a real model chooses the calls and their arguments."""

import json
import os

import tides
from openai import OpenAI

TOOLS = [{"type": "function", "function": {**tool, "strict": True}} for tool in tides.DEFINITIONS]
STEPS = [
    ("When is high tide in Cork?", "required"),
    ("Convert that time to Madrid time.", "required"),
    ("So when is high tide in Cork, in Madrid time?", "none"),
]


def three_turn_tool_loop():
    client, messages, calls = OpenAI(), [], []
    for question, tool_choice in STEPS:
        messages.append({"role": "user", "content": question})
        request = {"tools": TOOLS, "tool_choice": tool_choice, "parallel_tool_calls": False, "temperature": 0}
        with client.chat.completions.stream(model=os.environ["MODEL"], messages=messages, **request) as stream:
            message = stream.get_final_completion().choices[0].message
        messages.append(message)
        for call in message.tool_calls or ():
            name, arguments = call.function.name, json.loads(call.function.arguments)
            calls.append((name, arguments))
            messages.append({"role": "tool", "tool_call_id": call.id, "content": tides.FUNCTIONS[name](**arguments)})
    assert calls == tides.CALLS, calls
    assert any(time in message.content for time in ("13:00", "1:00")), message.content
