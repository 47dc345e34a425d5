"""Converts one record of a prompts file, in any supported schema, to a Prompt."""

import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from paceline.common.files.exported_answers import Recorded, read_recorded
from paceline.common.files.record_fields import (
    ANSWER_FIELDS,
    ANSWER_HINT,
    RecordError,
    optional_text,
    stated_answer,
    unsent_fields,
)
from paceline.common.files.tables import normalise_name
from paceline.common.files.text import escaped, invalid_unicode
from paceline.common.types.errors import fields_of

# Field names are in the form that ``normalise_name`` returns.
CHAT_FIELDS = ("turns", "messages", "conversations", "conversation")
TEXT_FIELDS = ("prompt", "instruction", "question", "query", "problem")
FALLBACK_FIELDS = ("input", "text")  # the prompt only if there is no other, as they have other meanings too
PROMPT_FIELDS = (*CHAT_FIELDS, *TEXT_FIELDS, *FALLBACK_FIELDS)
FIELD_HINT = "name the field or column that holds the prompt with --input-field"
_REQUEST_FIELDS = ("body", "params")  # of OpenAI's and Anthropic's batch lines
_SYSTEM_FIELDS = ("system", "systemprompt", "instructions")
_CONTEXT_FIELDS = ("input", "context")
_CANONICAL_FIELDS = frozenset({*PROMPT_FIELDS, *_SYSTEM_FIELDS, *_CONTEXT_FIELDS, *ANSWER_FIELDS, "category"})
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "bot", "ai"), "assistant"),
    **dict.fromkeys(("tool", "function", "functioncall", "functioncalloutput", "observation", "reasoning"), "tool"),
}
_TOOL_PARTS = ("tool_use", "tool_result", "thinking", "refusal")


@dataclass(frozen=True, slots=True)
class Prompt:
    """The user's side of a conversation. The model under test writes the replies."""

    turns: tuple[str, ...]
    """The user's messages. There is at least one."""
    system: str | None = None
    references: tuple[str | None, ...] = ()
    """The file's own answer to each turn, or None where it has none. Empty if it has none at all."""
    source: str = ""
    """The stem of the file's name."""
    category: str = ""
    recorded: Recorded | None = None
    """Set if the record was exported from an audit log."""
    line: int = field(default=0, compare=False)
    """Where its record begins in the file."""

    @property
    def label(self) -> str:
        return self.category or self.source

    def messages(self, replies: Sequence[str] = ()) -> list[dict[str, str]]:
        """Return the chat that asks for the next reply, given the replies to the earlier turns."""
        messages = [{"role": "system", "content": self.system}] if self.system else []
        for turn, reply in zip(self.turns, replies, strict=False):
            messages += [{"role": "user", "content": turn}, {"role": "assistant", "content": reply}]
        return [*messages, {"role": "user", "content": self.turns[len(replies)]}]


@dataclass(frozen=True, slots=True)
class RecordParser:
    source: str
    field: str  # the field that the user chose, normalised; empty to detect it
    keep_empty: bool
    note: Callable[[str], None]  # is told what was left out of a record
    answer_field: str = ""  # like ``field``
    scored: bool = False  # whether an ambiguous reference is an error

    def parse(self, record: object, line: int = 0) -> Prompt | None:
        """Return None for a chat in which the user says nothing. Raises RecordError."""
        fields = self._fields(record)
        name = self.field or _prompt_field(fields)
        value = fields.get(name)
        system = self._system(fields, name)
        if fields.get("tools"):
            self.note("left out tool definitions")
        if isinstance(value, list) and name != "turns" and not (value and isinstance(value[0], str)):
            system, turns, replies = self._chat(value, system)
            if not turns:
                self.note("skipped conversations without a user message")
                return None
        else:
            turns, replies = self._turns(fields, name)
        for text in (system or "", *turns):
            if invalid := invalid_unicode(text):
                raise RecordError("valid Unicode text", invalid[1], "repair the text, or save the file as UTF-8")
        self._note_unsent(fields, name, system, turns)
        references = self._references(record, fields, name, replies)
        category = optional_text(fields.get("category"))
        category = unicodedata.normalize("NFC", category).strip() if category else ""
        recorded, answer = read_recorded(fields, references[-1] or "") if references else (None, "")
        if recorded is not None and self.scored:  # other readers keep digests of the references as they are
            references = (*references[:-1], answer or None)
        return Prompt(tuple(turns), system, references, self.source, category, recorded, line)

    def _references(
        self, record: object, fields: Mapping[str, Any], prompt_field: str, replies: list[str | None]
    ) -> tuple[str | None, ...]:
        if not (self.answer_field or any(replies)) and fields.keys().isdisjoint(ANSWER_FIELDS):
            return ()
        # Unlike ``fields``, these keep every spelling of a name.
        groups = (group for group in (record, *map(fields.get, _REQUEST_FIELDS)) if isinstance(group, dict))
        members = (member for group in groups for member in group.items())
        try:
            others = ((name, value) for name, value in members if normalise_name(name) != prompt_field)
            name, stated = stated_answer(others, self.answer_field)
            if self.answer_field:
                replies = [None] * len(replies)
            if self.scored and isinstance(stated, str) and stated.startswith(("['", '["')):
                self.note("took a reference that looks like a list as one text")
            if stated is not None:
                replies = _with_stated_answer(replies, escaped(name[:64]), stated)
        except RecordError:
            if self.scored:
                raise
            self.note("left out ambiguous reference answers")
            return ()
        return tuple(map(optional_text, replies)) if any(replies) else ()

    def _note_unsent(self, fields: Mapping[str, Any], name: str, system: str | None, turns: list[str]) -> None:
        """Adding such fields to the prompt would mean guessing a layout, and would invalidate baselines and caches."""
        read = {name, self.answer_field, *ANSWER_FIELDS, "category", "tools", "system", "audit"}
        if self._is_alpaca(name):
            read |= {*_CONTEXT_FIELDS, "history"}
        if fields.keys() <= read:
            return
        read |= {other for other in _SYSTEM_FIELDS if fields.get(other) == system}
        if isinstance(text := fields.get("text"), str) and isinstance(fields[name], str) and fields[name] in text:
            read.add("text")  # the whole example, formatted for training
        is_request = any(isinstance(fields.get(key), dict) for key in _REQUEST_FIELDS) or name == "messages"
        for unsent in unsent_fields(fields, read, "\n".join([system or "", *turns]), is_request=is_request):
            self.note(f"left out `{unsent}`; if the model needs it, put it into the prompt")

    def _is_alpaca(self, prompt_field: str) -> bool:
        return prompt_field in TEXT_FIELDS and prompt_field != "prompt" and not self.field

    def _fields(self, record: object) -> dict[str, Any]:
        if isinstance(record, str):
            return {self.field or "prompt": record}
        if not isinstance(record, dict):
            raise RecordError("a JSON object or a string", record)
        # Of two spellings of one name, the canonical one wins.
        canonical = record.keys() <= _CANONICAL_FIELDS
        fields = record if canonical else {normalise_name(name): value for name, value in record.items()} | record
        for name in _REQUEST_FIELDS:
            if isinstance(request := fields.get(name), dict) and "turns" not in fields:
                fields |= {normalise_name(key): value for key, value in request.items()}
        if self.field and self.field not in fields:
            raise RecordError("the field that --input-field names", fields_of(record))
        return fields

    def _system(self, fields: Mapping[str, Any], prompt_field: str) -> str | None:
        # The other names are not read beside `turns`, where they would change the digests in existing target caches.
        for name in ("system",) if prompt_field == "turns" else _SYSTEM_FIELDS:
            if name != prompt_field and fields.get(name) is not None:
                return self._content(fields[name], "a system prompt that is text")
        return None

    def _turns(self, fields: Mapping[str, Any], name: str) -> tuple[list[str], list[str | None]]:
        value = fields[name]
        if name in CHAT_FIELDS and not isinstance(value, list):
            raise RecordError(f"`{name}` to be a list", value)
        turns = list(value) if isinstance(value, list) else [value]
        may_be_empty = self.keep_empty and name == "turns"
        if not turns or not all(isinstance(turn, str) and (turn or may_be_empty) for turn in turns):
            raise RecordError(f"text that is not empty in `{name}`", value)
        history = []
        if self._is_alpaca(name):
            contexts = filter(None, (_context(fields.get(context)) for context in _CONTEXT_FIELDS))
            turns[-1] = "\n\n".join([turns[-1], *contexts])
            history = _history(fields.get("history") or [])
        return [turn for turn, _ in history] + turns, [reply for _, reply in history] + [None] * len(turns)

    def _chat(self, messages: list[Any], system: str | None) -> tuple[str | None, list[str], list[str | None]]:
        """Split a chat into system prompt, turns and replies. Consecutive messages of one role are joined."""
        systems = [system] if system else []
        exchanges: list[tuple[list[str], list[str]]] = []
        previous_role = ""
        for role, text in map(self._message, messages):
            if role == "system":
                systems += [text] if text and text != system else []
                continue
            if role == "user" and text:
                if previous_role != "user":
                    exchanges.append(([], []))
                exchanges[-1][0].append(text)
            elif text and exchanges:
                exchanges[-1][1].append(text)
            elif text:
                self.note("left out assistant messages that precede the first user message")
            previous_role = role if text or role != "user" else previous_role
        turns = ["\n\n".join(texts) for texts, _ in exchanges]
        return "\n\n".join(systems) or None, turns, ["\n\n".join(texts) or None for _, texts in exchanges]

    def _message(self, message: object) -> tuple[str, str]:
        if not isinstance(message, dict):
            raise RecordError("a message with a role and content", message)
        fields = {normalise_name(name): value for name, value in message.items()}
        speaker = fields.get("role") or fields.get("from") or fields.get("type")
        role = _ROLES.get(normalise_name(speaker)) if isinstance(speaker, str) else None
        if role is None:
            raise RecordError("a message whose role is system, user, assistant or tool", speaker or message)
        if role == "tool" or fields.get("toolcalls"):
            self.note("left out tool calls and their results")
        content = next((fields[name] for name in ("content", "value", "text") if fields.get(name) is not None), None)
        if role == "tool" or (role == "assistant" and content is None):
            return role, ""
        return role, self._content(content, "a message whose content is text")

    def _content(self, content: object, expected: str) -> str:
        if isinstance(content, str):
            return content
        if not isinstance(content, list):
            raise RecordError(expected, content)
        texts = []
        for part in content:
            match part:
                case str(text) | {"text": str(text)}:
                    texts.append(text)
                case {"type": kind} if kind in _TOOL_PARTS:
                    self.note("left out tool calls and their results")
                case _:
                    raise RecordError(expected, part)
        return "".join(texts)


def _prompt_field(fields: Mapping[str, Any]) -> str:
    for name in CHAT_FIELDS:
        if fields.get(name) is not None:
            return name
    present = [name for name in TEXT_FIELDS if name in fields] or [name for name in FALLBACK_FIELDS if name in fields]
    filled = [name for name in present if fields[name]]
    if not present:
        expected = "a record with turns, messages, conversations, prompt or instruction"
        raise RecordError(expected, fields_of(fields), FIELD_HINT)
    if any(fields[name] != fields[filled[0]] for name in filled):
        raise RecordError("one field that holds the prompt", filled, FIELD_HINT)
    return (filled or present)[0]


def _context(value: object) -> str | None:
    if value and isinstance(value, list | dict):
        raise RecordError("an input or context that is text", value)
    return value if isinstance(value, str) else optional_text(value)


def _history(pairs: object) -> list[tuple[str, str]]:
    match pairs:
        case list() if all(isinstance(pair, list) and [type(text) for text in pair] == [str, str] for pair in pairs):
            return [(turn, reply) for turn, reply in pairs]
    raise RecordError("`history` to be a list of [prompt, reply] pairs", pairs)


def _with_stated_answer(replies: list[str | None], name: str, stated: object) -> list[str | None]:
    """Add the answers of a separate field: a list with one for each turn, or a single one for the last turn."""
    answers = stated if isinstance(stated, list) else [*[None] * (len(replies) - 1), stated]
    if len(answers) > len(replies) == 1 and all(answer == answers[0] for answer in answers):
        answers = answers[:1]
    if len(answers) != len(replies):
        hint = "alternative answers are not supported; write null for a turn without one"
        raise RecordError(f"`{name}` to have one answer per turn ({len(replies)})", stated, hint)
    if any(answer and isinstance(answer, list | dict) for answer in answers):
        raise RecordError(f"text or a number in `{name}`", stated)
    pairs = list(zip(replies, map(optional_text, answers), strict=True))
    if any(reply and answer and reply.strip() != answer.strip() for reply, answer in pairs):
        raise RecordError(f"`{name}` to agree with the assistant's reply", stated, ANSWER_HINT)
    return [reply or answer for reply, answer in pairs]
