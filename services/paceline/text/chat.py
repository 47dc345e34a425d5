"""Chat template rendering that matches transformers character for character."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from paceline.text.message_merging import MessageMerger
from paceline.text.templates import CompiledTemplate
from paceline.text.tokenizer_config import DEFAULT_TEMPLATE, TOOL_TEMPLATE, chat_templates, short_message
from paceline.text.tools.formats import JSON, detect_format
from paceline.text.tools.prompts import ToolPrompt
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.requests import Content, MessageBody, Text, Toolbox, ToolResult

log = logging.getLogger(__name__)

Message = Mapping[str, Any]  # in transformers' format

NO_KWARGS: Mapping[str, Any] = {}
RESERVED_TEMPLATE_KWARGS = frozenset({"messages", "tools", "documents", "add_generation_prompt"})
"""Template variables that are always set, and that template kwargs may not override."""
_PART_SEPARATOR = "\n"  # joins content parts for string-only templates, as in vLLM
_PROBE_PARTS = ("one part", "another")
_REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")  # synonymous keys


def to_template_message(role: str, content: Content) -> Message:
    if isinstance(content, MessageBody):
        calls = [
            {"id": call.call_id, "type": "function", "function": {"name": call.name, "arguments": call.arguments}}
            for call in content.calls
        ]
        extras = {"tool_calls": calls, "reasoning_content": content.reasoning, "name": content.name}
        given = {name: value for name, value in extras.items() if value}
        return {"role": role, "content": _template_content(content.text), **given}
    if isinstance(content, ToolResult):
        fields = {"tool_call_id": content.call_id, "name": content.name or None}
        return {"role": role, "content": _template_content(content.text), **fields}
    return {"role": role, "content": _template_content(content)}


class ChatTemplate:
    """A model's chat template. If it is missing or invalid, only chat requests fail.

    Args:
        files: The model's file contents by name.
        special: The text of each special token by its template variable name.
    """

    def __init__(self, files: Mapping[str, bytes], special: Mapping[str, str]) -> None:
        self._special = dict(special)
        self._template: CompiledTemplate | None = None
        self.source: str | None = None
        self._tool_template: CompiledTemplate | None = None  # differs only if the model has a separate tool template
        self.tool_format = JSON
        """The tool-call format detected from the template."""
        self._unusable_reason = "this model has no chat template"
        try:
            sources = chat_templates(files)
            source = sources.get(DEFAULT_TEMPLATE)
            if source:
                self._template = self._tool_template = CompiledTemplate(source)
                if with_tools := sources.get(TOOL_TEMPLATE):
                    self._tool_template = CompiledTemplate(with_tools)
                self.source, self.tool_format = source, detect_format(with_tools or source)
        except Exception as error:  # noqa: BLE001 - compiling an untrusted template can raise anything
            self._unusable_reason = f"this model's chat template cannot be compiled ({short_message(error)})"
            log.warning("%s; chat requests will be rejected", self._unusable_reason)

    def render(
        self, messages: Sequence[Message], tools: Toolbox | None = None, kwargs: Mapping[str, Any] = NO_KWARGS
    ) -> str:
        """Render a conversation, including the generation prompt.

        Args:
            kwargs: Extra template variables such as ``enable_thinking``, excluding ``RESERVED_TEMPLATE_KWARGS``.

        Raises:
            Unsupported: The model has no usable chat template.
            InvalidRequest: The template rejects the messages or exceeds a sandbox limit.
        """
        if self._template is None:
            raise Unsupported("messages", got="a chat", hint=f"{self._unusable_reason}; send plain text")
        if not messages:
            raise InvalidRequest("messages", expected="at least one message", got=[])
        try:
            if any(isinstance(message.get("content"), list) for message in messages) and not self._supports_parts:
                messages = list(map(_join_parts, messages))
            prepared, functions = (messages, None) if tools is None else self._tool_prompt.prepare(messages, tools)
            return self._render(prepared, functions, kwargs)
        except Exception as error:  # unexpected messages can make a template raise anything
            raise InvalidRequest(
                "messages", expected="input that the chat template accepts", got=short_message(error)
            ) from error

    def merge_messages(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Merge messages that the template would reject or drop. ``render`` itself does as transformers does."""
        return self._merger.merge(messages)

    @cached_property
    def _merger(self) -> MessageMerger:
        return MessageMerger(self._try_render)

    def _try_render(self, messages: Sequence[Message]) -> str:
        try:
            return self._render(messages)
        except Exception:  # noqa: BLE001 - a probe can make an untrusted template raise anything
            return ""

    @cached_property
    def _supports_parts(self) -> bool:
        """Whether the template renders a list of content parts, rather than its repr or nothing."""
        text = self._try_render([to_template_message("user", _PROBE_PARTS)])
        return all(part in text and repr(part) not in text and json.dumps(part) not in text for part in _PROBE_PARTS)

    @cached_property
    def _tool_prompt(self) -> ToolPrompt:
        return ToolPrompt(self._render)

    def _render(
        self, messages: Sequence[Message], tools: Sequence[Any] | None = None, kwargs: Mapping[str, Any] = NO_KWARGS
    ) -> str:
        template = self._template if tools is None else self._tool_template
        assert template is not None, "there is no template"
        chat = {
            "messages": list(map(_normalise, messages)),
            "tools": tools,
            "documents": None,
            "add_generation_prompt": True,
        }
        assert chat.keys() == RESERVED_TEMPLATE_KWARGS
        return template.run(**{**self._special, **kwargs, **chat})


def _normalise(message: Message) -> dict[str, Any]:
    """Normalise a message as transformers does: drop nulls, and expose reasoning under the keys templates use."""
    prepared = {name: value for name, value in message.items() if value is not None}
    reasoning = next((prepared[name] for name in _REASONING_KEYS if name in prepared), None)
    return prepared if reasoning is None else {"thinking": reasoning, **prepared, "reasoning_content": reasoning}


def _join_parts(message: Message) -> Message:
    content = message.get("content")
    if not isinstance(content, list):
        return message
    return {**message, "content": _PART_SEPARATOR.join(part["text"] for part in content)}


def _template_content(text: Text) -> str | list[dict[str, str]]:
    return text if isinstance(text, str) else [{"type": "text", "text": part} for part in text]
