"""Fills in the sampling options that a request leaves to its model."""

from dataclasses import replace
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.types.requests import Request
from paceline.common.types.workers import VerifierInfo
from paceline.text.chat_format import KNOWN_MARKERS
from paceline.text.codec import TextCodec
from paceline.text.generation_config import OPERATOR


def with_model_defaults(
    request: Request, model: VerifierInfo, codec: TextCodec | None, config: RouterConfig
) -> Request:
    if codec is None:
        return request
    requested, defaults = request.sampling, codec.defaults
    unset: dict[str, Any] = {
        name: value for name, value in defaults.options.items() if getattr(requested, name) is None
    }
    # As in Ollama, a request's stop strings replace the model's. Those would also cut a constrained output short.
    if defaults.stop and not (requested.stop or requested.ignore_eos or requested.grammar):
        unset["stop"] = tuple(text for text in defaults.stop if _is_needed(text, model, codec))
    if not config.generation_config:
        unset = {name: value for name, value in unset.items() if defaults.sources.get(name) == OPERATOR}
    return replace(request, sampling=replace(requested, **unset)) if unset else request


def _is_needed(stop: str, model: VerifierInfo, codec: TextCodec) -> bool:
    """An end token stops the output anyway. A model's list may also have markers that occur within an answer."""
    if any(token in model.eos_token_ids for token in codec.token_ids([stop])):
        return False
    return stop not in KNOWN_MARKERS or codec.defaults.sources.get("stop") == OPERATOR
