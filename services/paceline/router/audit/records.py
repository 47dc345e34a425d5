"""Audit log records. Each is a JSON object with a ``kind``; times are Unix seconds.

    file       header of a log file: format version, router id, Paceline version, configuration, previous file
    files      names of log files that have appeared in the folder
    request    a session starts or resumes: everything that determines its output, its route and the versions in effect
    pairing    the workers of its following rounds: models, fingerprints, incarnations, numerics class
    round      committed tokens; one letter per token gives its source, and its offset is its draft position
    end        finish reason or error, token counts, tool calls, and a hash of the whole output
    decision   a guardrail decision
    gap        the number of records dropped at this point

A tenant's content policy decides what is kept: ``text`` keeps token ids and text, ``ids`` only token ids, ``hashes``
neither. Only the whole output is hashed, because a hash of one round's few tokens could be brute-forced. ``hashes``
also omits non-numeric options and error messages, which can quote text.
"""

import hashlib
import json
from array import array
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, fields
from functools import lru_cache
from typing import Any

from paceline.common.types.errors import PacelineError
from paceline.common.types.facts import Pairing, RequestFact
from paceline.common.types.messages import TokenSource
from paceline.common.types.params import GrammarKind, SamplingParams
from paceline.common.types.requests import PROMPT_VERSION, REPLAY_OF, Committed, Completed, Request, SamplingRequest
from paceline.common.types.response_ids import has_nonce
from paceline.router.audit.shared_inputs import INPUT_FIELDS, SHARED, SharedInput, numeric_options

Record = dict[str, Any]

SOURCE_LETTERS = {source: source.name[0] for source in TokenSource}
MAX_REFUSED_BYTES = 16_384  # Content limit for rejected requests, whose size was never validated.
# Options identify a response across a resume, so those that older routers lack are recorded only when they are used.
_OMITTED_DEFAULTS = {"skip_special_tokens": True, "include_stop_str_in_output": False}
_NOT_OPTIONS = ("bad_texts", "answer_stops")


def hash_tokens(tokens: Iterable[int]) -> str:
    """SHA-256 of token ids as little-endian uint32."""
    return hashlib.sha256(array("I", tokens)).hexdigest()


def sampling_options(sampling: SamplingParams | SamplingRequest) -> dict[str, Any]:
    """Return the sampling options that are set, under the SDK's names."""
    values = {field.name: getattr(sampling, field.name) for field in fields(sampling) if field.name not in _NOT_OPTIONS}
    grammar, mode = values.pop("grammar"), sampling.verification_mode
    values["verification_mode"] = None if mode is None else mode.name.lower()
    if grammar is not None:
        values["grammar" if grammar.kind is GrammarKind.LARK else grammar.kind.value] = grammar.source
        values["grammar_prefix"] = grammar.prefix or None
    return {name: value for name, value in values.items() if value not in (None, (), _OMITTED_DEFAULTS.get(name))}


class SessionRecords:
    """Makes one session's records.

    Args:
        detokenise: returns the text that a token adds; given only if the content policy keeps text.
    """

    def __init__(self, fact: RequestFact, detokenise: Callable[[int], str] | None = None) -> None:
        self._fact = fact
        self._detokenise = detokenise
        self._keeps_ids = fact.request.content != "hashes"
        self._resumed_tokens = fact.request.resume.committed if fact.request.resume and fact.sampling else ()
        self._output_hash = hashlib.sha256(array("I", self._resumed_tokens))
        self._pairing: Pairing | None = None

    def request(self, now: float, versions: dict[str, str]) -> Record:
        fact, request = self._fact, self._fact.request
        response_id = request.response_id_prefix + request.request_id
        content = fact.prompt_cache
        if content is None:
            content = self._content()
        elif not content:
            shared = self._content()
            content |= {name: shared.pop(name) for name in shared.keys() - INPUT_FIELDS}
            content[SHARED] = SharedInput(shared)
        return {
            "kind": "request",
            "session": fact.session_id,
            "time": now,
            "request_id": request.request_id,
            **({"response_id": response_id} if has_nonce(response_id) else {}),  # else the request id tells it
            "tenant": request.tenant,
            "domain": request.domain,
            "model": fact.model or request.model[:256],
            "choice": request.choice,
            "speculation": request.speculation.mode.name.lower(),
            "max_draft_tokens": request.speculation.max_draft_tokens,
            "replay_of": request.baggage.get(REPLAY_OF, ""),
            "prompt_version": request.baggage.get(PROMPT_VERSION, ""),
            "trace_id": fact.trace.trace_id,
            "content": request.content,
            "resumed_at": len(self._resumed_tokens),
            "resumed": request.may_continue,
            **({} if request.route is None else {"route": asdict(request.route)}),
            **({"purpose": request.purpose} if request.purpose else {}),
            **({"salted": True} if request.cache_salt else {}),
            **({"images": [image.describe() for image in fact.images]} if fact.images else {}),
            "billed": {
                # Used only if there is no end record with the meter's count.
                "prompt_tokens": 0 if request.repeats_prompt else len(fact.prompt),
                "output": request.bills_output,
                **({"buffered": True} if fact.buffered else {}),
            },
            **versions,
            **content,
        }

    def _content(self) -> Record:
        """Return the fields whose cost grows with the request. They are the same for all choices of a prompt."""
        fact, request = self._fact, self._fact.request
        options = sampling_options(fact.sampling or request.sampling)
        content: Record = {"options": options, "drafter": request.speculation.drafter, **self._input(request)}
        if not self._keeps_ids or (fact.sampling is None and not _fits_size_limit(content)):
            content = {"options": numeric_options(options)}
        if fact.sampling is not None and fact.sampling.answer_stops is not None:
            content["answer_stops"] = True
        return {"prompt_hash": hash_tokens(fact.prompt) if fact.prompt else "", **content}

    def _input(self, request: Request) -> Record:
        values: Record = {"prompt": self._fact.prompt or request.tokens, "before": self._resumed_tokens}
        options = asdict(request.prompt_options) | ({} if request.content == "text" else {"suffix": None})
        values["prompt_options"] = {name: value for name, value in options.items() if value is not None}
        if request.content == "text":
            chat = [
                {"role": role, "content": body if isinstance(body, str | tuple) else asdict(body)}
                for role, body in request.messages or ()
            ]
            values |= {
                "text": request.text,
                "messages": chat,
                "tools": request.tools.functions if request.tools else "",
                "prediction": request.prediction,
            }
        return {name: value for name, value in values.items() if value}

    def round(self, committed: Committed, pairing: Pairing, since_s: float, now: float) -> Sequence[Record]:
        """Return the round's record, preceded by a pairing record if the pairing changed."""
        verdict, session = committed.verdict, self._fact.session_id
        record: Record = {
            "kind": "round",
            "session": session,
            "time": now,
            "round": committed.round_id,
            "index": committed.index,
            "sources": _spell(verdict.sources),
            "us": int(1e6 * since_s),
        }
        self._output_hash.update(array("I", verdict.tokens))
        if self._keeps_ids:
            record["ids"] = verdict.tokens
        if self._detokenise is not None:
            record["texts"] = list(map(self._detokenise, verdict.tokens))
        if committed.drafted:
            record["drafter"], record["proposer"] = committed.drafter, committed.proposer_model_id
            record["drafts"] = committed.drafted, verdict.verify_len, verdict.accepted
            record["permille"] = [int(1000 * value) for value in committed.confidence[: len(verdict.tokens)]]
        if verdict.lossy:
            record["lossy"] = True
        if pairing is self._pairing:
            return (record,)
        self._pairing = pairing
        return {"kind": "pairing", "session": session, **asdict(pairing)}, record

    def end(self, now: float) -> Record:
        outcome = self._fact.outcome
        keeps_text = self._fact.request.content == "text"
        record: Record = {"kind": "end", "session": self._fact.session_id, "time": now}
        if isinstance(outcome, Exception):
            message = str(outcome)[:1024] if self._keeps_ids and isinstance(outcome, PacelineError) else ""
            record |= {"error": type(outcome).__name__, "message": message, "fault": self._fact.failed}
        else:
            record["finish"] = outcome.finish.reason.name.lower() if isinstance(outcome, Completed) else "cancelled"
        if isinstance(outcome, Completed) and outcome.calls:
            record["calls"] = [asdict(call) if keeps_text else {"name": call.name} for call in outcome.calls]
        record["delivered_tokens"] = 0 if self._fact.waived else self._fact.delivered_tokens
        record["billed_prompt_tokens"] = len(self._fact.prompt) if self._fact.pays_for_prompt else 0
        if isinstance(outcome, Completed):
            record |= {"cached_tokens": outcome.stats.cached, "reasoning_tokens": outcome.reasoning_tokens}
        return record | {"answer_hash": self._output_hash.hexdigest()}


@lru_cache(maxsize=512)
def _spell(sources: tuple[TokenSource, ...]) -> str:
    return "".join(SOURCE_LETTERS[source] for source in sources)


def _fits_size_limit(value: object) -> bool:
    """Return whether the value's JSON fits in MAX_REFUSED_BYTES, without encoding more than that."""
    size = 0
    return all((size := size + len(part)) <= MAX_REFUSED_BYTES for part in json.JSONEncoder().iterencode(value))
