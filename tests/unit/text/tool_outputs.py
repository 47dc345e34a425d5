"""Tool-call outputs of each model family, in the documented forms and with common mistakes."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

NAMES = ("get_weather", "look-up", "ride.on")
COUNT = 50  # outputs per family

Arguments = Mapping[str, Any]
Call = tuple[str, Arguments]


@dataclass(frozen=True, slots=True)
class Output:
    """A model output and its expected parse. Arguments are an object, or raw text if they are truncated."""

    text: str
    content: str = ""
    calls: tuple[tuple[str, Arguments | str], ...] = ()


_TEXTS = ("", "Let me see.", "Ça 🎉, a < b [1]:\n\n- {x}", "Use <tool> or [TOOL] `f(x)`.")
_VALUES: tuple[Any, ...] = (
    "Oslo", "", 'a "b" c', "back\\slash\n\t", "</tool_call>]}{", "é 漢 🎉", 3, -2.5, True, None, [1, [{"a": ["b"]}]],
    {"a": {}, "b": []},
)  # fmt: skip


def _arguments(rng: Random) -> Arguments:
    return {f"key{i}": rng.choice(_VALUES) for i in range(rng.randrange(3))}


def _calls(rng: Random) -> list[Call]:
    return [(rng.choice(NAMES), _arguments(rng)) for _ in range(rng.choice((1, 1, 1, 2)))]


def _json(rng: Random, value: object) -> str:
    """Serialise with varying whitespace and escapes, as models do."""
    return json.dumps(value, ensure_ascii=rng.random() < 0.3, indent=rng.choice((None, None, None, 1)))


def _spaced(rng: Random) -> str:
    return rng.choice(("", "\n", " "))


# Whole outputs: (text before, calls) → text ---------------------------------------------------------------------------


def _hermes(rng: Random, content: str, calls: Sequence[Call]) -> str:
    blocks = [f"<tool_call>\n{_json(rng, {'name': n, 'arguments': a})}\n</tool_call>" for n, a in calls]
    return "\n".join(filter(None, (content, *blocks)))


def _llama(rng: Random, content: str, calls: Sequence[Call]) -> str:
    """Bare JSON, JSON after a tag or text, or Python-style calls after the tag or in a list (Llama 3.2)."""
    objects = "; ".join(_json(rng, {"name": name, "parameters": arguments}) for name, arguments in calls)
    called = ", ".join(f"{n}({', '.join(f'{key}={value!r}' for key, value in a.items())})" for n, a in calls)
    if content:
        return f"{content}<|python_tag|>{objects}"
    return rng.choice((objects, f"<|python_tag|>{objects}", f"[{called}]", f"<|python_tag|>[{called}]"))


def _mistral(rng: Random, content: str, calls: Sequence[Call]) -> str:
    """A list, with ids or without, or a marker for each call."""
    if rng.random() < 0.5:
        listed = [{"name": name, "arguments": arguments} for name, arguments in calls]
        if rng.random() < 0.5:
            listed = [{**entry, "id": "9CharsIdX"} for entry in listed]
        return f"{content}[TOOL_CALLS]{_spaced(rng)}{_json(rng, listed)}"
    head = rng.choice(("", "[ARGS]", "[CALL_ID]9CharsIdX[ARGS]"))
    return content + "".join(f"[TOOL_CALLS]{name}{head}{_json(rng, arguments)}" for name, arguments in calls)


def _deepseek(rng: Random, content: str, calls: Sequence[Call]) -> str:
    """V3 and R1 name the type and fence the arguments; V3.1 doesn't."""
    old = rng.random() < 0.5
    written = (
        f"<｜tool▁call▁begin｜>function<｜tool▁sep｜>{name}\n```json\n{_json(rng, arguments)}\n```<｜tool▁call▁end｜>"
        if old
        else f"<｜tool▁call▁begin｜>{name}<｜tool▁sep｜>{_json(rng, arguments)}<｜tool▁call▁end｜>"
        for name, arguments in calls
    )
    between = "\n" if old else ""
    return f"{content}<｜tool▁calls▁begin｜>{between.join(written)}<｜tool▁calls▁end｜>"


def _ours(rng: Random, content: str, calls: Sequence[Call]) -> str:
    return json.dumps([{"name": name, "arguments": arguments} for name, arguments in calls], ensure_ascii=False)


WRITERS: Mapping[str, Callable[[Random, str, Sequence[Call]], str]] = {
    "deepseek": _deepseek,
    "hermes": _hermes,
    "json": _ours,
    "llama": _llama,
    "mistral": _mistral,
}

# What goes wrong ------------------------------------------------------------------------------------------------------

CUT_ARGUMENTS: Mapping[str, str] = {
    "deepseek": '<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>get_weather<｜tool▁sep｜>{"city": "Os',
    "hermes": '<tool_call>\n{"name": "get_weather", "arguments": {"city": "Os',
    "json": '[{"name": "get_weather", "arguments": {"city": "Os',
    "llama": '{"name": "get_weather", "parameters": {"city": "Os',
    "mistral": '[TOOL_CALLS][{"name": "get_weather", "arguments": {"city": "Os',
}
BROKEN: Mapping[str, Sequence[str]] = {
    "deepseek": (
        "<｜tool▁calls▁begin｜>nothing of the kind<｜tool▁calls▁end｜>",
        "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>get_weather(city)<｜tool▁call▁end｜>",
        "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>unheard_of<｜tool▁sep｜>{}<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
        "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>get_weather\nOslo",
        "<｜tool▁calls▁beg",
    ),
    "hermes": (
        "<tool_call>get_weather</tool_call>",
        '<tool_call>{"name": "unheard_of", "arguments": {}}</tool_call>',
        '<tool_call>{"arguments": {"city": "Oslo"}}</tool_call>',
        '<tool_call>{"name": "get_weather", "arguments": 5}</tool_call>',
        "<tool_call>{'name': 'get_weather'}</tool_call>",
        '<tool_call>{"name": "get_wea',
    ),
    "json": (
        "[1, 2]",
        '[{"name": "unheard_of", "arguments": {}}]',
        '[{"name": "get_weather", "arguments": []}]',
        '{"name": "get_weather", "arguments": {}}',
        "[",
    ),
    "llama": (
        '{"answer": 42}',
        '{"name": "Ada", "age": 36}',
        '{"name": "get_weather", "parameters": "Oslo"}',
        "[1, 2, 3]",
        "<|python_tag|>import os\nprint(os.name)",
        "[get_weather(city=open('x'))]",
        "<|python_tag|>",
    ),
    "mistral": (
        "[TOOL_CALLS]",
        "[TOOL_CALLS] none",
        '[TOOL_CALLS][{"name": "unheard_of", "arguments": {}}]',
        "[TOOL_CALLS]get_weather[ARGS]Oslo",
        "[TOOL_CALLS][]",
    ),
}


def outputs(family: str) -> Iterator[Output]:
    """Return COUNT outputs, deterministically."""
    rng = Random(family)
    broken = BROKEN[family]
    cut = CUT_ARGUMENTS[family]
    yield Output(cut, "", (("get_weather", '{"city": "Os'),))
    for number, text in enumerate(broken):
        yield Output(text, text)
        if family != "json" and number % 2:  # elsewhere calls may follow what was none
            calls = _calls(rng)[:1]
            later = WRITERS[family](rng, "And now: ", calls)
            if not later.startswith(("{", "[{")):
                yield Output(f"{text}\n{later}", f"{text}\nAnd now:", tuple(calls))
    plain = [text + more for text in _TEXTS for more in ("", "\n", "  \n\n end <")]
    yield from (Output(text, text) for text in plain)
    for _ in range(COUNT - 1 - len(broken) - len(broken) // 2 * (family != "json") - len(plain)):
        calls, content = _calls(rng), rng.choice(_TEXTS) if family != "json" else ""
        yield Output(WRITERS[family](rng, content, calls), content, tuple(calls))
