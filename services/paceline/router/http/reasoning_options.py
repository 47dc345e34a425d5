"""The fields with which chat clients set the reasoning. Each provider has its own, and agents send any of them."""

from collections.abc import Mapping
from typing import Any, Literal

from pydantic import Field

from paceline.common.types.chat import ChatOptions, ReasoningEffort, ReasoningFormat
from paceline.common.types.errors import InvalidRequest
from paceline.router.http.validation import StrictBody, validate

_FORMATS: Mapping[str | None, ReasoningFormat | None] = {
    None: None,
    "separate": "separate",
    "raw": "raw",
    # llama.cpp's and Groq's names.
    "auto": None,
    "deepseek": "separate",
    "parsed": "separate",
    "none": "raw",
    "hidden": "hidden",
}


class _Reasoning(StrictBody):
    effort: ReasoningEffort | None = None
    enabled: bool | None = None
    max_tokens: int | None = Field(default=None, ge=0)
    budget_tokens: int | None = Field(default=None, ge=0)
    exclude: bool | None = None
    summary: str | None = None  # ignored: the whole reasoning is returned instead


class _Thinking(StrictBody):
    type: Literal["enabled", "adaptive", "disabled"]
    budget_tokens: int | None = Field(default=None, ge=0)


class ReasoningFields(StrictBody):
    reasoning_effort: ReasoningEffort | None = None
    thinking_token_budget: int | None = Field(default=None, ge=-1)  # -1 is no limit
    reasoning_format: Literal["separate", "raw", "hidden", "auto", "deepseek", "none", "parsed"] | None = None
    include_reasoning: bool | None = None
    # Other providers' names for the same options.
    reasoning: Any = None
    thinking: _Thinking | None = None
    enable_thinking: bool | None = None
    thinking_budget: int | None = Field(default=None, ge=-1)


def parse_reasoning(fields: ReasoningFields) -> tuple[ChatOptions, bool]:
    """Return the options, and whether reasoning was switched on. Fields that contradict each other are an error."""
    reasoning, thinking = _as_object(fields.reasoning), fields.thinking
    effort = _agreed({"reasoning_effort": fields.reasoning_effort, "reasoning.effort": reasoning.effort})
    budget = _agreed(
        {
            "thinking_token_budget": fields.thinking_token_budget,
            "thinking_budget": fields.thinking_budget,
            "thinking.budget_tokens": thinking.budget_tokens if thinking else None,
            "reasoning.max_tokens": reasoning.max_tokens,
            "reasoning.budget_tokens": reasoning.budget_tokens,
        }
    )
    enabled = _agreed(
        {
            "enable_thinking": fields.enable_thinking,
            "thinking.type": thinking.type != "disabled" if thinking else None,
            "reasoning.enabled": reasoning.enabled,
        }
    )
    is_hidden = fields.include_reasoning is False or reasoning.exclude
    options = ChatOptions(
        reasoning_effort="none" if enabled is False else effort,  # clients keep a saved effort while reasoning is off
        thinking_token_budget=None if budget == -1 else budget,
        reasoning_format="hidden" if is_hidden else _FORMATS[fields.reasoning_format],
    )
    return options, bool(enabled) and effort != "none" and budget != 0


def _as_object(reasoning: object) -> _Reasoning:
    if reasoning is None or isinstance(reasoning, bool):
        return _Reasoning(enabled=reasoning)
    if not isinstance(reasoning, dict):
        raise InvalidRequest("reasoning", expected="an object, true or false", got=reasoning)
    return validate(_Reasoning, reasoning, "reasoning.")


def _agreed[T](values: Mapping[str, T]) -> T | None:
    """Return the value that all fields have, apart from those that are None."""
    given = [(field, value) for field, value in values.items() if value is not None]
    if not given:
        return None
    (first_field, first), *others = given
    for field, value in others:
        if value != first:
            raise InvalidRequest(field, expected=f"a value that agrees with {first_field}", got=value)
    return first
