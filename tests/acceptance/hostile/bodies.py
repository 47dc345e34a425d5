"""Random JSON bodies, generated from the router's request models so that new options are covered automatically."""

import random
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from paceline.router.http.fields import CHAT_NEUTRAL, COMPLETION_NEUTRAL
from paceline.router.http.requests import ChatBody, CompletionBody
from pydantic import BaseModel

from tests.acceptance.hostile import values
from tests.acceptance.hostile.values import list_of

MODELS: dict[str, type[BaseModel]] = {"/v1/completions": CompletionBody, "/v1/chat/completions": ChatBody}
NEUTRAL: dict[str, Mapping[str, Sequence[object]]] = {
    "/v1/completions": COMPLETION_NEUTRAL,
    "/v1/chat/completions": CHAT_NEUTRAL,
}
_ALWAYS_SET = {"prompt", "messages", "max_tokens", "max_completion_tokens"}
ValueGenerator = Callable[[random.Random], Any]


def _schema(rng: random.Random) -> object:
    objects: tuple[object, ...] = ({"type": "object"}, {"type": "array", "items": {"type": "integer"}})
    return rng.choice((*objects, values.grammar("json_schema")(rng)))


def _response_format(rng: random.Random) -> object:
    schema = {"name": values.text(rng), "schema": _schema(rng)}
    return rng.choice(({"type": "json_object"}, {"type": "text"}, {"type": "json_schema", "json_schema": schema}))


def _structured_outputs(rng: random.Random) -> object:
    return {kind: _GUIDED[kind](rng) for kind in rng.sample(sorted(_GUIDED), rng.choice((0, 1, 1, 1, 1, 2)))}


def _tools(rng: random.Random) -> object:
    """Draw tools that are usually well formed, with all kinds of schemas."""
    if rng.randrange(10) == 0:
        return values.json_value(rng)
    return [_tool(rng, name) for name in rng.sample(("f", "get_weather", "a-b.c", "", "x y"), rng.randint(1, 3))]


def _tool(rng: random.Random, name: str) -> object:
    schema = _schema(rng) if rng.randrange(4) else {"type": "object", "properties": {"x": _schema(rng)}}
    return {"type": "function", "function": {"name": name, "description": values.text(rng), "parameters": schema}}


def _tool_choice(rng: random.Random) -> object:
    named = {"type": "function", "function": {"name": rng.choice(("f", "get_weather"))}}
    return rng.choice(("none", "auto", "required", "required", named, values.text(rng)))


def _biases(rng: random.Random) -> object:
    return {str(token): values.double(rng) * rng.choice((1, 1, 100)) for token in list_of(rng, values.token_id)}


def _num_choices(rng: random.Random) -> int:
    return rng.choice((0, -1, 128, 129, 2**70)) if rng.randrange(20) == 0 else rng.randint(1, 4)


def _texts(rng: random.Random) -> list[str]:
    return list_of(rng, values.text)


_GUIDED: dict[str, ValueGenerator] = {
    "json": _schema,
    "regex": values.grammar("regex"),
    "choice": _texts,
    "grammar": values.grammar("lark"),
}
_COMPANION_OPTIONS: dict[str, dict[str, Any]] = {
    "stream_options": {"stream": True},
    "top_logprobs": {"logprobs": True},
    "best_of": {"n": 1},
    "tool_choice": {"tools": [{"type": "function", "function": {"name": "f"}}]},
}
"""Options that are rejected on their own, and the options that make them valid."""
# Fields that need more specific values than their type implies.
_BY_NAME: dict[str, ValueGenerator] = {
    "best_of": lambda rng: rng.choice((1, 1, 1, 2)),
    "min_tokens": values.min_tokens,
    "n": _num_choices,
    "logit_bias": _biases,
    "stop": lambda rng: rng.choice((values.text, _texts))(rng),
    "bad_words": _texts,
    "stop_token_ids": lambda rng: list_of(rng, values.token_id),
    "tools": _tools,
    "tool_choice": _tool_choice,
    "response_format": _response_format,
    "structured_outputs": _structured_outputs,
    **{f"guided_{kind}": generate for kind, generate in _GUIDED.items()},
    "model": lambda rng: "" if rng.randrange(10) else values.text(rng),
}


def option_names(path: str) -> list[str]:
    """Return the fields that a route accepts, except for the prompt and the token limit."""
    return sorted((MODELS[path].model_fields.keys() | NEUTRAL[path].keys()) - _ALWAYS_SET)


def random_body(rng: random.Random, path: str) -> dict[str, Any]:
    """Generate a body with a few options, or rarely all of them. Each value is drawn independently."""
    names = option_names(path)
    chosen = rng.sample(names, rng.choice((1, 2, 2, 3, 3, 4, 6)) if rng.randrange(30) else len(names))
    body = minimal_body(rng, path)
    for name in chosen:
        body.update({**_COMPANION_OPTIONS.get(name, {}), name: random_option(rng, path, name)})
    return body


def minimal_body(rng: random.Random, path: str) -> dict[str, Any]:
    """Generate a body with only a short prompt and a token limit."""
    text = values.text(rng) if rng.randrange(3) == 0 else values.LOREM[: rng.randint(1, 60)]
    if path == "/v1/completions":
        prompt = [values.token_id(rng) for _ in range(rng.randint(1, 12))] if rng.randrange(5) == 0 else text
        return {"prompt": prompt, "max_tokens": values.max_tokens(rng)}
    roles = [rng.choice(("system", "user", "assistant", "developer")) for _ in range(rng.randrange(3))]
    content = text if rng.randrange(4) else [{"type": "text", "text": text}] * rng.randrange(4)
    messages = [{"role": role, "content": content} for role in (*roles, "user")]
    return {"messages": messages, rng.choice(("max_tokens", "max_completion_tokens")): values.max_tokens(rng)}


def random_option(rng: random.Random, path: str, name: str) -> object:
    """Draw a value for an option, by its name if it has a generator and otherwise by its type."""
    neutral = NEUTRAL[path].get(name)
    if neutral is not None:
        return rng.choice(neutral) if rng.randrange(10) else values.json_value(rng)
    generate = _BY_NAME.get(name)
    return generate(rng) if generate else _random_of_type(rng, MODELS[path].model_fields[name].annotation)


def random_fields(rng: random.Random, model: type[BaseModel]) -> dict[str, Any]:
    """Draw about half of a model's fields by their types."""
    return {
        name: _random_of_type(rng, field.annotation) for name, field in model.model_fields.items() if rng.randrange(2)
    }


def _random_of_type(rng: random.Random, kind: Any) -> object:
    """Draw a value of a type, or any JSON value if the type has no generator."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is Annotated:
        return _random_of_type(rng, arguments[0])
    if origin in (Union, types.UnionType):
        members = [member for member in arguments if member is not type(None)]
        return _random_of_type(rng, rng.choice(members)) if rng.randrange(20) else None
    if origin is dict:
        return {values.text(rng): values.json_value(rng) for _ in range(rng.randrange(3))}
    if origin is Literal:
        return rng.choice(arguments)
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return random_fields(rng, kind)
    generate = _BY_TYPE.get(kind, values.json_value)
    return generate(rng)


_BY_TYPE: dict[Any, ValueGenerator] = {
    float: values.double,
    int: values.integer,
    str: values.text,
    bool: lambda rng: bool(rng.randrange(2)),
}


# Nested bodies --------------------------------------------------------------------------------------------------------
# A body drawn by type is usually rejected before its nested parts are read, so these valid ones get a single defect.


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
VALID_BODIES: tuple[tuple[str, dict[str, Any]], ...] = (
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


def corrupt(rng: random.Random, value: object) -> object:
    """Return a copy in which one element, at any depth, is missing or replaced by a random JSON value."""
    if isinstance(value, dict) and value and rng.randrange(8):
        key = rng.choice(list(value))
        others = {name: item for name, item in value.items() if name != key}
        return others | {key: corrupt(rng, value[key])} if rng.randrange(8) else others
    if isinstance(value, list) and value and rng.randrange(8):
        index = rng.randrange(len(value))
        return [*value[:index], corrupt(rng, value[index]), *value[index + 1 :]]
    return values.json_value(rng)
