"""Requests and response readers shared by the chat tests."""

import json

from openai.lib.streaming.chat import ChatCompletionStreamState
from openai.types.chat import ChatCompletionChunk
from paceline.common.config.router import RouterConfig
from paceline.router.http.responses.conversations import Conversations
from paceline.router.http.responses.endpoint import responses_endpoint

from tests.support.scripted_model import MARKERS, TEMPLATE, tokenizer_files

RESPONSES = responses_endpoint(Conversations(RouterConfig()))
ASK = [{"role": "user", "content": "When is high tide?"}]
PORT = {"type": "object", "properties": {"port": {"enum": ["Cork", "Vigo"]}}, "required": ["port"]}
TIDE = '{"name": "tide", "arguments": {"port": "Cork"}}'
CALL = f"<tool_call>\n{TIDE}\n</tool_call>"
THOUGHT = "<think>\nLook it up.\n</think>\n\n"
TOKENIZERS = {
    "added": tokenizer_files(),
    "special": tokenizer_files(TEMPLATE, MARKERS, True),
    "text": tokenizer_files(TEMPLATE, ()),
}
SPECULATION = [{"mode": "off"}, *({"mode": "fixed", "max_draft_tokens": k} for k in (2, 5, 8))]


def tool(name="tide", parameters=PORT, **fields):
    return {"type": "function", "function": {"name": name, "parameters": parameters, **fields}}


def events(response):
    assert response.status_code == 200, response.text
    return [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]


def summary(completion):
    (choice,) = completion["choices"]
    message = choice["message"]
    assert message.get("reasoning") == message.get("reasoning_content")
    return {
        "reasoning": message.get("reasoning_content") or "",
        "content": message["content"] or "",
        "calls": [
            (call["function"]["name"], call["function"]["arguments"]) for call in message.get("tool_calls") or ()
        ],
        "finish": choice["finish_reason"],
        "reasoning_tokens": completion["usage"]["completion_tokens_details"]["reasoning_tokens"],
    }


async def chat(served, **fields):
    """Return a summary of the response, after checking that the stream gives the same."""
    body = {"messages": ASK, "temperature": 0, "max_tokens": 400, **fields}
    whole = await served.http.post("/v1/chat/completions", json=body)
    assert whole.status_code == 200, whole.text
    state = ChatCompletionStreamState()
    streamed = body | {"stream": True, "stream_options": {"include_usage": True}}
    for chunk in events(await served.http.post("/v1/chat/completions", json=streamed)):
        state.handle_chunk(ChatCompletionChunk.model_validate(chunk))
    assert summary(state.current_completion_snapshot.model_dump()) == summary(whole.json())
    return summary(whole.json())


async def refusal(served, path="/v1/chat/completions", **fields):
    body = {"input": ASK} if path == "/v1/responses" else {"messages": ASK}
    response = await served.http.post(path, json=body | fields)
    assert response.status_code == 400, response.text
    return response.json()["error"]


def warnings_of(body):
    assert not body.get("error"), body
    return [(warning["code"], warning["param"]) for warning in body.get("paceline", {}).get("warnings", ())]
