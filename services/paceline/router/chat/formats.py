"""The tool-call and reasoning formats of the served models: detected, overridden by settings, or unknown."""

from dataclasses import replace
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.text.chat_format import ChatFormat
from paceline.text.codec import TextCodec

_CONSEQUENCES = {
    "tool_format": "an unknown tool-call format, so the model is asked for generic JSON calls",
    "reasoning_parser": "an unknown reasoning format, so reasoning stays in the content",
}


def chat_format_of(model_id: str, codec: TextCodec | None, config: RouterConfig) -> ChatFormat:
    """Return the detected format, with the configured overrides."""
    if codec is None:
        return ChatFormat()
    detected = codec.chat_format
    overrides = {
        "tool_format": config.model_tool_format.get(model_id, config.tool_format),
        "reasoning_parser": config.model_reasoning_parser.get(model_id, config.reasoning_parser),
    }
    given: dict[str, Any] = {name: value for name, value in overrides.items() if value}
    if config.undeclared_tool_calls == "text":
        given["undeclared_calls"] = False
    unknown = tuple(name for name in detected.unknown if name not in given)
    return replace(detected, unknown=unknown, **given) if given else detected


def format_warnings(model_id: str, chat_format: ChatFormat) -> list[str]:
    return [
        f"the chat template of {model_id} has {_CONSEQUENCES[name]}; to choose a format, set router.{name}"
        for name in chat_format.unknown
    ]


def format_status(formats: dict[str, ChatFormat], config: RouterConfig) -> dict[str, Any]:
    """Describe the formats of the served models, by model id."""
    return {
        "models": {
            model_id: {"tool_format": entry.tool_format, "reasoning_parser": entry.reasoning_parser}
            for model_id, entry in formats.items()
        },
        "warnings": [warning for item in formats.items() for warning in format_warnings(*item)],
        "unserved_models": sorted({*config.model_tool_format, *config.model_reasoning_parser} - formats.keys()),
    }
