"""Identifies the columns of a traffic trace by their names."""

import re
from collections.abc import Sequence
from typing import Literal

from paceline.common.files.tables import normalise_name

TimeUnit = Literal["s", "ms", "us", "ns", "min", "h", "days"]
ROLES = ("time", "prompt", "output")  # in the order of a file without a header

_UNIT_NAMES: dict[TimeUnit, str] = {
    "ms": "ms|msecs?|millis|milliseconds?",
    "us": "us|μs|usecs?|micros|microseconds?",
    "ns": "ns|nsecs?|nanos?|nanoseconds?",
    "s": "s|secs?|seconds?",
    "min": "mins?|minutes?",
    "h": "h|hours?",
    "days": "days?",
}
_ANY_UNIT = "|".join(_UNIT_NAMES.values())
_TIME = (
    "(?:request|arrival|start|unix|epoch|relative|event)?(?:timestamps?|time|ts|datetime)|t|date|offset|epoch"
    "|arrival|start|(?:arrived|created|started|received|sent)(?:at)?"
)
_TIME_NAME = re.compile(rf"(?:{_TIME})(?:unix|epoch|utc|in)?({_ANY_UNIT})?|({_ANY_UNIT})")
_SIZE = "(?:tokens?|toks?|len|length|size)(?:count|len|length)?"
_PROMPT = "prompt|input|context|request|prefill|in"
_OUTPUT = "output|completion|answer|response|generated|generation|gen|decode|out"
# For each role, names in order of preference: beside `prompt_tokens`, a column named `prompt` holds the text.
_NAMES = [
    [re.compile(rf"(?:{_TIME})(?:unix|epoch|utc|in)?(?:{_ANY_UNIT})?"), re.compile(_ANY_UNIT)],
    *(
        [re.compile(rf"(?:.*usage|num|n)?(?:(?:{words}){_SIZE}|tokens(?:{words}))|{short}"), re.compile(words)]
        for words, short in ((_PROMPT, "isl"), (_OUTPUT, "osl"))
    ),
]
_OTHER_NAME = re.compile(r"|n[or]|.*id|unnamed.*|row.*|.*(index|total|status|code|latency|duration|cost|cached|max).*")


class ColumnError(Exception):
    """The names do not identify one column for a role."""

    def __init__(self, role: str, problem: str) -> None:
        self.expected = f"{problem} for the {role}{'' if role == 'time' else ' tokens'}"
        self.hint = f"choose one by name or number with --set workload.{role}_column=COLUMN"


def count_known(names: Sequence[str], chosen: Sequence[str]) -> int:
    """Count the roles that ``names`` have a column for."""
    normalised = [normalise_name(name) for name in names]
    return sum(
        normalise_name(choice) in normalised if choice and not choice.isdecimal() else bool(_matches(normalised, role))
        for role, choice in enumerate(chosen)
    )


def find_columns(names: Sequence[str], chosen: Sequence[str], *, ordered: bool) -> tuple[int, ...]:
    """Return the column index of each role. Raises ColumnError.

    Args:
        chosen: the user's choice for each role, as a name or a number from 1; empty to detect it.
        ordered: the order of the columns is meaningful, as it is in a table but not in a JSON object.
    """
    normalised = [normalise_name(name) for name in names]
    candidates = [
        _chosen(normalised, role, choice) if choice else _matches(normalised, role)
        for role, choice in enumerate(chosen)
    ]
    if ordered and _has_default_order(normalised, candidates):
        return tuple(range(len(ROLES)))
    for role, indices in enumerate(candidates):
        if len(indices) != 1:
            raise ColumnError(ROLES[role], "only one column" if indices else "a column")
        if indices in candidates[:role]:
            raise ColumnError(ROLES[role], "a separate column")
    return tuple(index for (index,) in candidates)


def unit_in_name(name: str) -> TimeUnit | None:
    """Return the unit that a name such as ``timestamp_ms`` or ``Ankunft (ms)`` states."""
    normalised = normalise_name(name)
    if normalised in {"timestamps", "times", "ts"} and name.strip().isalpha():  # that s is not a unit
        return None
    known = _TIME_NAME.fullmatch(normalised)
    words = re.findall(r"[^\W_]+", name[-64:])
    suffix = (known[1] or known[2] or "") if known else normalise_name(words[-1]) if words else ""
    return next((unit for unit, pattern in _UNIT_NAMES.items() if re.fullmatch(pattern, suffix)), None)


def _matches(names: Sequence[str], role: int) -> list[int]:
    for pattern in _NAMES[role]:
        if indices := [index for index, name in enumerate(names) if pattern.fullmatch(name)]:
            return indices
    return []


def _chosen(names: Sequence[str], role: int, choice: str) -> list[int]:
    indices = [index for index, name in enumerate(names) if choice == str(index + 1) or name == normalise_name(choice)]
    if not indices:
        raise ColumnError(ROLES[role], "the chosen column")
    return indices


def _has_default_order(names: Sequence[str], candidates: Sequence[list[int]]) -> bool:
    """Whether the first columns are time, prompt and output, even if some names are unknown, as in another language."""
    if len(names) < len(ROLES) or any(indices and role not in indices for role, indices in enumerate(candidates)):
        return False
    unknown = [names[role] for role, indices in enumerate(candidates) if not indices]
    if any(_OTHER_NAME.fullmatch(name) or _matches([name], 0) for name in unknown):
        return False
    return len(unknown) <= 1 or not any(names[len(ROLES) :])
