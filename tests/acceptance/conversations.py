"""Seeded conversations in which every piece of text is a unique word, as agents and careless clients send them."""

import json
import random
import re
from itertools import count

WORD = re.compile(r"w\d+w")
SCHEMAS = (
    {"type": "object", "properties": {"port": {"type": "string", "description": "Its name"}}, "required": ["port"]},
    {"type": "object", "properties": {"port": {"type": "string"}, "days": {"type": "array"}}},
    {"type": "object", "properties": {}},
    {"type": "object"},
    {"properties": {"port": {"anyOf": [{"type": "string"}, {"type": "null"}]}, "days": {"type": ["integer", "null"]}}},
    {"type": "object", "properties": {"port": {"$ref": "#/$defs/P"}, "any": True}, "$defs": {"P": {"enum": [1, None]}}},
)
KWARGS = ({}, {}, {"enable_thinking": False, "thinking": False}, {"enable_thinking": True, "thinking": True})


class Chat:
    """A conversation. Even seeds give a regular order of turns; odd ones any order, and damaged calls."""

    def __init__(self, seed):
        rng = self._rng = random.Random(seed)
        self._numbers = count()
        self._is_irregular = seed % 2
        self._parts_rate = rng.choice((0, 0, 0.5))
        self.kwargs = rng.choice(KWARGS)
        self.tools = [self._tool() for _ in range(rng.choice((0, 1, 2)))]
        kinds = ["system"] * rng.choice((0, 1, 1, 2))
        if self._is_irregular:
            kinds += rng.choices(("system", "user", "assistant", "call", "tool"), (2, 6, 4, 4, 1), k=rng.randint(1, 7))
        else:
            for _ in range(rng.randint(1, 3)):
                kinds += ["user", *["call"] * rng.randint(0, len(self.tools)), "assistant"]
            kinds.pop()
        self.messages = [message for kind in kinds for message in self._turn(kind)]

    def faults(self, prompt):
        """Return the words that the prompt lacks, and any signs of data printed in place of text."""
        lost = set(WORD.findall(json.dumps([self.messages, self.tools]))) - set(WORD.findall(prompt))
        return sorted(lost) + re.findall(r"""["']type["']: ?["']text|\{'port': 'w|\{\\"port\\": \\"w""", prompt)

    def _word(self):
        return f"w{next(self._numbers)}w"

    def _is_damaged(self):
        return self._is_irregular and self._rng.random() < 0.1

    def _content(self):
        if self._is_damaged():
            return self._rng.choice(("", "\n", []))
        if self._rng.random() < self._parts_rate:
            return [{"type": "text", "text": self._word()} for _ in range(self._rng.randint(1, 3))]
        return f'{self._word()} "é"\n{self._word()}'

    def _tool(self):
        described = {"description": self._word()} if self._rng.random() < 0.7 else {}
        function = {"name": self._word(), **described, "parameters": self._rng.choice(SCHEMAS)}
        return {"type": "function", "function": function}

    def _call(self):
        word = self._word()
        arguments = json.dumps({"port": word, "days": [1, self._word()]})
        if self._is_damaged():
            arguments = self._rng.choice(("", f'{{"cut": "{word}', f'["{word}"]'))
        function = {"name": self._word(), "arguments": arguments}
        return {"id": f"call{next(self._numbers):05}", "type": "function", "function": function}

    def _turn(self, kind):
        rng = self._rng
        message = {"role": kind, "content": self._content()}
        if kind in ("assistant", "call") and rng.random() < 0.3:
            message["reasoning_content"] = "Let me see."
        if kind == "tool":
            message["tool_call_id"] = "forgotten"
        if kind != "call":
            return [message]
        calls = [self._call() for _ in range(rng.choice((1, 1, 2, 3)))]
        message |= {"role": "assistant", "content": rng.choice(("", message["content"])), "tool_calls": calls}
        answered = rng.sample(calls, len(calls) - self._is_damaged()) if self._is_irregular else calls
        results = [{"role": "tool", "tool_call_id": call["id"], "content": self._content()} for call in answered]
        return [message, *results]
