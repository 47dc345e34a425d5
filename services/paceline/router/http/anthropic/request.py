"""Parses the requests of ``/v1/messages`` and ``/v1/messages/count_tokens``."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

from pydantic import Field

from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.router.chat.messages import refuse_chat_fields
from paceline.router.http.anthropic.signatures import omitted_thinking
from paceline.router.http.anthropic.tools import SUPPORTED_TYPES, TOOL_CHANGES, Located, add_tools
from paceline.router.http.fields import NeutralValues, drop_neutral_fields
from paceline.router.http.requests import ParsedRequest, without_output
from paceline.router.http.tool_list import ToolList
from paceline.router.http.translation import OUTPUT_FIELDS, Translation
from paceline.router.http.unknown_fields import FieldFilter
from paceline.router.http.validation import StrictBody, validate
from paceline.router.validation import check_count, missing, parse_text
from paceline.text.media import medium_of
from paceline.text.reasoning import THINKING_SWITCHES

NEUTRAL: NeutralValues = {
    "compaction": (None,),
    "container": (None,),
    "context_management": (None, {}, {"edits": []}, {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]}),
    "fallbacks": (None, []),
    "mcp_servers": (None, []),
    "resumption": (None,),
    "thread": (None,),
}
CHAT_PASSTHROUGH = frozenset({
    "model", "max_tokens", "temperature", "top_p", "top_k", "stream", "metadata", "cache_control",
    # Extensions.
    "seed", "min_p", "speculation", "chat_template_kwargs", "request_id", "cache_salt",
})  # fmt: skip
"""Fields that have the same name and meaning as in chat completions."""
_RENAMED = {
    "stop": "stop_sequences",
    "function.parameters": "input_schema",
    "tool_choice.function.name": "tool_choice.name",
    "response_format": "output_config.format",
    "reasoning_effort": "output_config.effort",
    "thinking_token_budget": "thinking.budget_tokens",
}
_TOOL_CHOICES = {"auto": "auto", "any": "required", "none": "none"}
_DEFAULT_EFFORT = "high"
_BUILT_IN_ENDINGS = ("_tool_use", "_tool_result", "_tool_listing")  # of the types of blocks
_RESULT_PREFIXES = {"completed": "", "failed": "Error: ", "running": "Still running: "}  # by status
_Effort = Literal["low", "medium", "high", "xhigh", "max"]


class _Thinking(StrictBody):
    type: Literal["enabled", "adaptive", "disabled"]
    budget_tokens: int | None = Field(default=None, ge=1)
    display: Literal["summarized", "omitted", "updates", "titles"] | None = None  # all but "omitted" show it whole
    block_binding: dict[str, Any] | None = None  # concerns a check of signatures that is never made


class _ToolChoice(StrictBody):
    type: Literal["auto", "any", "tool", "none"]
    name: str | None = None
    disable_parallel_tool_use: bool | None = None


class _Format(StrictBody):
    type: Literal["json_schema"]
    schema_: dict[str, Any] = Field(alias="schema")


class _OutputConfig(StrictBody):
    effort: _Effort | None = None
    format: _Format | None = None
    task_budget: None = None


class _TurnConfig(StrictBody):
    effort: _Effort | None = None


class _SystemOptions(StrictBody):
    """Of a system message within the conversation."""

    clear_at: Literal["next_user_message", "never"] | None = None
    output_config: _TurnConfig | None = None


class AnthropicBody(StrictBody):
    """A request of Anthropic's Messages API."""

    messages: list[dict[str, Any]] = Field(min_length=1)
    system: Any = None
    stop_sequences: list[Any] | None = None
    tools: list[dict[str, Any]] | None = None
    tool_choice: _ToolChoice | None = None
    thinking: _Thinking | None = None
    output_config: _OutputConfig | None = None
    output_format: _Format | None = None  # the older name of output_config.format
    safeguards: Any = None  # a response without their results tells the client to run its own checks
    # The remaining fields cannot change the output, and are ignored.
    service_tier: str | None = None
    speed: str | None = None
    inference_geo: str | None = None
    diagnostics: dict[str, Any] | None = None
    billing_policy: Any = None
    fallback_credit_token: Any = None
    server_timeout_minutes: int | None = None


FIELDS = AnthropicBody.model_fields.keys() | NEUTRAL.keys() | CHAT_PASSTHROUGH


def parse_message_request(body: Mapping[str, Any], field_filter: FieldFilter | None = None) -> ParsedRequest:
    if body.get("max_tokens") is None:
        raise missing("max_tokens")
    if body["max_tokens"] == 0 and body["max_tokens"] is not False:  # this only fills the prefix cache
        return without_output(parse_count_request({**body, "max_tokens": 1}, field_filter))
    return parse_count_request(body, field_filter)


def parse_count_request(body: Mapping[str, Any], field_filter: FieldFilter | None = None) -> ParsedRequest:
    """Parse the body as a chat completion request. Errors name the fields that the client sent."""
    field_filter = field_filter or FieldFilter()
    rest = drop_neutral_fields(
        field_filter.known(body, FIELDS, misplaced=OUTPUT_FIELDS), NEUTRAL, field_filter.warnings
    )
    own = {name: value for name, value in rest.items() if name not in CHAT_PASSTHROUGH}
    parsed = validate(AnthropicBody, field_filter.known_within(AnthropicBody, own))
    if parsed.safeguards:
        field_filter.warnings.add("ignored_option", "safeguards", "No safeguard was run, so there is no verdict.")
    translation = Translation(_RENAMED, field_filter.warnings, SUPPORTED_TYPES)
    tool_changes, turn_effort = _add_messages(translation, parsed)
    add_tools(translation.tools, parsed.tools or (), tool_changes, field_filter)
    chat = {name: value for name, value in rest.items() if name in CHAT_PASSTHROUGH}
    chat |= {"stop": parsed.stop_sequences, "reasoning_format": "separate"}
    chat["continue_final_message"] = _ends_with_prefill(translation)
    if parsed.tool_choice is not None:
        chat |= _choice_fields(parsed.tool_choice, translation.tools)
    config = parsed.output_config or _OutputConfig()
    if (output_format := config.format or parsed.output_format) is not None:
        chat["response_format"] = {"type": "json_schema", "json_schema": {"schema": output_format.schema_}}
    effort = turn_effort or config.effort
    chat |= _thinking_fields(parsed.thinking, effort, chat.get("chat_template_kwargs") or {})
    return replace(translation.parse(chat), has_default_effort=effort == _DEFAULT_EFFORT)


def _ends_with_prefill(translation: Translation) -> bool:
    """An empty last message of the assistant's asks for an ordinary answer, so it is removed."""
    messages = translation.messages
    if not messages or messages[-1]["role"] != "assistant":
        return False
    if messages[-1].keys() == {"role", "content"} and not any(messages[-1]["content"]):
        messages.pop()
        return False
    return True


def _choice_fields(choice: _ToolChoice, tools: ToolList) -> dict[str, Any]:
    if choice.type == "any":
        tools.require_any()
    elif choice.type == "tool":
        tools.refuse_omitted(lambda tool: tool.get("name") == choice.name)
    return {
        "tool_choice": _TOOL_CHOICES.get(choice.type) or {"type": "function", "function": {"name": choice.name}},
        "parallel_tool_calls": not choice.disable_parallel_tool_use,
    }


def _thinking_fields(thinking: _Thinking | None, effort: str | None, template_kwargs: object) -> dict[str, Any]:
    fields: dict[str, Any] = {"reasoning_effort": effort}
    variables: dict[str, object] = dict.fromkeys(THINKING_SWITCHES, True)
    if thinking is not None:
        if thinking.type == "disabled":
            return {"reasoning_effort": "none"}
        if thinking.type == "enabled" and thinking.budget_tokens is None:
            raise missing("thinking.budget_tokens")
        fields["thinking_token_budget"] = thinking.budget_tokens
    if (thinking or effort) and isinstance(template_kwargs, dict):  # anything else is reported later
        fields["chat_template_kwargs"] = variables | template_kwargs
    return fields


def _add_messages(translation: Translation, body: AnthropicBody) -> tuple[list[Located], str | None]:
    """Add the messages. Return the blocks that change the tools, and the last system message's reasoning effort."""
    tool_changes, effort = [], None
    if body.system:
        translation.add_message("system", role="system", content=_text_parts(body.system, "system"))
    last_user = max((index for index, message in enumerate(body.messages) if message.get("role") == "user"), default=0)
    for index, message in enumerate(body.messages):
        path, role, content = f"messages.{index}", message.get("role"), message.get("content")
        if role not in ("user", "assistant", "system"):
            raise InvalidRequest(f"{path}.role", expected="user or assistant", got=role)
        refuse_chat_fields(message, path)
        is_cleared = False
        if role == "system":
            options = validate(
                _SystemOptions, {name: message.get(name) for name in _SystemOptions.model_fields}, f"{path}."
            )
            is_cleared = options.clear_at == "next_user_message" and index < last_user
            if options.output_config is not None:
                effort, content = options.output_config.effort or effort, content or []
        for field, block in _blocks(content, f"{path}.content"):
            if block.get("type") in TOOL_CHANGES:
                tool_changes.append((field, block))
            elif not is_cleared:
                _add_block(translation, role, block, field)
    return tool_changes, effort


def _blocks(content: object, field: str) -> list[Located]:
    """Return each content block after its path."""
    if isinstance(content, str):
        return [(field, {"type": "text", "text": content})]
    if not isinstance(content, list) or not all(isinstance(block, dict) for block in content):
        raise InvalidRequest(field, expected="a string or a list of content blocks", got=content)
    check_count(field, len(content))
    return [(f"{field}.{index}", block) for index, block in enumerate(content)]


def _text_parts(content: object, field: str) -> list[str]:
    return [_text(block, path) for path, block in _blocks(content, field)]


def _text(block: Mapping[str, Any], field: str) -> str:
    if block.get("type") != "text":
        raise Unsupported(
            f"{field}.type", got=block.get("type"), hint="send only text, image, thinking and tool blocks"
        )
    return parse_text(block.get("text"), f"{field}.text")


def _add_result(translation: Translation, block: Mapping[str, Any], field: str) -> None:
    status = block.get("status") or ("failed" if block.get("is_error") else "completed")
    if not isinstance(status, str) or status not in _RESULT_PREFIXES:
        raise InvalidRequest(f"{field}.status", expected="running, completed or failed", got=status)
    translation.enter("tool")
    blocks = [inner for _, inner in _blocks(block.get("content") or "", f"{field}.content")]
    text = _RESULT_PREFIXES[status] + "\n".join(translation.media.result_texts(blocks, f"{field}.content"))
    translation.add_message(field, role="tool", tool_call_id=block.get("tool_use_id"), content=text)


def _add_block(translation: Translation, role: str, block: Mapping[str, Any], field: str) -> None:
    """Add a block to the conversation. As in Anthropic's API, consecutive messages of one role are a single turn."""
    kind = block.get("type")
    if role == "user" and kind == "tool_result":
        _add_result(translation, block, field)
        return
    translation.enter(role)
    if isinstance(kind, str) and kind.endswith(_BUILT_IN_ENDINGS):
        translation.media.omit_built_in(block, field)
        return
    continues = bool(translation.messages) and translation.messages[-1]["role"] == role
    message = translation.messages[-1] if continues else translation.add_message(field, role=role, content=[])
    if role == "assistant" and kind == "tool_use":
        function = {"name": block.get("name"), "arguments": block.get("input")}
        message.setdefault("tool_calls", []).append({"id": block.get("id"), "function": function})
    elif role == "assistant" and kind in ("thinking", "redacted_thinking"):
        thinking = block.get("thinking") or omitted_thinking(block.get("signature"), f"{field}.signature")
        message.setdefault("thinking_blocks", []).append({**block, "thinking": thinking})
    elif medium_of(block):
        message["content"].append(translation.media.text(block, field))
    else:
        message["content"].append(_text(block, field))
