"""The conversations, all model-written."""

from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path
from typing import Any

import yaml


@dataclass(frozen=True, slots=True)
class Conversation:
    name: str
    kind: str
    turns: tuple[str, ...]  # the first and the last are the user's
    seed: int = 0
    may_think: bool = True  # if the model does by default
    fields: dict[str, Any] = field(default_factory=dict, hash=False)  # of the request, such as its tools

    @property
    def messages(self) -> list[dict[str, str]]:
        return [{"role": role, "content": text} for role, text in zip(cycle(("user", "assistant")), self.turns)]


_TOOLS = {
    "edit_file": ("Replace a passage of a file.", ("path", "old_string", "new_string")),
    "write_file": ("Replace the whole content of a file.", ("path", "content")),
}


def _object_schema(properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": list(properties), "additionalProperties": False}


def _request_fields(entry: dict[str, Any]) -> dict[str, Any]:
    if "rows" in entry:
        row = _object_schema({name: {"type": kind} for name, kind in entry["rows"].items()})
        schema = _object_schema({"rows": {"type": "array", "items": row}})
        return {"response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}}
    if "tool" in entry:
        description, names = _TOOLS[entry["tool"]]
        parameters = _object_schema({name: {"type": "string"} for name in names})
        function = {"name": entry["tool"], "description": description, "parameters": parameters}
        return {"tools": [{"type": "function", "function": function}], "tool_choice": "required"}
    return {}


def _load(name: str, *, may_think: bool = True) -> list[Conversation]:
    entries = yaml.safe_load(Path(__file__).with_name(name).read_text(encoding="utf-8"))
    return [
        Conversation(entry["name"], entry["kind"], tuple(entry["turns"]), seed, may_think, _request_fields(entry))
        for seed, entry in enumerate(entries, 1)
    ]


HELD_OUT = _load("held_out.yaml")
TUNING = _load("tuning.yaml")
SCREENING = _load("screening.yaml")
KINDS = _load("kinds.yaml", may_think=False)  # reasoning would be the same kind of text for all
WARM_UP = Conversation("warm-up", "knowledge", ("Describe how paper is made.",))
