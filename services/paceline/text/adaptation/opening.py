"""The messages with which a model begins every chat, such as Ollama's SYSTEM and MESSAGE lines.

They travel as a preamble of the chat template, so that any program that runs the template applies them. Paceline takes
the preamble off and adds them to the conversation instead, where they are adapted like a request's own.
"""

import re
from dataclasses import dataclass
from string import Template

from paceline.text.messages import Conversation, Message

_PREAMBLE = Template(
    "{%- if messages and messages[0]['role'] in ['system', 'developer'] %}"
    "{%- set messages = messages[:1] + [$history] + messages[1:] %}"
    "{%- else %}"
    "{%- set messages = [$whole] + messages %}"
    "{%- endif %}\n"
)
_MESSAGES = re.compile(
    re.escape(_PREAMBLE.substitute(history="HISTORY", whole="WHOLE"))
    .replace("HISTORY", r"([^\]]*)")
    .replace("WHOLE", r"([^\]]*)")
)
_MESSAGE = re.compile(r"\{'role': '(\w+)', 'content': '([^']*)'\}")
_ESCAPE = re.compile(r"\\U([0-9a-f]{8})")


@dataclass(frozen=True, slots=True)
class Opening:
    system: tuple[Message, ...] = ()  # a chat's own first system message replaces it
    history: tuple[Message, ...] = ()

    @property
    def preamble(self) -> str:
        return _PREAMBLE.substitute(history=_literal(self.history), whole=_literal((*self.system, *self.history)))

    def add_to(self, messages: Conversation) -> Conversation:
        if messages[0]["role"] in ("system", "developer"):
            return [messages[0], *self.history, *messages[1:]]
        return [*self.system, *self.history, *messages]


NO_OPENING = Opening()


def split_opening(source: str) -> tuple[Opening, str]:
    """Return the opening in a template's preamble, and the template without it."""
    if (found := _MESSAGES.match(source)) is None:
        return NO_OPENING, source
    history, whole = map(_parse_literal, found.groups())
    return Opening(whole[: len(whole) - len(history)], history), source[found.end() :]


def _literal(messages: Conversation) -> str:
    """Write messages in Jinja. Punctuation is escaped, or it could end the string or pass for a format's marker."""
    items = []
    for message in messages:
        content = "".join(
            char if char.isalnum() or char == " " else f"\\U{ord(char):08x}" for char in message["content"]
        )
        items.append(f"{{'role': '{message['role']}', 'content': '{content}'}}")
    return ", ".join(items)


def _parse_literal(literal: str) -> tuple[Message, ...]:
    return tuple(
        {"role": role, "content": _ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), content)}
        for role, content in _MESSAGE.findall(literal)
    )
