"""Fields of OpenAI's and vLLM's APIs that aren't done here: refused by name unless their value asks for nothing.

A field that would change the answer is never ignored. Fields that can't change it (``user``, ``metadata``) are part of
the models in ``requests``. ``docs/api.md`` tells of each, and a test holds it to what is done here.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from paceline.router.limits import MOST, require_few
from paceline.text.chat import RESERVED_TEMPLATE_KWARGS
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.params import MAX_BAD_WORDS, MAX_STOP_STRING_CHARS
from paceline.types.requests import BAD_WORD_FORMS

# Field -> the values that ask for nothing.
_BOTH: dict[str, Sequence[object]] = {
    "allowed_token_ids": (None,),
    "cache_salt": (None,),
    "ec_transfer_params": (None, {}),
    "include_stop_str_in_output": (None, False),
    "kv_transfer_params": (None, {}),
    "logprob_token_ids": (None,),
    "priority": (None, 0),
    "repetition_detection": (None,),
    "routed_experts_prompt_start": (None, 0),
    "service_tier": (None, "auto", "default"),
    "skip_special_tokens": (None, True),
    "store": (None, False),
    "thinking_token_budget": (None, -1),
    "truncate_prompt_tokens": (None,),
    "use_beam_search": (None, False),
    "vllm_xargs": (None, {}),
    "watermarking": (None, False),
}
COMPLETION_NEUTRAL: dict[str, Sequence[object]] = {
    **_BOTH,
    "add_special_tokens": (None, True),
    "prompt_embeds": (None, []),
    "suffix": (None, ""),
}
CHAT_NEUTRAL: dict[str, Sequence[object]] = {
    **_BOTH,
    "add_generation_prompt": (None, True),
    "add_special_tokens": (None, False),
    "audio": (None,),
    "chat_template": (None,),
    "continue_final_message": (None, False),
    "documents": (None, []),
    "echo": (None, False),
    "function_call": (None, "none", "auto"),
    "functions": (None, []),
    "include_reasoning": (None, True),  # it is part of the text
    "media_io_kwargs": (None, {}),
    "mm_processor_kwargs": (None, {}),
    "modalities": (None, ["text"]),
    "moderation": (None,),
    "prediction": (None,),
    "prompt_cache_options": (None,),
    "prompt_cache_retention": (None, "in_memory"),
    "reasoning_effort": (None, "none"),
    "return_prompt_text": (None, False),
    "verbosity": (None, "medium"),
    "web_search_options": (None,),
}
MESSAGE_NEUTRAL: dict[str, Sequence[object]] = {
    "annotations": (None, []),
    "audio": (None,),
    "function_call": (None,),
    "name": (None,),
    "refusal": (None,),
    "tool_calls": (None, []),
    "tool_call_id": (None,),
}
# What to do about it, where that is not to leave the field out.
_INSTEAD = {
    "add_special_tokens": "send token ids, as /tokenize gives them",
    "allowed_token_ids": "use structured_outputs, or logit_bias",
    "cache_salt": "prefixes are shared within a tenant only; give those who must not share keys of their own",
    "logprob_token_ids": "ask for the likeliest tokens with logprobs",
    "priority": "a tenant's weight is in the router's api_keys_file",
    "truncate_prompt_tokens": "send token ids, as many as shall be read",
}
MAX_LEVELS = 32  # of an object that is handed on as it is
MAX_KWARGS_CHARS = 2**14
_TOKEN_ID = re.compile("0|[1-9][0-9]{0,9}", re.ASCII)


def without_neutral(body: Mapping[str, Any], neutral: Mapping[str, Sequence[object]], path: str = "") -> dict[str, Any]:
    """The body without fields whose value asks for nothing.

    Raises:
        Unsupported: one of them asks. InvalidRequest: there is too much of something.
    """
    require_few(path.removesuffix(".") or "body", len(body))
    for name, value in body.items():
        if isinstance(value, list | dict) and name != "prompt":  # of a prompt's tokens the model has its own limit
            require_few(path + name, len(value), MOST.get(name))
    for name, values in neutral.items():
        if name in body and not _among(body[name], values):
            raise Unsupported(path + name, got=body[name], hint=_INSTEAD.get(name, "leave it out"))
    return {name: value for name, value in body.items() if name not in neutral}


def without_unknown(body: Mapping[str, Any], known: Collection[str]) -> tuple[dict[str, Any], list[str]]:
    """The body's known fields, and the names of the others. Raises InvalidRequest if there are too many."""
    require_few("body", len(body))
    return {name: value for name, value in body.items() if name in known}, [name for name in body if name not in known]


def text_of(value: object, field: str) -> str:
    """A string that is text."""
    if not isinstance(value, str):
        raise InvalidRequest(field, expected="a string", got=value)
    try:
        value.encode("utf-8")
    except UnicodeEncodeError:
        raise InvalidRequest(field, expected="text", got="a lone surrogate") from None
    return value


def token_ids(value: object, field: str) -> tuple[int, ...]:
    """A list of token ids."""
    if not isinstance(value, list):
        raise InvalidRequest(field, expected="a list of token ids", got=value)
    for token in value:
        if type(token) is not int or not 0 <= token < 2**32:
            raise InvalidRequest(field, expected="token ids, whole numbers from 0 to 2^32 - 1", got=token)
    return tuple(value)


def biases(value: object) -> tuple[tuple[int, float], ...]:
    """``logit_bias``: an object whose keys are token ids, written as JSON writes keys. In the order of the ids."""
    if value is None:
        return ()
    if not isinstance(value, dict):
        raise InvalidRequest("logit_bias", expected="an object from token ids to numbers", got=value)
    out: dict[int, float] = {}
    for key, bias in value.items():
        if not _TOKEN_ID.fullmatch(key) or int(key) >= 2**32:
            raise InvalidRequest("logit_bias", expected="token ids as keys", got=key)
        if isinstance(bias, bool) or not isinstance(bias, int | float) or not -100 <= bias <= 100:
            raise InvalidRequest("logit_bias", expected="numbers from -100 to 100", got=bias)
        out[int(key)] = float(bias)
    return tuple(sorted(out.items()))


def words(value: object) -> tuple[str, ...]:
    """``bad_words``: strings, as many and as long as can be refused."""
    if value is None:
        return ()
    if not isinstance(value, list) or len(value) > MAX_BAD_WORDS // BAD_WORD_FORMS:
        expected = f"a list of at most {MAX_BAD_WORDS // BAD_WORD_FORMS} strings"
        raise InvalidRequest("bad_words", expected=expected, got=value)
    for word in value:
        if not text_of(word, "bad_words").strip() or len(word) > MAX_STOP_STRING_CHARS:
            expected = f"words of 1 to {MAX_STOP_STRING_CHARS} characters"
            raise InvalidRequest("bad_words", expected=expected, got=word)
    return tuple(value)


def template_kwargs(value: Mapping[str, Any] | None) -> str:
    """``chat_template_kwargs``, as JSON; their names are the template's affair."""
    if not value:
        return ""
    if told := sorted(value.keys() & RESERVED_TEMPLATE_KWARGS):
        raise InvalidRequest("chat_template_kwargs", expected="what templates aren't told anyway", got=told)
    require_shallow(value, "chat_template_kwargs")
    written = text_of(json.dumps(value, ensure_ascii=False), "chat_template_kwargs")
    if len(written) > MAX_KWARGS_CHARS:
        expected = f"at most {MAX_KWARGS_CHARS} characters in all"
        raise InvalidRequest("chat_template_kwargs", expected=expected, got=f"{len(written)} characters")
    return written


def require_shallow(value: object, field: str) -> None:
    """Raise InvalidRequest for lists and objects within each other on too many levels."""
    level: Sequence[object] = [value]
    for _ in range(MAX_LEVELS):
        level = [item for each in level for item in _items(each)]
        if not level:
            return
    raise InvalidRequest(field, expected=f"at most {MAX_LEVELS} levels", got="more")


def _items(value: object) -> Sequence[object]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else ()


def _among(value: object, values: Sequence[object]) -> bool:
    # 1 == True and 0 == False in Python; in JSON they are not the same.
    return any(type(value) is type(neutral) and value == neutral for neutral in values)
