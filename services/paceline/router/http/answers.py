"""OpenAI's two answer formats, whole and in chunks, of one answer or several choices of it."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from paceline.router.backend import TokenReader
from paceline.router.http.logprobs import (
    FIRST,
    Logprobs,
    Transcript,
    chat_logprobs,
    completion_logprobs,
    prompt_logprobs,
)
from paceline.router.http.metrics import Models, record, speculative_decoding, total
from paceline.router.http.provenance import provenance
from paceline.router.http.requests import Wanted, parse_chat, parse_completion
from paceline.router.http.tools import ToolAnswer
from paceline.router.limits import require_tellable
from paceline.runtime.http.errors import error_body
from paceline.text.tools.formats import JSON
from paceline.types.messages import FinishReason, TokenLogprobs
from paceline.types.requests import Committed, Completed, Event, Started, ToolCall

_FINISH = {FinishReason.STOP: "stop", FinishReason.LENGTH: "length"}
_FINGERPRINT_CHARS = 16

Readers = Callable[[str, Sequence[int]], TokenReader | None]


@dataclass(frozen=True, slots=True)
class Dialect:
    """What one endpoint's answers look like."""

    prefix: str
    whole: str
    chunk: str
    parse: Callable[[Mapping[str, Any]], Wanted]
    whole_choice: Callable[[str], dict[str, Any]]
    chunk_choice: Callable[[str], dict[str, Any]]
    logprobs: Logprobs
    opening: dict[str, Any] | None
    """The choice of the first chunk, before any text."""
    closing: dict[str, Any]
    """The choice of the last one."""
    prompt_in_choice: bool
    """Whether the prompt's log probabilities and token ids are told in each choice, or once beside them."""


COMPLETION = Dialect(
    prefix="cmpl-",
    whole="text_completion",
    chunk="text_completion",
    parse=parse_completion,
    whole_choice=lambda text: {"text": text},
    chunk_choice=lambda text: {"text": text},
    logprobs=completion_logprobs,
    opening=None,
    closing={"text": ""},
    prompt_in_choice=True,
)
CHAT = Dialect(
    prefix="chatcmpl-",
    whole="chat.completion",
    chunk="chat.completion.chunk",
    parse=parse_chat,
    whole_choice=lambda text: {"message": {"role": "assistant", "content": text, "refusal": None}},
    chunk_choice=lambda text: {"delta": {"content": text}},
    logprobs=chat_logprobs,
    opening={"delta": {"role": "assistant", "content": ""}},
    closing={"delta": {}},
    prompt_in_choice=False,
)


@dataclass(slots=True)
class _Choice:
    """One of the answers under way. Its chunks and its whole are told from the same fields."""

    index: int
    started: Started
    tools: ToolAnswer | None = None  # reads the answer, if it may call any
    models: Models = field(default_factory=Models)
    text: list[str] = field(default_factory=list)
    tokens: list[int] = field(default_factory=list)  # whose log probabilities are yet to be told …
    logprobs: list[TokenLogprobs] = field(default_factory=list)  # … and these
    prompt_logprobs: tuple[TokenLogprobs, ...] = ()
    transcript: Transcript | None = None  # of the tokens whose were told
    reader: TokenReader | None = None  # of all tokens, where their provenance is told
    opened: bool = False  # its first chunk went out
    committed: int = 0  # tokens
    ids: list[int] = field(default_factory=list)  # of those that were not told yet
    completed: Completed | None = None

    def add(self, event: Committed) -> None:
        self.models.add(event)
        verdict = event.verdict
        if self.tools is not None:
            self.tools.take(verdict)
        else:
            self.text.append(verdict.text)
        self.committed += len(verdict.tokens)
        self.ids += verdict.tokens
        if verdict.logprobs:
            self.tokens += verdict.tokens
            self.logprobs += verdict.logprobs
        self.prompt_logprobs = self.prompt_logprobs or verdict.prompt_logprobs

    def echo(self, prompt: str, *, alone: bool) -> None:
        """Tell the prompt before what was committed first, or instead of it."""
        self.text = [prompt if alone else prompt + self.text[0]]
        if not self.logprobs:
            return
        tokens, logprobs = ([], []) if alone else (self.tokens, self.logprobs)
        self.tokens = [*self.started.prompt_tokens, *tokens]
        self.logprobs = [FIRST, *self.prompt_logprobs, *logprobs]

    def complete(self, event: Completed) -> None:
        self.completed = event
        if self.tools is not None:
            self.tools.finish()

    @property
    def calls(self) -> Sequence[ToolCall]:
        """Of tools, so far."""
        return self.tools.calls if self.tools is not None else ()


class CompletionReply:
    """What one request is answered with, in one dialect.

    Args:
        wanted: what the body asked for.
        readers: of a model's tokens after a prompt.
    """

    names_events = False

    def __init__(self, dialect: Dialect, wanted: Wanted, readers: Readers) -> None:
        self._dialect, self._wanted, self._include_usage = dialect, wanted, wanted.include_usage
        self._readers, self._token_ids = readers, wanted.token_ids
        self._prompt_tokens = 0  # of all choices
        self._tools, self._stops = wanted.tools, wanted.sampling.stop
        self._created = int(time.time())
        self._choices: dict[int, _Choice] = {}

    def take(self, index: int, event: Event) -> None:
        """Take an event of a choice. Raises InvalidRequest if its prompt has more to tell than one answer may."""
        if isinstance(event, Started):
            if index in self._choices:  # moved to another numerics class: what follows carries its fingerprint
                self._choices[index].started = event
                return
            if self._dialect.prompt_in_choice or not self._choices:
                self._prompt_tokens += len(event.prompt_tokens)
            require_tellable("prompt_logprobs", self._prompt_tokens, self._wanted.sampling.prompt_logprobs)
            require_tellable("return_token_ids", self._prompt_tokens, 0 if self._wanted.return_token_ids else None)
            self._choices[index] = choice = _Choice(index, event, self._tool_answer(event))
            if self._wanted.include_provenance:
                choice.reader = self._readers(event.model, event.prompt_tokens)
        elif isinstance(event, Committed):
            choice = self._choices[index]
            choice.add(event)
            if self._wanted.echo and len(choice.text) == 1:
                choice.echo(self._prompt(choice), alone=self._wanted.only_echo)
        else:
            self._choices[index].complete(event)

    def calls(self, index: int) -> tuple[str, Sequence[ToolCall]]:
        """A choice's session, and the calls of tools in it."""
        return self._choices[index].started.session_id, self._choices[index].calls

    def _tool_answer(self, started: Started) -> ToolAnswer | None:
        if self._tools is None or not self._tools.functions:
            return None
        # In our own format there are no special tokens, and a grammar may know none.
        reader = None if self._tools.form == JSON else self._readers(started.model, started.prompt_tokens)
        return ToolAnswer(self._tools, reader, self._stops)

    @property
    def complete(self) -> bool:
        """Whether every choice is."""
        done = sum(choice.completed is not None for choice in self._choices.values())
        return done == self._wanted.answers

    def whole(self) -> dict[str, Any]:
        """The body of an answer that is not streamed."""
        choices = self._in_order()
        told = [self._choice(each, self._whole_content(each), self._finish(each)) for each in choices]
        body = self._envelope(self._dialect.whole, choices[0].started, told) | self._totals(choices)
        places = told if self._dialect.prompt_in_choice else [body]
        for choice, place in zip(choices, places, strict=False):
            prompt = choice.started.prompt_tokens
            if self._wanted.prompt_logprobs:
                place["prompt_logprobs"] = prompt_logprobs(prompt, choice.prompt_logprobs, self._transcript(choice, ()))
            if self._wanted.return_token_ids:
                place["prompt_token_ids"] = prompt
        return body

    def chunks(self, index: int, event: Event) -> list[dict[str, Any]]:
        """What a stream tells of an event that was taken."""
        choice, dialect = self._choices[index], self._dialect
        if isinstance(event, Started):
            first, choice.opened = not choice.opened, True
            if not first or dialect.opening is None:
                return []
            prompt = {"prompt_token_ids": event.prompt_tokens} if self._wanted.return_token_ids else {}
            return [self._chunk(choice, dialect.opening) | prompt]
        if isinstance(event, Committed):
            return [self._chunk(choice, content) for content in self._news(choice, event)]
        held = choice.tools.news() if choice.tools is not None else []
        out = [self._chunk(choice, {"delta": delta}) for delta in held]
        out.append(self._chunk(choice, dialect.closing, self._finish(choice)))
        if self.complete and self._include_usage:
            choices = self._in_order()
            out.append(self._envelope(dialect.chunk, choices[0].started, []) | self._totals(choices))
        return out

    def failure(self, error: Exception) -> dict[str, Any]:
        """What a stream ends with that cannot go on."""
        return error_body(error)

    def _whole_content(self, choice: _Choice) -> dict[str, Any]:
        if choice.tools is not None:
            return {"message": choice.tools.message()}
        return self._dialect.whole_choice("".join(choice.text))

    def _news(self, choice: _Choice, event: Committed) -> Sequence[dict[str, Any]]:
        """What a round adds to a stream. What else is told of tokens comes with it, or alone if text is held back."""
        news: list[dict[str, Any]]
        if choice.tools is None:
            news = [self._dialect.chunk_choice(choice.text[-1])] if choice.text[-1] else []
        else:
            news = [{"delta": delta} for delta in choice.tools.news()]
        wanted = self._wanted
        if not news and (choice.logprobs or wanted.include_provenance or wanted.return_token_ids):
            news = [self._dialect.chunk_choice("")]
        if wanted.return_token_ids and self._dialect.prompt_in_choice and event.index == 0:
            news[0] = news[0] | {"prompt_token_ids": choice.started.prompt_tokens}
        if wanted.include_provenance:
            news[0] = news[0] | {"provenance": provenance(event, choice.reader)}
        return news

    def _in_order(self) -> list[_Choice]:
        return [self._choices[index] for index in sorted(self._choices)]

    def _chunk(self, choice: _Choice, content: dict[str, Any], finish: str | None = None) -> dict[str, Any]:
        told = self._choice(choice, content, finish)
        chunk = self._envelope(self._dialect.chunk, choice.started, [told])
        if not self._include_usage:
            return chunk
        prompt, completion = len(choice.started.prompt_tokens), self._told(choice.committed)
        return chunk | {"usage": _usage(prompt, completion) if self._wanted.usage_so_far else None}

    def _finish(self, choice: _Choice) -> str:
        assert choice.completed is not None, f"choice {choice.index} is not complete"
        reason = FinishReason.LENGTH if self._wanted.only_echo else choice.completed.finish.reason
        return "tool_calls" if choice.calls and reason is FinishReason.STOP else _FINISH[reason]

    def _told(self, committed: int) -> int:
        """Tokens of an answer that its client gets."""
        return 0 if self._wanted.only_echo else committed

    def _prompt(self, choice: _Choice) -> str:
        """As it was given; token ids are read, special ones spelled out."""
        prompt = self._wanted.prompts[choice.index // self._wanted.n]
        if isinstance(prompt, str):
            return prompt
        reader = self._readers(choice.started.model, ())
        return "" if reader is None else "".join(map(reader.feed, prompt))

    def _choice(self, choice: _Choice, content: dict[str, Any], finish: str | None) -> dict[str, Any]:
        """With the log probabilities and token ids that were not told yet, if they are wanted."""
        logprobs = None
        if choice.logprobs:
            before = () if self._wanted.echo else choice.started.prompt_tokens
            choice.transcript = choice.transcript or self._transcript(choice, before)
            logprobs = self._dialect.logprobs(choice.tokens, choice.logprobs, choice.transcript)
            choice.tokens, choice.logprobs = [], []
        told = {"index": choice.index, **content, "logprobs": logprobs, "finish_reason": finish}
        if self._wanted.return_token_ids:
            told["token_ids"], choice.ids = [] if self._wanted.only_echo else choice.ids, []
        return told

    def _transcript(self, choice: _Choice, prompt: Sequence[int]) -> Transcript:
        return Transcript(self._readers(choice.started.model, prompt), ids=self._token_ids)

    def _envelope(self, kind: str, started: Started, choices: list[dict[str, Any]]) -> dict[str, Any]:
        return {
            "id": self._dialect.prefix + started.request_id,
            "object": kind,
            "created": self._created,
            "model": started.model,
            # The numerics class is what OpenAI's fingerprint is for: same class and seed, same text.
            "system_fingerprint": f"fp_{started.numerics_class[:_FINGERPRINT_CHARS]}",
            "choices": choices,
        }

    def _totals(self, choices: Sequence[_Choice]) -> dict[str, Any]:
        ends = [choice.completed for choice in choices if choice.completed is not None]
        prompt = sum(end.prompt_tokens for end in ends[:: self._wanted.n])
        cached = sum(end.stats.cached for end in ends[:: self._wanted.n])
        completion = self._told(sum(end.completion_tokens for end in ends))
        records = [record(each.started, end, each.models) for each, end in zip(choices, ends, strict=True)]
        return {
            "usage": _usage(prompt, completion) | {"prompt_tokens_details": {"cached_tokens": cached}},
            "metrics": {"speculative_decoding": speculative_decoding(total([end.stats for end in ends]))},
            "paceline": records[0] if len(records) == 1 else {"choices": records},
        }


def _usage(prompt: int, completion: int) -> dict[str, int]:
    return {"prompt_tokens": prompt, "completion_tokens": completion, "total_tokens": prompt + completion}
