"""Sends a request through one of the APIs, and collects the reply in a form that is the same for all of them."""

import json
from collections import defaultdict
from dataclasses import asdict, dataclass, field
from typing import Any

import aiohttp
from paceline_client import AsyncClient

from tests.acceptance.soak.workload import CHAT, COMPLETIONS, MESSAGES, RESPONSES, SDK_CHAT, Request, api_key

Json = dict[str, Any]
_FINISH_REASONS = {"completed": "stop", "incomplete": "length", "end_turn": "stop", "max_tokens": "length"}


class ErrorReply(Exception):
    """An HTTP response had an error status or an error event."""


@dataclass(slots=True)
class Reply:
    """What a client has received so far. Texts and finish reasons are by choice."""

    texts: defaultdict[int, str] = field(default_factory=lambda: defaultdict(str))
    finish_reasons: dict[int, str] = field(default_factory=dict)
    usage: tuple[int, int] | None = None  # input and output tokens
    token_ids: list[int] | None = None  # only from the SDK
    complete: bool = False  # the API's end marker has arrived
    unaudited: bool = False
    resumes: int = 0


async def send_sdk(client: AsyncClient, request: Request, reply: Reply) -> None:
    names = ("request_id", "max_tokens", "temperature", "seed", "speculation")
    options = {name: getattr(request, name) for name in names}
    is_chat = request.api == SDK_CHAT
    if request.streamed:
        start, prompt = (client.chat_stream, request.messages) if is_chat else (client.stream, request.prompt)
        async with start(prompt, **options) as stream:
            async for chunk in stream:
                reply.texts[0] += chunk.content if is_chat else chunk.text
            generation = await stream.result()
    elif is_chat:
        response = await client.chat(request.messages, **options)
        generation, reply.texts[0] = response.generation, response.message.content
    else:
        generation = await client.generate(request.prompt, **options)
        reply.texts[0] = generation.text
    reply.finish_reasons[0] = generation.finish.reason.name.lower()
    reply.usage = generation.usage.prompt_tokens, generation.usage.completion_tokens
    reply.token_ids = list(generation.token_ids)
    reply.resumes, reply.unaudited, reply.complete = generation.resumes, generation.unaudited, True


async def send_http(http: aiohttp.ClientSession, address: str, request: Request, reply: Reply) -> None:
    """Raises ErrorReply, or aiohttp's error for a broken connection. aiohttp costs less CPU time than httpx."""
    headers = {"authorization": f"Bearer {api_key(request.tenant)}", "x-request-id": request.request_id}
    async with http.post(f"http://{address}{request.api}", json=_body(request), headers=headers) as response:
        if not response.ok:
            raise ErrorReply(f"{response.status}: {(await response.json())['error']['message']}")
        if not request.streamed:
            _read(request.api, json.loads(await response.read()), reply)
            reply.complete = True
            return
        async for line in response.content:
            if line == b"data: [DONE]\n":
                reply.complete = True
            elif line.startswith(b"data: "):
                _read(request.api, json.loads(line.removeprefix(b"data: ")), reply)


def _body(request: Request) -> Json:
    body: Json = {"stream": request.streamed, "temperature": request.temperature, "seed": request.seed}
    body["speculation"] = asdict(request.speculation)
    if request.api == RESPONSES:
        return body | {"input": request.prompt, "max_output_tokens": request.max_tokens}
    body |= {"prompt": request.prompt} if request.api == COMPLETIONS else {"messages": request.messages}
    if request.api != MESSAGES:
        body["n"] = request.num_choices
        if request.streamed:
            body["stream_options"] = {"include_usage": True}
    return body | {"max_tokens": request.max_tokens}


def _read(api: str, data: Json, reply: Reply) -> None:
    """Add an event, or the whole body, to the reply."""
    if data.get("error") or data.get("type") == "error":  # the Responses API's own error event is flat
        raise ErrorReply(f"error event: {data.get('error', data)['message']}")
    reply.unaudited |= data.get("paceline", {}).get("unaudited", False)
    _READERS[api](data, reply)


def _read_completion(data: Json, reply: Reply) -> None:
    for choice in data["choices"]:
        message = choice.get("delta") or choice.get("message") or {}
        reply.texts[choice["index"]] += choice.get("text") or message.get("content") or ""
        if choice["finish_reason"]:
            reply.finish_reasons[choice["index"]] = choice["finish_reason"]
    if usage := data.get("usage"):
        reply.usage = usage["prompt_tokens"], usage["completion_tokens"]


def _read_response(data: Json, reply: Reply) -> None:
    match data.get("type"):
        case None:
            reply.texts[0] = "".join(part["text"] for item in data["output"] for part in item["content"])
            _finish(reply, data["status"], data["usage"])
        case "response.output_text.delta":
            reply.texts[0] += data["delta"]
        case "response.completed" | "response.incomplete":
            _finish(reply, data["response"]["status"], data["response"]["usage"])
            reply.complete = True


def _read_message(data: Json, reply: Reply) -> None:
    match data["type"]:
        case "message":
            reply.texts[0] = "".join(block["text"] for block in data["content"])
            _finish(reply, data["stop_reason"], data["usage"])
        case "content_block_delta":
            reply.texts[0] += data["delta"]["text"]
        case "message_delta":
            _finish(reply, data["delta"]["stop_reason"], data["usage"])
        case "message_stop":
            reply.complete = True


def _finish(reply: Reply, reason: str, usage: Json) -> None:
    reply.finish_reasons[0] = _FINISH_REASONS.get(reason, reason)
    reply.usage = usage["input_tokens"] + usage.get("cache_read_input_tokens", 0), usage["output_tokens"]


_READERS = {COMPLETIONS: _read_completion, CHAT: _read_completion, RESPONSES: _read_response, MESSAGES: _read_message}
