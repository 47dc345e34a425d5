"""What the scripted model says to each agent, and what the agent must tell it in return."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.acceptance.agents.programs import AIDER, CODEX, OPENCODE, QWEN_CODE, SOURCE_FILE, Agent

TASK = f"The function total in {SOURCE_FILE} returns one too many. Fix it."
WRONG_LINE = "    return sum(times) + 1"
RIGHT_LINE = "    return sum(times)"
FIXED_SOURCE = f"def total(times):\n{RIGHT_LINE}\n"
ANSWER = "The total is right now."
IMAGE_FILE = "chart.png"
_TOOLS = re.compile(r"<\|im_start\|>tools\n(.*?)<\|im_end\|>", re.DOTALL)
# Codex's tools also send reports, which answer no call.
_TOOL_RESULT = re.compile(r"<\|im_start\|>tool\n(?!\w+ reported:)(.*?)<\|im_end\|>", re.DOTALL)
_THOUGHT = "<think>\nOne step at a time.\n</think>\n\n"


@dataclass(frozen=True, slots=True)
class Call:
    tool: str
    arguments: Mapping[str, Any]
    expected_result: str
    """A regular expression that occurs in the result, as the model sees it."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """The model makes the calls in turn, and then answers. It gives up at the first unexpected result."""

    calls: Sequence[Call]
    answer: str = ANSWER

    def say(self, conversation: str) -> str:
        tools = offered_tools(conversation)
        if self.calls and not tools:  # a side request, such as for a title
            return "Lap times"
        if self.unexpected_result(conversation):
            return "I give up."
        num_results = len(_TOOL_RESULT.findall(conversation))
        if num_results >= len(self.calls):
            return _THOUGHT + self.answer
        call = self.calls[num_results]
        written = json.dumps({"name": _name_in_prompt(call.tool, tools), "arguments": call.arguments})
        return f"{_THOUGHT}<tool_call>\n{written}\n</tool_call>"

    def unexpected_result(self, conversation: str) -> str:
        """Describe the first tool result that differs from the expected one, or return an empty string."""
        for call, result in zip(self.calls, _TOOL_RESULT.findall(conversation), strict=False):
            if not re.search(call.expected_result, result):
                return f"{call.tool}: expected {call.expected_result!r}, got {result!r}"
        return ""


def offered_tools(conversation: str) -> list[str]:
    tools = _TOOLS.match(conversation)
    return [tool["function"]["name"] for tool in json.loads(tools[1])] if tools else []


def _name_in_prompt(tool: str, offered: Sequence[str]) -> str:
    """The prompt may show a tool of a namespace under a longer name, which a real model would copy."""
    if tool in offered:
        return tool
    return next((name for name in offered if name.endswith(tool)), tool)


def edit(agent: Agent, source: Path) -> Scenario:
    """Return the scenario in which the model corrects ``source``, in the agent's usual way."""
    if agent is AIDER:
        return Scenario((), f"{ANSWER}\n\n{SOURCE_FILE}\n```\n{FIXED_SOURCE}```\n")
    return Scenario(_EDIT_CALLS[agent.name](str(source)))


def _codex_edit(path: str) -> list[Call]:
    patch = f"*** Begin Patch\n*** Update File: {path}\n@@\n-{WRONG_LINE}\n+{RIGHT_LINE}\n*** End Patch"
    return [
        Call("exec_command", {"cmd": f"cat {path}"}, re.escape(WRONG_LINE)),
        Call("exec_command", {"cmd": f"apply_patch <<'END'\n{patch}\nEND"}, "Success"),
    ]


def _opencode_edit(path: str) -> list[Call]:
    return [
        Call("read", {"filePath": path}, re.escape(WRONG_LINE)),
        Call("edit", {"filePath": path, "oldString": WRONG_LINE, "newString": RIGHT_LINE}, "successfully"),
    ]


def _qwen_code_edit(path: str) -> list[Call]:
    return [
        Call("read_file", {"file_path": path}, re.escape(WRONG_LINE)),
        Call("edit", {"file_path": path, "old_string": WRONG_LINE, "new_string": RIGHT_LINE}, "has been updated"),
    ]


_EDIT_CALLS = {CODEX.name: _codex_edit, OPENCODE.name: _opencode_edit, QWEN_CODE.name: _qwen_code_edit}


def detours(agent: Agent) -> dict[str, Sequence[Call]]:
    """Return the calls that the model makes before an edit, by the name of their check."""
    if agent is AIDER:  # it has no tools
        return {}
    checks = {"reports an undeclared tool": [Call("open_document", {"path": SOURCE_FILE}, "open_document")]}
    if agent is CODEX:
        objective = "Correct the total"
        checks["views an image"] = [Call("view_image", {"path": IMAGE_FILE}, r"(?i)image.*(omitted|left out)")]
        checks["calls a tool in a namespace"] = [
            Call("create_goal", {"objective": objective}, objective),
            Call("update_goal", {"status": "complete"}, '"status": ?"complete"'),
        ]
    return checks
