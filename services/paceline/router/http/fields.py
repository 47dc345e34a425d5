"""The fields of OpenAI's and vLLM's APIs that are not implemented.

Such a field is accepted with a neutral value, which requests the existing behaviour. Another value is rejected if it
would change the output, and otherwise gets a warning. Fields that never matter (``user``, ``metadata``) are declared in
the request models. ``docs/api.md`` lists every field, and a test checks it against this code.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from paceline.common.types.errors import Unsupported
from paceline.router.request_warnings import Warnings
from paceline.router.validation import MAX_ITEMS, check_count

NeutralValues = dict[str, Sequence[object]]  # by field name

_COMMON_NEUTRAL: NeutralValues = {
    "allowed_token_ids": (None,),
    "ec_transfer_params": (None, {}),
    "kv_transfer_params": (None, {}),
    "logprob_token_ids": (None,),
    "priority": (None, 0),
    "repetition_detection": (None,),
    "service_tier": (None, "auto", "default"),
    "store": (None, False),
    "use_beam_search": (None, False),
    "vllm_xargs": (None, {}),
    "watermarking": (None, False),
}
COMPLETION_NEUTRAL: NeutralValues = {
    **_COMMON_NEUTRAL,
    "prompt_embeds": (None, []),
    "thinking_token_budget": (None, -1),
}
CHAT_NEUTRAL: NeutralValues = {
    **_COMMON_NEUTRAL,
    "chat_template": (None,),
    "documents": (None, []),
    "echo": (None, False),
    "function_call": (None, "none", "auto"),
    "functions": (None, []),
    "modalities": (None, ["text"]),
    "moderation": (None,),
    "return_prompt_text": (None, False),
    "verbosity": (None, "medium"),
    "web_search_options": (None,),
}
_NOT_SHORTENED = "The conversation is never shortened, so one that exceeds the context is refused."
IGNORED = {
    "background": "The response is complete when it is returned, and ends if the client disconnects.",
    "container": "No code is run.",
    "context_management": _NOT_SHORTENED,
    "fallbacks": "Only the server's routes fall back to other models.",
    "mcp_servers": "The server calls no MCP server, so the model does not see their tools.",
    "priority": "The order of requests follows their tenants' weights.",
    "service_tier": "There is only one tier.",
    "store": "Only the Responses API stores responses.",
    "truncation": _NOT_SHORTENED,
    "verbosity": "Ask for a shorter or longer answer in the prompt.",
    "web_search_options": "The model cannot search.",
}
"""The warnings for fields that say how to serve a request, or that merely offer or allow something."""
# Error hints for the fields that have an alternative.
_HINTS = {
    "allowed_token_ids": "use structured_outputs or logit_bias instead",
    "conversation": "use previous_response_id instead",
    "function_call": "use tool_choice instead",
    "functions": "use tools instead",
    "logprob_token_ids": "use logprobs to get the most likely tokens",
}


def drop_neutral_fields(body: Mapping[str, Any], neutral: NeutralValues, warnings: Warnings) -> dict[str, Any]:
    """Check the size limits of ``body``, and return it without the fields in ``neutral``.

    Raises:
        InvalidRequest: the body or one of its values has too many entries.
        Unsupported: an unimplemented field has a value that would change the output.
    """
    check_count("body", len(body))
    for name, value in body.items():
        if isinstance(value, list | dict) and name != "prompt":  # the context length limits a prompt's tokens
            check_count(name, len(value), MAX_ITEMS.get(name))
    for name, values in neutral.items():
        if name not in body or is_one_of(body[name], values):
            continue
        if name not in IGNORED:
            raise Unsupported(name, got=body[name], hint=_HINTS.get(name, "remove the field"))
        warnings.add("ignored_option", name, IGNORED[name])
    return {name: value for name, value in body.items() if name not in neutral}


def is_one_of(given: object, values: Sequence[object]) -> bool:
    """In Python 1 equals True and 0 equals False, but not in JSON."""
    return any(given == value and isinstance(given, bool) == isinstance(value, bool) for value in values)
