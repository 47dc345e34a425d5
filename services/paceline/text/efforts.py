"""Finds the reasoning efforts that a chat template knows. Clients send any level, whatever the model."""

import re
from collections.abc import Mapping, Sequence

from paceline.common.types.chat import ReasoningEffort
from paceline.common.types.errors import PacelineError
from paceline.text.chat import ChatTemplate

_VARIABLE = "reasoning_effort"
_LEVELS: tuple[ReasoningEffort, ...] = ("minimal", "low", "medium", "high", "xhigh", "max")
_COMMON_LEVELS = ("low", "medium", "high")
_QUESTION = ({"role": "user", "content": "Hello"},)


def known_efforts(template: ChatTemplate, switches: Mapping[str, object]) -> tuple[ReasoningEffort, ...]:
    """Return the levels in ascending order. ``switches`` are the variables that turn reasoning on."""
    source = template.source or ""
    if _VARIABLE not in source:
        return ()
    rendered = tuple(level for level in _LEVELS if _renders(template, {**switches, _VARIABLE: level}))
    named = [level for level in _LEVELS if re.search(f"[\"']{level}[\"']", source, re.IGNORECASE)]
    if rendered != _LEVELS or not named:
        return rendered
    # A template that refuses nothing ignores a level that it does not know, or prints it, as gpt-oss's does.
    return tuple(level for level in _LEVELS if level in named or level in _COMMON_LEVELS)


def nearest_effort(wanted: ReasoningEffort, known: Sequence[ReasoningEffort]) -> ReasoningEffort:
    """Of two levels that are equally near, return the higher."""
    return min(reversed(known), key=lambda level: abs(_LEVELS.index(level) - _LEVELS.index(wanted)))


def _renders(template: ChatTemplate, variables: Mapping[str, object]) -> bool:
    try:
        template.render(_QUESTION, None, variables)
    except PacelineError:
        return False
    return True
