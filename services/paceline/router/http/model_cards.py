"""Describes models in the forms of OpenAI's and Anthropic's APIs."""

from datetime import UTC, datetime
from typing import Any

from paceline.common.types.errors import NotFound
from paceline.common.types.requests import Model
from paceline.router.backend import Backend


def model_card(backend: Backend, model: Model, created: int) -> dict[str, Any]:
    details = {
        "fingerprint": model.fingerprint,
        "numerics_class": model.numerics_class,
        "context_length": model.context_length,
        "drafters": list(model.drafters),
        "verifiers": model.verifiers,
        "drafts": model.drafts,
        "engines": list(model.engines),
        "identical_text": model.identical_text,
        "unsupported_options": list(model.unsupported_options),
        **({"takes_images": True} if model.takes_images else {}),
        **({"base_model": True} if _is_base_model(backend, model) else {}),
        **({"routes_to": list(model.routes_to)} if model.routes_to else {}),
    }
    return {
        "id": model.model_id,
        "object": "model",
        "created": created,
        "owned_by": "paceline",
        "max_model_len": model.context_length,  # where vLLM's clients look for it
        "paceline": details,
    }


def for_anthropic(card: dict[str, Any]) -> dict[str, Any]:
    return card | {
        "type": "model",
        "display_name": card["id"],
        "created_at": datetime.fromtimestamp(card["created"], UTC).isoformat(),
        "lifecycle": "active",
        "max_input_tokens": card["max_model_len"],
    }


def anthropic_page(cards: list[dict[str, Any]]) -> dict[str, Any]:
    """All models fit one page."""
    first_id, last_id = (cards[0]["id"], cards[-1]["id"]) if cards else (None, None)
    return {"data": list(map(for_anthropic, cards)), "has_more": False, "first_id": first_id, "last_id": last_id}


def _is_base_model(backend: Backend, model: Model) -> bool:
    try:
        codec, _ = backend.codec(next(iter(model.routes_to), model.model_id))
    except NotFound:  # a route's first model may have no verifier
        return False
    return codec is not None and codec.chat_template is None
