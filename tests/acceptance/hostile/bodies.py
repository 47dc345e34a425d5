"""JSON bodies made from the product's own request models, so that a new option is covered as soon as it is there."""

from __future__ import annotations

import random
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from paceline.router.http.fields import CHAT_NEUTRAL, COMPLETION_NEUTRAL
from paceline.router.http.requests import ChatBody, CompletionBody
from pydantic import BaseModel

from tests.acceptance.hostile import values
from tests.acceptance.hostile.values import some

MODELS: dict[str, type[BaseModel]] = {"/v1/completions": CompletionBody, "/v1/chat/completions": ChatBody}
NEUTRAL: dict[str, Mapping[str, Sequence[object]]] = {
    "/v1/completions": COMPLETION_NEUTRAL,
    "/v1/chat/completions": CHAT_NEUTRAL,
}
INPUTS = {"prompt", "messages"}
_ALWAYS = {*INPUTS, "max_tokens", "max_completion_tokens"}
Maker = Callable[[random.Random], Any]


def _schema(rng: random.Random) -> object:
    objects: tuple[object, ...] = ({"type": "object"}, {"type": "array", "items": {"type": "integer"}})
    return rng.choice((*objects, values.grammar("json_schema")(rng)))


def _response_format(rng: random.Random) -> object:
    schema = {"name": values.text(rng), "schema": _schema(rng)}
    return rng.choice(({"type": "json_object"}, {"type": "text"}, {"type": "json_schema", "json_schema": schema}))


def _structured_outputs(rng: random.Random) -> object:
    return {kind: _GUIDED[kind](rng) for kind in rng.sample(sorted(_GUIDED), rng.choice((0, 1, 1, 1, 1, 2)))}


def _tools(rng: random.Random) -> object:
    """Mostly well formed, with schemas of all sorts."""
    if rng.randrange(10) == 0:
        return values.anything(rng)
    return [_tool(rng, name) for name in rng.sample(("f", "get_weather", "a-b.c", "", "x y"), rng.randint(1, 3))]


def _tool(rng: random.Random, name: str) -> object:
    schema = _schema(rng) if rng.randrange(4) else {"type": "object", "properties": {"x": _schema(rng)}}
    return {"type": "function", "function": {"name": name, "description": values.text(rng), "parameters": schema}}


def _tool_choice(rng: random.Random) -> object:
    named = {"type": "function", "function": {"name": rng.choice(("f", "get_weather"))}}
    return rng.choice(("none", "auto", "required", "required", named, values.text(rng)))


def _biases(rng: random.Random) -> object:
    return {str(token): values.double(rng) * rng.choice((1, 1, 100)) for token in some(rng, values.token)}


def _choices(rng: random.Random) -> int:
    return rng.choice((0, -1, 128, 129, 2**70)) if rng.randrange(20) == 0 else rng.randint(1, 4)


def _texts(rng: random.Random) -> list[str]:
    return some(rng, values.text)


_GUIDED: dict[str, Maker] = {
    "json": _schema,
    "regex": values.grammar("regex"),
    "choice": _texts,
    "grammar": values.grammar("lark"),
}
_BESIDE: dict[str, dict[str, Any]] = {
    "stream_options": {"stream": True},
    "top_logprobs": {"logprobs": True},
    "best_of": {"n": 1},
    "tool_choice": {"tools": [{"type": "function", "function": {"name": "f"}}]},
}
"""Options that are refused alone, and with what."""
# Fields whose type says less than what they take. Others are made by their type.
_NAMED: dict[str, Maker] = {
    "best_of": lambda rng: rng.choice((1, 1, 1, 2)),
    "min_tokens": values.length,
    "n": _choices,
    "logit_bias": _biases,
    "stop": lambda rng: rng.choice((values.text, _texts))(rng),
    "bad_words": _texts,
    "stop_token_ids": lambda rng: some(rng, values.token),
    "tools": _tools,
    "tool_choice": _tool_choice,
    "response_format": _response_format,
    "structured_outputs": _structured_outputs,
    **{f"guided_{kind}": make for kind, make in _GUIDED.items()},
    "model": lambda rng: "" if rng.randrange(10) else values.text(rng),
}


def options(path: str) -> list[str]:
    """Names of all that the body of an endpoint may hold, but for what it is asked about and for how long."""
    return sorted((MODELS[path].model_fields.keys() | NEUTRAL[path].keys()) - _ALWAYS)


def body(rng: random.Random, path: str) -> dict[str, Any]:
    """A body with a few options, seldom with all; each is drawn for itself."""
    names = options(path)
    chosen = rng.sample(names, rng.choice((1, 2, 2, 3, 3, 4, 6)) if rng.randrange(30) else len(names))
    out = plain(rng, path)
    for name in chosen:
        out.update({**_BESIDE.get(name, {}), name: option(rng, path, name)})
    return out


def plain(rng: random.Random, path: str) -> dict[str, Any]:
    """A short question for a short answer."""
    asked = values.text(rng) if rng.randrange(3) == 0 else values.LOREM[: rng.randint(1, 60)]
    if path == "/v1/completions":
        prompt = [values.token(rng) for _ in range(rng.randint(1, 12))] if rng.randrange(5) == 0 else asked
        return {"prompt": prompt, "max_tokens": values.length(rng)}
    roles = [rng.choice(("system", "user", "assistant", "developer")) for _ in range(rng.randrange(3))]
    content = asked if rng.randrange(4) else [{"type": "text", "text": asked}] * rng.randrange(4)
    messages = [{"role": role, "content": content} for role in (*roles, "user")]
    return {"messages": messages, rng.choice(("max_tokens", "max_completion_tokens")): values.length(rng)}


def option(rng: random.Random, path: str, name: str) -> object:
    """A value of an option, by its name or its type."""
    neutral = NEUTRAL[path].get(name)
    if neutral is not None:
        return rng.choice(neutral) if rng.randrange(10) else values.anything(rng)
    make = _NAMED.get(name)
    return make(rng) if make else _of(rng, MODELS[path].model_fields[name].annotation)


def fields_of(rng: random.Random, model: type[BaseModel]) -> dict[str, Any]:
    """About half of a model's fields, drawn by their types."""
    return {name: _of(rng, field.annotation) for name, field in model.model_fields.items() if rng.randrange(2)}


def _of(rng: random.Random, kind: Any) -> object:
    """A value of a type. What isn't known here may be anything."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return _of(rng, arguments[0])
    if origin in (Union, types.UnionType):
        given = [each for each in arguments if each is not type(None)]
        return _of(rng, rng.choice(given)) if rng.randrange(20) else None
    if origin is dict:
        return {values.text(rng): values.anything(rng) for _ in range(rng.randrange(3))}
    if origin is Literal:
        return rng.choice(arguments)
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return fields_of(rng, kind)
    make = _TYPES.get(kind, values.anything)
    return make(rng)


_TYPES: dict[Any, Maker] = {
    float: values.double,
    int: values.integer,
    str: values.text,
    bool: lambda rng: bool(rng.randrange(2)),
}


# Deep bodies ----------------------------------------------------------------------------------------------------------
# What is drawn by types is refused long before its inner parts are read. These are sound but for a part or two.


_FUNCTION = {"name": "f", "description": "d", "parameters": {"type": "object", "properties": {"x": {"const": 1}}}}
_CALL = {"name": "f", "arguments": '{"x": 1}'}
_HISTORY = [
    {"role": "user", "content": [{"type": "text", "text": "a"}]},
    {"role": "assistant", "content": None, "tool_calls": [{"id": "c", "type": "function", "function": _CALL}]},
    {"role": "tool", "tool_call_id": "c", "content": "b"},
]
_ITEMS = [
    {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "a"}]},
    {"type": "function_call", "call_id": "c", **_CALL},
    {"type": "function_call_output", "call_id": "c", "output": "b"},
]
SOUND: tuple[tuple[str, dict[str, Any]], ...] = (
    ("/v1/completions", {"prompt": ["a", [1, 2]], "echo": True, "logprobs": 1, "max_tokens": 0}),
    ("/v1/chat/completions", {
        "messages": _HISTORY, "tools": [{"type": "function", "function": _FUNCTION}], "max_tokens": 2, "stream": True,
        "tool_choice": {"type": "function", "function": {"name": "f"}}, "chat_template_kwargs": {"a": 1},
    }),
    ("/v1/responses", {
        "input": _ITEMS, "tools": [{"type": "function", **_FUNCTION}], "max_output_tokens": 2, "stream": True,
        "tool_choice": {"type": "function", "name": "f"},
    }),
    ("/v1/responses", {
        "input": "a", "instructions": "b", "metadata": {"a": "b"}, "include": ["message.output_text.logprobs"],
        "text": {"format": {"type": "json_schema", "name": "a", "schema": {"type": "object"}}}, "top_logprobs": 2,
        "max_output_tokens": 2, "temperature": 0.5,
    }),
    ("/tokenize", {"prompt": "a", "add_special_tokens": False}),
    ("/tokenize", {"messages": _HISTORY[:1]}),
    ("/detokenize", {"tokens": [1, 200]}),
)  # fmt: skip


def spoiled(rng: random.Random, value: object) -> object:
    """A copy in which one part, at any depth, is anything or missing."""
    if isinstance(value, dict) and value and rng.randrange(8):
        key = rng.choice(list(value))
        others = {name: each for name, each in value.items() if name != key}
        return others | {key: spoiled(rng, value[key])} if rng.randrange(8) else others
    if isinstance(value, list) and value and rng.randrange(8):
        at = rng.randrange(len(value))
        return [*value[:at], spoiled(rng, value[at]), *value[at + 1 :]]
    return values.anything(rng)
