"""Rewrites a target's chat prompt with the draft model's own template.

A draft worker receives only tokens, so the messages are recovered from the markers that the target's template puts
between them. A prompt without those markers is plain text.
"""

import re
from dataclasses import dataclass

from paceline.common.types.errors import PacelineError
from paceline.drafters.translation.spelling import Spelling
from paceline.text.chat import ChatTemplate
from paceline.text.messages import Message
from paceline.text.reasoning import MARKERS

_PROBE = "probe7391"
_REASONING = [(re.escape(entry.start), re.escape(entry.end + entry.next_message)) for entry in MARKERS.values()]
_EMPTY_REASONING = re.compile("|".join(rf"\A\s*{start}\s*{end}\s*" for start, end in _REASONING))
_REASONING_START = re.compile("|".join(start for start, _ in _REASONING))


@dataclass(frozen=True, slots=True)
class ChatMarkers:
    """The text that a template puts around messages."""

    boilerplate: frozenset[str]  # the lines that the template itself writes before the first user's message
    first_user: str
    to_assistant: str  # between a user's message and the answer
    to_user: str

    @classmethod
    def probe(cls, spelling: Spelling) -> ChatMarkers | None:
        """Return None if there is no template, or if it does not mark both roles."""
        gaps = _gaps(spelling.template, "user", "assistant", "user")
        if not gaps:
            return None
        head, to_past_answer, to_user, to_answer = gaps
        answer_start = _shared(spelling, to_past_answer, to_answer)
        to_assistant = _REASONING_START.split(answer_start)[0]
        system, after_system, _ = _gaps(spelling.template, "system", "user") or ("", head, "")
        first_user = _shared(spelling, head, to_user, after_system, at_end=True).lstrip()
        if not first_user:  # some templates put the system message inside the user's turn
            first_user = _shared(spelling, head, to_user, at_end=True).lstrip()
        if not first_user or not to_assistant.strip():
            return None
        # A template's own system message may depend on whether the model thinks.
        head_without_thinking = _gaps(spelling.template, "user", enable_thinking=False)[:1]
        lines: set[str] = set()
        for text in (system, head, *head_without_thinking):
            lines.update(text.removesuffix(first_user).splitlines())
        lines.discard("")
        return cls(frozenset(lines), first_user, to_assistant, to_user)

    def parse(self, prompt: str) -> tuple[list[Message], str] | None:
        """Return a chat's messages and the start of the answer, or None if the prompt is no such chat."""
        head, _, rest = prompt.partition(self.first_user)
        history, found, answer = rest.rpartition(self.to_assistant)
        if not found:
            return None
        # The target's default system message only distracts the draft model, which has its own.
        own_lines = [line for line in head.splitlines() if line not in self.boilerplate]
        system = "\n".join(own_lines).strip()
        turns = [("system", system)] if system else []
        for exchange in history.split(self.to_user):
            question, found, past_answer = exchange.partition(self.to_assistant)
            turns.append(("user", question))
            if found:
                turns.append(("assistant", without_empty_reasoning(past_answer)))
        return [{"role": role, "content": content} for role, content in turns], answer


def without_empty_reasoning(answer: str) -> str:
    """Remove the empty block by which templates turn reasoning off."""
    return _EMPTY_REASONING.sub("", answer)


def render(template: ChatTemplate, messages: list[Message], **options: bool) -> str | None:
    """Return None if there is no template, or if it refuses the messages."""
    try:
        return template.render(messages, None, options)
    except PacelineError:
        return None


def render_as_dialogue(messages: list[Message]) -> str:
    """Write a chat as text that a base model can continue."""
    turns = [f"{message['role'].title()}:\n{message['content']}\n\n" for message in messages]
    return "".join(turns) + "Assistant:\n"


def _gaps(template: ChatTemplate, *roles: str, **options: bool) -> list[str]:
    """Return the text before, between and after the messages, or nothing unless the template renders each once."""
    messages: list[Message] = [{"role": role, "content": _PROBE} for role in roles]
    rendered = render(template, messages, **options) or ""
    gaps = rendered.split(_PROBE)
    return gaps if len(gaps) == len(roles) + 1 else []


def _shared(spelling: Spelling, *texts: str, at_end: bool = False) -> str:
    """Return the texts' common prefix or suffix in whole tokens, so that it never ends inside a marker."""
    step = -1 if at_end else 1
    encodings = [spelling.encode(text.encode())[::step] for text in texts]
    tokens = []
    for token, *others in zip(*encodings, strict=False):
        if any(other != token for other in others):
            break
        tokens.append(token)
    return spelling.spell(tokens[::step]).decode(errors="ignore")
