"""The largest valid request of each kind for the fake model, whose tokenizer has one token per byte.

Sizes come from the server's own limits. Prompts are random, so that the prefix cache saves no work.
"""

import gzip
import json
import random
import string
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from paceline.common.types.params import MAX_GRAMMAR_CHARS, MAX_LOGPROBS, MAX_STOP_STRING_CHARS, MAX_STOP_STRINGS
from paceline.common.types.requests import MAX_CHOICES
from paceline.router.chat.tools import MAX_TOOLS_CHARS
from paceline.router.http.body import MAX_BODY_BYTES, MAX_BODY_BYTES_WITH_MEDIA, MAX_JSON_VALUES
from paceline.router.http.requests import MAX_TOTAL_CHOICES
from paceline.router.resolve import MAX_PROMPT_LOGPROBS
from paceline.router.validation import MAX_ITEMS, MAX_RESPONSE_LOGPROBS
from paceline.v1 import generation_pb2 as generation

CONTEXT_LENGTH = 32768
OUTPUT_TOKENS = 16
PROMPT_TOKENS = CONTEXT_LENGTH - OUTPUT_TOKENS
_NUM_TOOLS = 128  # with their schemas, these reach the limits on size
BODY_CHARS = MAX_BODY_BYTES - 1024  # leaves room for the other fields
GENERATE_RPC = "/paceline.v1.GenerationService/Generate"
_MESSAGE_TOKENS = 12  # the mean for a message of one character, rounded up
_TOOL_PROPERTIES = 4  # with more, the tools do not fit in the context
_LETTERS = (string.ascii_lowercase * 10)[:256].encode()  # one for each byte
_rng = random.Random(0)  # noqa: S311


@dataclass(frozen=True, slots=True)
class LargeRequest:
    path: str
    content: bytes
    encoding: str = "identity"


def _text(length: int) -> str:
    return _rng.randbytes(length).translate(_LETTERS).decode()


def _ids(length: int) -> list[int]:
    return list(_text(length).encode())


def _messages(count: int = PROMPT_TOKENS // _MESSAGE_TOKENS, length: int = 1) -> list[dict[str, str]]:
    return [{"role": ("assistant", "user")[(count - i) % 2], "content": _text(length)} for i in range(count)]


def _body_of_messages() -> list[dict[str, str]]:
    count = MAX_ITEMS["messages"]
    return _messages(count, BODY_CHARS // count - len('{"role":"assistant","content":""},'))


def _schema(num_properties: int) -> dict[str, Any]:
    properties = {_text(6): {"type": "string"} for _ in range(num_properties)}
    return {"type": "object", "properties": properties}


def _largest_schema() -> dict[str, Any]:
    schema = _schema(MAX_GRAMMAR_CHARS // len('"abcdef": {"type": "string"}, "abcdef", ') - 2)
    return schema | {"required": list(schema["properties"])}


def _functions(num_properties: int = _TOOL_PROPERTIES) -> list[dict[str, Any]]:
    return [{"name": f"f{i}", "parameters": _schema(num_properties), "strict": True} for i in range(_NUM_TOOLS)]


def _largest_functions() -> list[dict[str, Any]]:
    """Return tools near the limits on characters and JSON values. They fit in the context only if one is chosen."""
    functions = _functions(64)
    spare_chars = MAX_TOOLS_CHARS - len(json.dumps(_tools(functions)))
    return [function | {"description": _text(spare_chars // len(functions) - 20)} for function in functions]


def _tools(functions: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{"type": "function", "function": function} for function in functions]


def _post(path: str, **body: Any) -> LargeRequest:
    return LargeRequest(path, json.dumps(body, separators=(",", ":")).encode())


def _completion(prompt: object = "a", max_tokens: int = OUTPUT_TOKENS, **fields: Any) -> LargeRequest:
    return _post("/v1/completions", prompt=prompt, max_tokens=max_tokens, ignore_eos=True, **fields)


def _chat(**fields: Any) -> LargeRequest:
    return _post("/v1/chat/completions", **{"messages": _messages(1), "max_tokens": OUTPUT_TOKENS, **fields})


def _most_tools() -> LargeRequest:
    """With schemas, they would exceed the limit on JSON values."""
    functions = [{"name": f"f{i}", "description": _text(120)} for i in range(MAX_ITEMS["tools"])]
    return _chat(tools=_tools(functions), tool_choice={"type": "function", "function": {"name": "f0"}})


def _media() -> LargeRequest:
    call = {"id": "c", "type": "function", "function": {"name": "look", "arguments": "{}"}}
    image = {"type": "image_url", "image_url": {"url": _text(MAX_BODY_BYTES_WITH_MEDIA - 1024)}}
    result = {"role": "tool", "tool_call_id": "c", "content": [image]}
    return _chat(messages=[*_messages(1), {"role": "assistant", "tool_calls": [call]}, result])


def _gzip() -> LargeRequest:
    plain = _completion(user="a" * BODY_CHARS)
    return LargeRequest(plain.path, gzip.compress(plain.content), "gzip")


def _grpc(**fields: Any) -> LargeRequest:
    message = generation.GenerateRequest(sampling={"max_tokens": OUTPUT_TOKENS}, **fields)
    return LargeRequest(GENERATE_RPC, message.SerializeToString())


def _grpc_tools() -> LargeRequest:
    tools = [function | {"parameters": json.dumps(function["parameters"])} for function in _largest_functions()]
    return _grpc(chat={"messages": _messages(1)}, chat_options={"tools": tools, "required_tool": "f0"})


KINDS: dict[str, Callable[[], LargeRequest]] = {
    "text": lambda: _completion(_text(PROMPT_TOKENS)),
    "ids": lambda: _completion(_ids(PROMPT_TOKENS)),
    "chat": lambda: _chat(messages=_messages()),
    "tools": lambda: _chat(tools=_tools(_functions()), tool_choice="required", n=MAX_CHOICES),
    "tool_choice": lambda: _chat(
        tools=_tools(_largest_functions()), tool_choice={"type": "function", "function": {"name": "f0"}}, n=MAX_CHOICES
    ),
    "most_tools": _most_tools,
    "media": _media,
    "schema": lambda: _chat(structured_outputs={"json": _largest_schema()}, n=MAX_CHOICES),
    "batch": lambda: _completion([_text(BODY_CHARS // MAX_TOTAL_CHOICES - 3) for _ in range(MAX_TOTAL_CHOICES)]),
    "echo": lambda: _completion(_ids(MAX_PROMPT_LOGPROBS // (MAX_LOGPROBS + 1)), echo=True, logprobs=MAX_LOGPROBS, n=2),
    "logprobs": lambda: _chat(
        logprobs=True,
        top_logprobs=MAX_LOGPROBS,
        n=MAX_CHOICES,
        max_tokens=MAX_RESPONSE_LOGPROBS // (MAX_CHOICES * (MAX_LOGPROBS + 1)),
        ignore_eos=True,
    ),
    "stop": lambda: _completion(stop=[_text(MAX_STOP_STRING_CHARS) for _ in range(MAX_STOP_STRINGS)]),
    "prediction": lambda: _chat(prediction={"type": "content", "content": _text(CONTEXT_LENGTH)}),
    "tokenize": lambda: _post("/tokenize", messages=_body_of_messages()),
    "detokenize": lambda: _post("/detokenize", tokens=_ids(MAX_JSON_VALUES + CONTEXT_LENGTH - 32)),
    "count_tokens": lambda: _post("/v1/messages/count_tokens", model="", messages=_body_of_messages()),
    "gzip": _gzip,
    "responses": lambda: _post(
        "/v1/responses",
        input="a",
        tools=[{"type": "function", **function} for function in _largest_functions()],
        tool_choice={"type": "function", "name": "f0"},
        metadata={"echoed": "a" * (BODY_CHARS - MAX_TOOLS_CHARS)},
        max_output_tokens=OUTPUT_TOKENS,
        stream=True,
    ),
    "messages": lambda: _post("/v1/messages", model="", messages=_messages(), max_tokens=OUTPUT_TOKENS),
    "grpc_chat": lambda: _grpc(chat={"messages": _messages()}),
    "grpc_tools": _grpc_tools,
}
