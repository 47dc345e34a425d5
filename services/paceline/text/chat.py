"""Chat template rendering. A conversation that the template renders whole gives exactly transformers' prompt."""

import json
import logging
from collections.abc import Mapping
from functools import lru_cache, partial
from typing import Any

from paceline.common.types.chat import NO_TEMPLATE
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.images import PLACEHOLDER_FILE
from paceline.common.types.requests import ChatEnding, Content, MessageBody, Text, Toolbox, ToolResult
from paceline.text.adaptation.adapter import Adapter, Unrenderable
from paceline.text.adaptation.opening import NO_OPENING, split_opening
from paceline.text.images.template import render_with_images
from paceline.text.messages import Conversation, Message, message_text, text_parts
from paceline.text.templates import CompiledTemplate, LimitExceeded
from paceline.text.tokenizer_config import DEFAULT_TEMPLATE, TOOL_TEMPLATE, chat_templates, short_message
from paceline.text.tools.formats import JSON, detect_format
from paceline.text.tools.prompts import Tools

log = logging.getLogger(__name__)

NO_KWARGS: Mapping[str, Any] = {}
RESERVED_TEMPLATE_KWARGS = frozenset({"messages", "tools", "documents", "add_generation_prompt"})
"""Template variables that are always set, and that template kwargs may not override."""
_MAX_ADAPTERS = 32
_END_OF_TEXT = "PACELINE_CONTINUES_HERE"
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
        self.image_placeholder = files.get(PLACEHOLDER_FILE, b"").decode(errors="replace")
        self._adapter = lru_cache(_MAX_ADAPTERS)(self._make_adapter)
        self._template: CompiledTemplate | None = None
        self._opening = NO_OPENING
        self.source: str | None = None
        self._tool_template: CompiledTemplate | None = None  # differs only if the model has a separate tool template
        self.tool_format = JSON
        """The tool-call format detected from the template."""
        self._unusable_reason = NO_TEMPLATE
        try:
            sources = chat_templates(files)
            source = sources.get(DEFAULT_TEMPLATE)
            if source:
                self._opening, body = split_opening(source)
                self._template = self._tool_template = CompiledTemplate(body)
                if with_tools := sources.get(TOOL_TEMPLATE):
                    self._tool_template = CompiledTemplate(split_opening(with_tools)[1])
                self.source, self.tool_format = source, detect_format(with_tools or source)
        except Exception as error:  # noqa: BLE001 - compiling an untrusted template can raise anything
            self._unusable_reason = f"this model's chat template cannot be compiled ({short_message(error)})"
            log.warning("%s; chat requests will be rejected", self._unusable_reason)

    def render(
        self,
        messages: Conversation,
        tools: Toolbox | None = None,
        kwargs: Mapping[str, Any] = NO_KWARGS,
        ending: ChatEnding | None = None,
    ) -> str:
        """Render a conversation. It is adapted if the template would reject or drop any text.

        Args:
            kwargs: Extra template variables such as ``enable_thinking``, excluding ``RESERVED_TEMPLATE_KWARGS``.
            ending: None adds the generation prompt.

        Raises:
            Unsupported: The model has no usable chat template.
            InvalidRequest: The template cannot render a message, or exceeds a sandbox limit.
        """
        if self._template is None:
            hint = "send a plain prompt instead (over HTTP, to /v1/completions), or serve it with --chat-template FILE"
            raise Unsupported("messages", problem=self._unusable_reason, hint=hint)
        if not messages:
            raise InvalidRequest("messages", expected="at least one message", got=[])
        if ending == "continued":
            return self._render_continued(messages, tools, kwargs)
        closed = ending == "closed"
        functions = json.loads(tools.functions) if tools else []
        tool_format = (tools.form if tools else "") or self.tool_format
        try:
            adapter = self._adapter(tool_format, bool(functions), json.dumps(dict(kwargs)), closed)
            try:
                return adapter.render(messages, functions)
            except Unrenderable as error:
                field = "messages" if error.index is None else f"messages.{error.index}"
                without_kwargs = partial(self._adapter, tool_format, bool(functions), "{}", closed)
                if kwargs and not adapter.is_usable and without_kwargs().is_usable:
                    field = "chat_template_kwargs"
                raise _rejection(field, error) from error
        except LimitExceeded as error:
            raise _rejection("messages", error) from error

    def _render_continued(self, messages: Conversation, tools: Toolbox | None, kwargs: Mapping[str, Any]) -> str:
        """Cut the prompt where the last message's text ends. As in transformers, a template may trim that text."""
        *earlier, last = messages
        text = message_text(last) + _END_OF_TEXT + " "
        marked = {**last, "content": text if isinstance(last["content"], str) else text_parts([text])}
        prompt, found, rest = self.render([*earlier, marked], tools, kwargs, "closed").rpartition(_END_OF_TEXT)
        if not found:
            problem = "the model's chat template leaves out the end of this message, so it cannot be continued"
            raise InvalidRequest(f"messages.{len(earlier)}", problem=problem)
        return prompt if rest.startswith(" ") or not message_text(last).strip() else prompt.rstrip()

    def _make_adapter(self, tool_format: str, has_tools: bool, kwargs: str, closed: bool) -> Adapter:
        """Tools and variables select a template's branches, so each combination is probed separately."""
        render = partial(self._render, kwargs=json.loads(kwargs), closed=closed)
        return Adapter(render, tool_format, has_tools=has_tools, closed=closed, opening=self._opening)

    def _render(self, messages: Conversation, tools: Tools | None, kwargs: Mapping[str, Any], closed: bool) -> str:
        template = self._template if tools is None else self._tool_template
        assert template is not None, "there is no template"
        chat = {
            "messages": list(map(_normalise, messages)),
            "tools": tools,
            "documents": None,
            "add_generation_prompt": not closed,
        }
        assert chat.keys() == RESERVED_TEMPLATE_KWARGS
        variables = {**self._special, **kwargs, **chat}
        if self.image_placeholder:
            return render_with_images(template.run, variables, self.image_placeholder)
        return template.run(**variables)


def _normalise(message: Message) -> dict[str, Any]:
    """Normalise a message as transformers does: drop nulls, and expose reasoning under the keys templates use."""
    prepared = {name: value for name, value in message.items() if value is not None}
    reasoning = next((prepared[name] for name in _REASONING_KEYS if name in prepared), None)
    return prepared if reasoning is None else {"thinking": reasoning, **prepared, "reasoning_content": reasoning}


def _rejection(field: str, error: Exception) -> InvalidRequest:
    return InvalidRequest(field, problem=f"the model's chat template refused this input: {short_message(error)}")


def _template_content(text: Text) -> str | list[dict[str, str]]:
    return text if isinstance(text, str) else text_parts(text)
