"""Request checks that both frontends share. Items are counted before any is parsed. All raise InvalidRequest."""

import re
from collections.abc import Sequence

from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.common.types.params import MAX_BAD_WORDS, MAX_LOGIT_BIASES, MAX_STOP_STRINGS, MAX_STOP_TOKEN_IDS
from paceline.common.types.response_ids import ID_CHARACTERS, MAX_ID_CHARS

MAX_ITEMS = {
    "messages": 4096,
    "input": 4096,
    "tools": 4096,  # the limit on their size usually applies first
    "tool_calls": 128,
    "stop": MAX_STOP_STRINGS,
    "stop_token_ids": MAX_STOP_TOKEN_IDS,
    "logit_bias": MAX_LOGIT_BIASES,
    "bad_words": MAX_BAD_WORDS,
}
DEFAULT_MAX_ITEMS = 1024  # such as the fields of an object or the parts of a message
DEFAULT_CONTEXT_LENGTH = 2**17  # assumed until a verifier is connected
MAX_RESPONSE_LOGPROBS = 2**17  # building a response with this many takes about a second
MAX_NESTING_DEPTH = 32  # for JSON values that are passed on uninterpreted
UNKNOWN_PARAMETER = "unknown_parameter"  # OpenAI's error code
UNKNOWN_FIELD_HINT = "remove it, or have the server ignore such fields with router.unknown_fields=warn"
_ROLES = {"system": "system", "developer": "system", "user": "user", "assistant": "assistant", "tool": "tool"}
_ID = re.compile(f"[{ID_CHARACTERS}]{{1,{MAX_ID_CHARS}}}")


def check_count(field: str, count: int, limit: int | None = None) -> None:
    limit = limit or MAX_ITEMS.get(field, DEFAULT_MAX_ITEMS)
    if count > limit:
        raise InvalidRequest(field, expected=f"at most {limit} items", got=count)


def check_logprob_count(field: str, num_tokens: int, num_top_logprobs: int | None) -> None:
    """Check that the log probabilities of all choices fit in one response. None means that none are requested."""
    count = 0 if num_top_logprobs is None else num_tokens * (num_top_logprobs + 1)
    if count > MAX_RESPONSE_LOGPROBS:
        hint = "request fewer choices, tokens or top logprobs, or stream the response"
        raise InvalidRequest(field, expected=f"at most {MAX_RESPONSE_LOGPROBS} numbers in all", got=count, hint=hint)


def max_tokens_with_logprobs(num_choices: int, num_top_logprobs: int) -> int:
    """Return the longest output per choice that passes ``check_logprob_count``."""
    return max(1, MAX_RESPONSE_LOGPROBS // (num_choices * (num_top_logprobs + 1)))


def normalise_role(role: object, field: str) -> str:
    """Map a message's role to the name that chat templates use."""
    if role == "function":
        raise Unsupported(field, got=role, hint="use the role tool")
    if not isinstance(role, str) or role not in _ROLES:
        raise InvalidRequest(field, expected="one of " + ", ".join(_ROLES), got=role)
    return _ROLES[role]


def validate_id(value: str, field: str) -> str:
    """Return a request or session id if it is safe in headers, logs and file names. If empty, the router picks one."""
    if value and not _ID.fullmatch(value):
        raise InvalidRequest(field, expected=f"at most {MAX_ID_CHARS} of A-Z a-z 0-9 . _ : -", got=value)
    return value


def missing(field: str) -> InvalidRequest:
    return InvalidRequest(field, problem="this field is required", code="missing_required_parameter")


def parse_text(value: object, field: str) -> str:
    """Require a string that can be encoded as UTF-8. JSON also allows lone surrogates, which cannot."""
    if not isinstance(value, str):
        raise InvalidRequest(field, expected="a string", got=value)
    try:
        value.encode("utf-8")
    except UnicodeEncodeError:
        raise InvalidRequest(field, expected="valid Unicode text", got=Described("a lone surrogate")) from None
    return value


def require_shallow(value: object, field: str) -> None:
    level: Sequence[object] = [value]
    for _ in range(MAX_NESTING_DEPTH):
        level = [child for node in level for child in _children(node)]
        if not level:
            return
    raise InvalidRequest(field, expected=f"at most {MAX_NESTING_DEPTH} levels of nesting", got=Described("more"))


def _children(value: object) -> Sequence[object]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else ()
