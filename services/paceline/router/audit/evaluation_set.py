"""Turns audited responses into the records of a prompts file, with the recorded answer as the reference."""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from paceline.common.types.requests import EVALUATION
from paceline.router.audit.reading import AuditedResponse
from paceline.router.audit.records import Record
from paceline.scoring.scorers import final_answer

_CHAT_ROLES = ("system", "developer", "user", "assistant")
_SPECIAL_TOKEN = re.compile(r"<\S+>|\[[A-Z_]+\]")


class _Unusable(Exception):
    """The message is the reason that a response is skipped."""


@dataclass(slots=True)
class EvaluationSet:
    records: list[Record] = field(default_factory=list)
    skipped: Counter[str] = field(default_factory=Counter)  # by reason


def build_evaluation_set(responses: Iterable[AuditedResponse]) -> EvaluationSet:
    """Convert each response that was recorded with its text, and count the others."""
    result = EvaluationSet()
    for response in responses:
        try:
            _check_usable(response)
            result.records.append(_record(response))
        except _Unusable as reason:
            result.skipped[str(reason)] += 1
    return result


def _check_usable(response: AuditedResponse) -> None:
    request = response.request
    if response.findings:
        raise _Unusable("failed verification")
    # Token ids could be decoded, but the tenant's policy is that its text is not kept.
    for part in (request, *response.resumes):
        if part["content"] != "text":
            raise _Unusable(f"the content policy is {part['content']}, which keeps no text")
    if request.get("replay_of"):
        raise _Unusable("a replay of another request")
    if request.get("purpose") == EVALUATION:
        raise _Unusable("sent by `paceline eval`")
    if response.outcome not in {"stop", "length"}:
        raise _Unusable("failed, cancelled or unfinished")
    if request.get("tools") or response.end.get("calls"):
        raise _Unusable("uses tools")
    if any(map(request.get("prompt_options", {}).get, ("suffix", "truncate_prompt_tokens"))):
        raise _Unusable("the prompt has a suffix or may have been truncated")
    if request.get("prompt_options", {}).get("chat_ending"):
        raise _Unusable("the output does not begin a new turn")


def _record(response: AuditedResponse) -> Record:
    request = response.request
    answer, is_complete = _answer(response)
    if request.get("messages"):
        content: Record = {"messages": [*_chat(request["messages"]), {"role": "assistant", "content": answer}]}
    elif request.get("text"):
        content = {"prompt": request["text"], "reference": answer}
    else:
        raise _Unusable("the prompt was sent as token ids")
    origin = {name: request[name] for name in ("request_id", "tenant", "model", "time")}
    category = {"category": request["domain"]} if request["domain"] else {}
    origin |= {
        "finish": response.outcome,
        "complete": is_complete,
        "temperature": request["options"].get("temperature"),
    }
    return content | category | {"audit": origin}


def _chat(messages: list[Record]) -> list[Record]:
    chat = [{"role": message["role"], "content": _message_text(message["content"])} for message in messages]
    if any(message["role"] not in _CHAT_ROLES for message in chat):
        raise _Unusable("has a role other than system, user and assistant")
    if chat[-1]["role"] != "user" or not chat[-1]["content"]:
        raise _Unusable("does not end with a user message")
    return chat


def _message_text(content: Any) -> str:
    if isinstance(content, dict):
        if content.get("calls") or "call_id" in content:
            raise _Unusable("uses tools")
        content = content["text"]
    return "".join(content)  # a string, or its parts


def _answer(response: AuditedResponse) -> tuple[str, bool]:
    """Return the text that the client received, and whether the model ended it by itself."""
    tokens, options = response.tokens(), response.request["options"]
    if any(token.index != index or token.text is None for index, token in enumerate(tokens)):
        raise _Unusable("part of the answer is not in the selected records")
    texts = [token.text or "" for token in tokens]
    is_complete = response.outcome == "stop"
    # The log has the tokens that ended the output, but the client did not get them.
    if is_complete and tokens and tokens[-1].id in options.get("stop_token_ids", ()):
        is_complete, texts = False, texts[:-1]
    elif is_complete and tokens and _SPECIAL_TOKEN.fullmatch(texts[-1]):
        texts = texts[:-1]
    answer = final_answer("".join(texts))
    for stop in options.get("stop", ()):
        answer, found, _ = answer.partition(stop)
        is_complete &= not found
    if not answer.strip():
        raise _Unusable("the answer is empty")
    return answer.strip(), is_complete
