"""Builds the responses of ``/v1/completions`` and ``/v1/chat/completions``, streamed or not."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from paceline.common.runtime.http.errors import error_body
from paceline.common.types.chat import ParsedReasoning, ParsedText
from paceline.common.types.messages import FinishReason, TokenLogprobs
from paceline.common.types.requests import Chunk, Completed, Started, StreamEvent
from paceline.common.types.response_ids import CHAT_PREFIX, COMPLETION_PREFIX
from paceline.router.http.chat_message import ChatMessage
from paceline.router.http.logprobs import NO_LOGPROBS, TokenCursor, chat_logprobs, completion_logprobs, prompt_logprobs
from paceline.router.http.metrics import ContributingModels, record, speculative_decoding
from paceline.router.http.requests import ParsedRequest
from paceline.router.http.text_event import TEXT, TextEvent
from paceline.router.validation import check_logprob_count
from paceline.text.output_processor import TokenReader

_FINISH_REASONS = {FinishReason.STOP: "stop", FinishReason.LENGTH: "length"}
_FINGERPRINT_CHARS = 16
_CONFIDENCE_DIGITS = 4  # confidences are only estimates

ReaderFactory = Callable[[Started, Sequence[int]], TokenReader | None]  # also takes the preceding tokens


@dataclass(slots=True)
class _Choice:
    """The state of one choice, from which both its chunks and its non-streaming form are built."""

    index: int
    started: Started
    message: ChatMessage  # of a chat completion
    models: ContributingModels = field(default_factory=ContributingModels)
    text: list[str] = field(default_factory=list)  # of a text completion; one entry per chunk
    num_output_tokens: int = 0
    cached_tokens: int | None = None  # of the prompt; known from the first output on
    pending_token_ids: list[int] = field(default_factory=list)  # not sent yet
    pending_logprobs: list[TokenLogprobs] = field(default_factory=list)  # not sent yet
    pending_logprob_tokens: list[int] = field(default_factory=list)  # parallel to ``pending_logprobs``
    prompt_logprobs: Sequence[TokenLogprobs] = ()
    logprob_cursor: TokenCursor | None = None  # at the first pending token
    prompt_cursor: TokenCursor | None = None  # only if the prompt's log probabilities are returned
    echo_reader: TokenReader | None = None
    provenance_reader: TokenReader | None = None
    text_events: dict[bool, TextEvent] = field(default_factory=dict)  # by whether they are for reasoning
    opened: bool = False  # whether its first chunk was sent
    completed: Completed | None = None

    @property
    def complete_call_ids(self) -> set[str]:
        return {call.call_id for call in self.completed.calls} if self.completed else set()

    def add_output(self, event: Chunk, *, is_chat: bool) -> None:
        self.models.add(*event.rounds)
        if is_chat:
            self.message.add(event.deltas)
        else:
            self.text.append(event.text)
        self.num_output_tokens += len(event.tokens)
        if self.cached_tokens is None:
            self.cached_tokens = event.rounds[0].verdict.cached
        self.pending_token_ids += event.tokens
        for committed in event.rounds:
            verdict = committed.verdict
            if verdict.logprobs:
                self.pending_logprob_tokens += verdict.tokens
                self.pending_logprobs += verdict.logprobs
            if verdict.prompt_logprobs and not self.prompt_logprobs:
                self.prompt_logprobs = verdict.prompt_logprobs

    def echo(self, prompt: str, *, discard_output: bool) -> None:
        """Prepend the prompt and its log probabilities to the first round's output."""
        self.text = [prompt if discard_output else prompt + self.text[0]]
        if self.logprob_cursor is not None:
            self.logprob_cursor.echoed_text = prompt
            self.logprob_cursor.num_echoed_tokens = len(self.started.prompt_tokens)
        if self.pending_logprobs:
            num_kept = 0 if discard_output else len(self.pending_logprobs)
            self.pending_logprob_tokens = [*self.started.prompt_tokens, *self.pending_logprob_tokens[:num_kept]]
            self.pending_logprobs = [NO_LOGPROBS, *self.prompt_logprobs, *self.pending_logprobs[:num_kept]]


class CompletionBuilder:
    """The ``OutputBuilder`` for text completions and, if the request has messages, chat completions.

    A text completion has a prompt for each choice, so it reports the prompt's token ids and log probabilities in the
    choice. A chat completion reports them once, at the top level.
    """

    named_events = False

    def __init__(self, request: ParsedRequest, make_reader: ReaderFactory) -> None:
        self._request = request
        self._make_reader = make_reader
        self._is_chat = request.messages is not None
        self._id_prefix = (CHAT_PREFIX if self._is_chat else COMPLETION_PREFIX) + request.id_nonce
        self._body_object = "chat.completion" if self._is_chat else "text_completion"
        self._chunk_object = "chat.completion.chunk" if self._is_chat else "text_completion"
        self._created = int(time.time())
        self._choices: dict[int, _Choice] = {}
        self._decoded_prompts: dict[tuple[int, str], str] = {}  # by prompt index and model
        self._num_prompt_tokens = 0  # counts a prompt as often as the response reports it
        per_token_options = (request.include_provenance, request.return_token_ids, request.continuous_usage)
        self._streams_only_text = request.sampling.logprobs is None and not (request.echo or any(per_token_options))

    @property
    def finished(self) -> bool:
        return sum(choice.completed is not None for choice in self._choices.values()) == self._request.num_choices

    def add_event(self, index: int, event: StreamEvent) -> None:
        """Raises InvalidRequest if the prompts' log probabilities or token ids are too many for one response."""
        if isinstance(event, Started):
            self._start_choice(index, event)
            return
        choice = self._choices[index]
        if isinstance(event, Chunk):
            choice.add_output(event, is_chat=self._is_chat)
            if self._request.echo and len(choice.text) == 1:
                choice.echo(self._prompt_text(choice), discard_output=self._request.discards_output)
        else:
            choice.completed = event

    def add_text(self, index: int, output: Chunk) -> bytes | None:
        text, is_reasoning = output.sole_text()
        if not text or not self.record_text(index, output):
            return None
        choice = self._choices[index]
        event = choice.text_events.get(is_reasoning)
        if event is None:
            delta = choice.message.delta_json(ParsedReasoning(TEXT) if is_reasoning else ParsedText(TEXT))
            content: dict[str, Any] = {"delta": delta} if self._is_chat else {"text": TEXT}
            event = choice.text_events[is_reasoning] = TextEvent(self._chunk(choice, content))
        return event.frame(text)

    def record_text(self, index: int, output: Chunk) -> bool:
        """Keep what the end of a stream reports about some text, or return False if its event needs more than text."""
        if self._streams_only_text:
            self._choices[index].models.add(*output.rounds)
        return self._streams_only_text

    def body(self) -> dict[str, Any]:
        choices = self._sorted_choices()
        entries = [self._entry(choice, self._full_content(choice), self._finish_reason(choice)) for choice in choices]
        body = self._envelope(choices[0].started, entries, streaming=False) | self._totals(choices)
        for choice, parent in zip(choices, [body] if self._is_chat else entries, strict=False):
            prompt = choice.started.prompt_tokens
            if choice.prompt_cursor is not None:
                parent["prompt_logprobs"] = prompt_logprobs(prompt, choice.prompt_logprobs, choice.prompt_cursor)
            if self._request.return_token_ids:
                parent["prompt_token_ids"] = prompt
        return body

    def chunks(self, index: int, event: StreamEvent) -> list[dict[str, Any]]:
        choice = self._choices[index]
        if isinstance(event, Started):
            if choice.opened or not self._is_chat:
                return []
            choice.opened = True
            prompt = {"prompt_token_ids": event.prompt_tokens} if self._request.return_token_ids else {}
            return [self._chunk(choice, {"delta": {"role": "assistant", "content": ""}}) | prompt]
        if isinstance(event, Chunk):
            return [self._chunk(choice, content) for content in self._output_contents(choice, event)]
        empty: dict[str, Any] = {"delta": {}} if self._is_chat else {"text": ""}
        chunks = [self._chunk(choice, {"delta": held}) for held in choice.message.held_deltas(choice.complete_call_ids)]
        chunks.append(self._chunk(choice, empty, self._finish_reason(choice)))
        if self.finished and self._request.include_usage:
            choices = self._sorted_choices()
            chunks.append(self._envelope(choices[0].started, [], streaming=True) | self._totals(choices))
        elif self.finished:
            chunks[-1] |= self._request.warnings.as_extension()
        return chunks

    def keep_alive_chunks(self, request_id: str, model: str) -> list[dict[str, Any]]:
        """A text completion has none, because benchmark clients would take an empty text for its first token."""
        if not self._is_chat:
            return []
        finished = {index for index, choice in self._choices.items() if choice.completed is not None}
        index = min(set(range(self._request.num_choices)) - finished)
        if index in self._choices:
            return [self._chunk(self._choices[index], {"delta": {}})]
        token_ids: dict[str, Any] = {"token_ids": []} if self._request.return_token_ids else {}
        entries = [{"index": index, "delta": {}, "logprobs": None, "finish_reason": None, **token_ids}]
        usage: dict[str, Any] = {"usage": None} if self._request.include_usage else {}
        if self._request.continuous_usage:
            usage["usage"] = self._usage(0, 0)
        header = {"id": self._id_prefix + request_id, "object": self._chunk_object, "created": self._created}
        return [header | {"model": model, "choices": entries} | usage]  # the fingerprint is not known yet

    def error_chunks(self, error: Exception) -> list[dict[str, Any]]:
        return [error_body(error)]

    def _start_choice(self, index: int, started: Started) -> None:
        if index in self._choices:  # it moved to another numerics class, whose fingerprint later chunks carry
            self._choices[index].started = started
            self._choices[index].text_events.clear()
            return
        request = self._request
        if not self._is_chat or not self._choices:
            self._num_prompt_tokens += len(started.prompt_tokens)
        check_logprob_count("prompt_logprobs", self._num_prompt_tokens, request.sampling.prompt_logprobs)
        check_logprob_count("return_token_ids", self._num_prompt_tokens, 0 if request.return_token_ids else None)
        choice = self._choices[index] = _Choice(index, started, ChatMessage(request.custom_tools))
        # Making a reader consults the router, so it must be done now, on the event loop.
        if request.sampling.logprobs is not None:
            choice.logprob_cursor = self._cursor(choice, () if request.echo else started.prompt_tokens)
        if request.return_prompt_logprobs:
            choice.prompt_cursor = self._cursor(choice, ())
        if request.echo:
            choice.echo_reader = self._make_reader(started, ())
        if request.include_provenance:
            choice.provenance_reader = self._make_reader(started, started.prompt_tokens)

    def _full_content(self, choice: _Choice) -> dict[str, Any]:
        if self._is_chat:
            return {"message": choice.message.to_json(choice.complete_call_ids)}
        return {"text": "".join(choice.text)}

    def _output_contents(self, choice: _Choice, event: Chunk) -> list[dict[str, Any]]:
        """Return the content of each server-sent event. Per-token data is sent even if the text is being held back."""
        request = self._request
        contents: list[dict[str, Any]]
        if self._is_chat:
            contents = [{"delta": delta} for delta in map(choice.message.delta_json, event.deltas) if delta]
        else:
            contents = [{"text": choice.text[-1]}] if choice.text[-1] else []
        if not contents and (choice.pending_logprobs or request.include_provenance or request.return_token_ids):
            contents = [{"delta": {"content": ""}} if self._is_chat else {"text": ""}]
        if request.return_token_ids and not self._is_chat and event.index == 0:
            contents[0]["prompt_token_ids"] = choice.started.prompt_tokens
        if request.include_provenance:
            contents[0]["provenance"] = _provenance(event, choice.provenance_reader)
        return contents

    def _sorted_choices(self) -> list[_Choice]:
        return [self._choices[index] for index in sorted(self._choices)]

    def _chunk(self, choice: _Choice, content: dict[str, Any], finish_reason: str | None = None) -> dict[str, Any]:
        chunk = self._envelope(choice.started, [self._entry(choice, content, finish_reason)], streaming=True)
        if self._request.continuous_usage:
            chunk["usage"] = self._usage(len(choice.started.prompt_tokens), choice.num_output_tokens)
            if choice.cached_tokens is not None:
                chunk["usage"]["prompt_tokens_details"] = {"cached_tokens": choice.cached_tokens}
        elif self._request.include_usage:
            chunk["usage"] = None
        return chunk

    def _finish_reason(self, choice: _Choice) -> str:
        assert choice.completed is not None, f"choice {choice.index} is not complete"
        reason = FinishReason.LENGTH if self._request.discards_output else choice.completed.finish.reason
        called = choice.completed.calls and not choice.completed.call_truncated
        return "tool_calls" if called and reason is FinishReason.STOP else _FINISH_REASONS[reason]

    def _prompt_text(self, choice: _Choice) -> str:
        """Return the prompt as the client sent it, after truncation. Token ids are decoded, with special tokens."""
        index = choice.index // self._request.n
        prompt = self._request.prompts[index]
        if isinstance(prompt, str) and self._request.prompt_options.truncate_prompt_tokens is None:
            return prompt
        key = index, choice.started.model
        if key not in self._decoded_prompts:
            reader = choice.echo_reader
            pieces = [] if reader is None else list(map(reader.feed, choice.started.prompt_tokens))
            self._decoded_prompts[key] = _kept_text(prompt, pieces) if isinstance(prompt, str) else "".join(pieces)
        return self._decoded_prompts[key]

    def _entry(self, choice: _Choice, content: dict[str, Any], finish_reason: str | None) -> dict[str, Any]:
        """Build an element of ``choices``, consuming the pending log probabilities and token ids."""
        logprobs = None
        if choice.pending_logprobs and choice.logprob_cursor is not None:
            format_logprobs = chat_logprobs if self._is_chat else completion_logprobs
            logprobs = format_logprobs(choice.pending_logprob_tokens, choice.pending_logprobs, choice.logprob_cursor)
            choice.pending_logprob_tokens = []
            choice.pending_logprobs = []
        entry = {"index": choice.index, **content, "logprobs": logprobs, "finish_reason": finish_reason}
        if self._request.return_token_ids:
            entry["token_ids"] = [] if self._request.discards_output else choice.pending_token_ids
            choice.pending_token_ids = []
        return entry

    def _cursor(self, choice: _Choice, context: Sequence[int]) -> TokenCursor:
        return TokenCursor(
            self._make_reader(choice.started, context),
            as_ids=self._request.tokens_as_ids,
            skips_special=self._request.sampling.skip_special_tokens is not False,
        )

    def _envelope(self, started: Started, entries: list[dict[str, Any]], *, streaming: bool) -> dict[str, Any]:
        return {
            "id": self._id_prefix + started.request_id,
            "object": self._chunk_object if streaming else self._body_object,
            "created": self._created,
            "model": started.model,
            # The numerics class serves the purpose of OpenAI's fingerprint: the same class and seed give the same text.
            "system_fingerprint": f"fp_{started.numerics_class[:_FINGERPRINT_CHARS]}",
            "choices": entries,
        }

    def _totals(self, choices: Sequence[_Choice]) -> dict[str, Any]:
        results = [choice.completed for choice in choices if choice.completed is not None]
        n = self._request.n
        per_prompt = [
            min(results[start : start + n], key=lambda result: result.prompt_billed_elsewhere)
            for start in range(0, len(results), n)
        ]
        usage = self._usage(sum(r.prompt_tokens for r in per_prompt), sum(r.completion_tokens for r in results))
        if self._is_chat:
            usage["completion_tokens_details"] = {"reasoning_tokens": sum(r.reasoning_tokens for r in results)}
        if self._request.prediction is not None:
            usage.setdefault("completion_tokens_details", {}).update(
                accepted_prediction_tokens=sum(r.accepted_prediction_tokens for r in results),
                rejected_prediction_tokens=sum(r.rejected_prediction_tokens for r in results),
            )
        records = [record(c.started, result, c.models) for c, result in zip(choices, results, strict=True)]
        details = records[0] if len(records) == 1 else {"choices": records}
        return {
            "usage": usage | {"prompt_tokens_details": {"cached_tokens": sum(r.stats.cached for r in per_prompt)}},
            "metrics": {"speculative_decoding": speculative_decoding(*(result.stats for result in results))},
            "paceline": details | self._request.warnings.to_json(),
        }

    def _usage(self, num_prompt: int, num_generated: int) -> dict[str, Any]:
        num_output = 0 if self._request.discards_output else num_generated
        return {"prompt_tokens": num_prompt, "completion_tokens": num_output, "total_tokens": num_prompt + num_output}


def _kept_text(prompt: str, pieces: Sequence[str]) -> str:
    """Return what truncation left of a prompt, given the texts of its tokens. The first may be an added BOS."""
    decoded, after_first = "".join(pieces), "".join(pieces[1:])
    if prompt in decoded:
        return prompt
    return after_first if decoded not in prompt and after_first in prompt else decoded


def _provenance(chunk: Chunk, reader: TokenReader | None) -> dict[str, Any]:
    """Describe a round with the fields of gRPC's ``Tokens``, plus each token's text if there is a ``reader``.

    The reader must have been fed all earlier tokens.
    """
    (event,) = chunk.rounds
    verdict = event.verdict
    return {
        "index": event.index,
        "token_ids": list(verdict.tokens),
        "texts": None if reader is None else [reader.feed(token) for token in verdict.tokens],
        "sources": [source.name.lower() for source in verdict.sources],
        "proposer_model_id": event.proposer_model_id,
        "verifier_model_id": verdict.verifier_model_id,
        "drafter": event.drafter,
        "round_id": event.round_id,
        "lease_epoch": event.lease_epoch,
        "drafted": event.drafted,
        "verified": verdict.verify_len,
        "accepted": verdict.accepted,
        "lossy": verdict.lossy,
        "unaudited": chunk.unaudited,
        "confidence": [round(confidence, _CONFIDENCE_DIGITS) for confidence in event.confidence],
    }
