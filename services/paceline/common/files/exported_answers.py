"""Reads what ``paceline audit --export`` says about a recorded answer."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

# Release 0.6.0 left the end-of-turn token in the answer, and did not say whether the answer was complete.
_END_TOKEN = re.compile(r"\s*(<[|｜][^<>\s]+[|｜]>|</s>|<eos>|<end_of_turn>|<turn\|>|<EOT>|\[EOS\])\Z")


@dataclass(frozen=True, slots=True)
class Recorded:
    """Metadata of a reference answer that was exported from the audit log."""

    is_complete: bool  # neither a token limit nor a stop string ended it
    is_raw: bool  # the prompt was sent as text, without a chat template


def read_recorded(fields: Mapping[str, Any], answer: str) -> tuple[Recorded | None, str]:
    """Return None if the record is not exported, and the answer as its client received it."""
    match fields.get("audit"):
        case {"complete": bool(is_complete)}:
            return Recorded(is_complete, "prompt" in fields), answer
        case {"finish": finish, "request_id": _}:
            received = _END_TOKEN.sub("", answer) if finish == "stop" else answer
            return Recorded(received != answer, "prompt" in fields), received
    return None, answer
