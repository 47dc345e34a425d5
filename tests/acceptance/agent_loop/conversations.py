"""One streamed conversation in each client library. It sends back the messages that the library built."""

import json
import uuid
from typing import NamedTuple

from paceline_client import Client, Message, Tool

NAME, DESCRIPTION = "high_tide", "Returns the time of today's high tide in a port."
SCHEMA = {"type": "object", "properties": {"port": {"type": "string"}}, "required": ["port"]}
MAX_ANSWER_TOKENS = 128
SALT = {"cache_salt": uuid.uuid4().hex}  # so that no prefix of an earlier run counts as cached


class Turn(NamedTuple):
    reasoning: str
    text: str
    calls: list[dict]  # their arguments


class OpenAiConversation:
    def __init__(self, addresses, system, budget):
        import openai

        self._client = openai.OpenAI(base_url=f"{addresses['http']}/v1", api_key="unused", max_retries=0)
        self._budget = budget
        self.history = [{"role": "system", "content": system}]

    def take_turn(self, run_tool):
        with self._client.chat.completions.stream(
            model="",
            messages=self.history,
            tools=[{"type": "function", "function": {"name": NAME, "description": DESCRIPTION, "parameters": SCHEMA}}],
            temperature=0,
            max_tokens=self._budget + MAX_ANSWER_TOKENS,
            extra_body={"thinking_token_budget": self._budget, **SALT},
        ) as stream:
            message = stream.until_done().current_completion_snapshot.choices[0].message
        calls = {call.id: json.loads(call.function.arguments) for call in message.tool_calls or ()}
        self.history.append(message)
        self.history += [
            {"role": "tool", "tool_call_id": key, "content": run_tool(call)} for key, call in calls.items()
        ]
        return Turn(getattr(message, "reasoning_content", ""), message.content or "", list(calls.values()))


class AnthropicConversation:
    def __init__(self, addresses, system, budget):
        import anthropic

        self._client = anthropic.Anthropic(base_url=addresses["http"], api_key="unused", max_retries=0)
        self._system = system
        self._budget = budget
        self.history = []

    def take_turn(self, run_tool):
        billing_line = f"x-anthropic-billing-header: cch={uuid.uuid4().hex[:5]};"
        with self._client.messages.stream(
            model="",
            system=[{"type": "text", "text": text} for text in (billing_line, self._system)],
            messages=self.history,
            tools=[{"name": NAME, "description": DESCRIPTION, "input_schema": SCHEMA, "eager_input_streaming": True}],
            max_tokens=self._budget + MAX_ANSWER_TOKENS,
            thinking={"type": "enabled", "budget_tokens": self._budget},
            extra_body={"temperature": 0, **SALT},
        ) as stream:
            blocks = stream.get_final_message().content
        calls = [block for block in blocks if block.type == "tool_use"]
        self.history.append({"role": "assistant", "content": blocks})
        if results := [
            {"type": "tool_result", "tool_use_id": call.id, "content": run_tool(call.input)} for call in calls
        ]:
            self.history.append({"role": "user", "content": results})
        reasoning, text = ("".join(getattr(block, kind, "") for block in blocks) for kind in ("thinking", "text"))
        return Turn(reasoning, text, [call.input for call in calls])


class SdkConversation:
    def __init__(self, addresses, system, budget):
        self._address = addresses["grpc"]
        self._options = {
            "temperature": 0,
            "max_tokens": budget + MAX_ANSWER_TOKENS,
            "thinking_token_budget": budget,
            **SALT,
        }
        self.history = [Message("system", system)]

    def take_turn(self, run_tool):
        tools = [Tool(NAME, DESCRIPTION, parameters=SCHEMA)]
        with Client(self._address) as client, client.chat_stream(self.history, tools=tools, **self._options) as stream:
            message = stream.response().message
        self.history += [message, *(call.result(run_tool(json.loads(call.arguments))) for call in message.tool_calls)]
        return Turn(message.reasoning, message.content, [json.loads(call.arguments) for call in message.tool_calls])


CONVERSATIONS = {"openai": OpenAiConversation, "anthropic": AnthropicConversation, "SDK": SdkConversation}
