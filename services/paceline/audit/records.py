"""What an audit log says. A record is a JSON object with its ``kind``; times are Unix seconds.

    file       the first of a file: the router, its version and its configuration
    request    a session begins, or is resumed: all that fixes its output, and the versions in force
    pairing    who its rounds are with from here on: models, fingerprints, incarnations, numerics class
    round      what was committed; a letter a token says its source, and its place in the round is its draft position
    end        its finish or its error, the calls of tools, and a hash of the whole answer
    decision   of a guardrail
    gap        so many records were dropped here

A tenant's **content** policy: ``text`` keeps ids and texts, ``ids`` the token ids, ``hashes`` neither. A hash of a
round's few tokens could be guessed, so there is one of the whole answer only; options and errors can quote text, so
these go too.
"""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, fields
from typing import Any

from paceline.nouns.errors import PacelineError
from paceline.nouns.facts import AnswerFact, Pairing
from paceline.nouns.messages import TokenSource
from paceline.nouns.params import GrammarKind, SamplingParams
from paceline.nouns.requests import PROMPT_VERSION, Committed, Completed, Request, SamplingRequest

Record = dict[str, Any]

LETTERS = {source: source.name[0] for source in TokenSource}
MAX_REFUSED_BYTES = 16_384  # of a request that never got a session; nobody had bounded it yet


def hash_of(tokens: Iterable[int]) -> str:
    """SHA-256 of token ids as little-endian uint32."""
    return hashlib.sha256(array("I", tokens)).hexdigest()


def options_of(sampling: SamplingParams | SamplingRequest) -> dict[str, Any]:
    """Those that are set, by the SDK's names."""
    found = {each.name: getattr(sampling, each.name) for each in fields(sampling) if each.name != "bad_texts"}
    grammar, mode = found.pop("grammar"), sampling.verification_mode
    found["verification_mode"] = None if mode is None else mode.name.lower()
    if grammar is not None:
        found["grammar" if grammar.kind is GrammarKind.LARK else grammar.kind.value] = grammar.source
    return {name: value for name, value in found.items() if value is not None and value != ()}


class SessionRecords:
    """Makes one session's records.

    Args:
        spell: the text that a token adds, where texts are kept.
    """

    def __init__(self, fact: AnswerFact, spell: Callable[[int], str] | None = None) -> None:
        self._fact, self._spell, self._told = fact, spell, fact.request.content != "hashes"
        self._before = fact.request.resume.committed if fact.request.resume and fact.sampling else ()
        self._answer = hashlib.sha256(array("I", self._before))
        self._pairing: Pairing | None = None

    def request(self, now: float, versions: dict[str, str]) -> Record:
        fact, request = self._fact, self._fact.request
        options = options_of(fact.sampling or request.sampling)
        content = {"options": options, **self._input(request)}
        if not self._told or (fact.sampling is None and not _small(content)):
            content = {"options": {name: each for name, each in options.items() if isinstance(each, int | float)}}
        return {
            "kind": "request", "session": fact.session_id, "time": now, "request_id": request.request_id,
            "tenant": request.tenant, "domain": request.domain, "model": fact.model or request.model[:256],
            "choice": request.choice, "speculation": request.speculation.mode.name.lower(),
            "prompt_version": request.baggage.get(PROMPT_VERSION, ""), "trace_id": fact.trace.traceparent[3:35],
            "content": request.content, "prompt_hash": hash_of(fact.prompt) if fact.prompt else "",
            "resumed_at": len(self._before), **versions, **content,
        }  # fmt: skip

    def _input(self, request: Request) -> Record:
        found: Record = {"prompt": self._fact.prompt or request.tokens, "before": self._before}
        if request.content == "text":
            chat = [
                {"role": role, "content": said if isinstance(said, str | tuple) else asdict(said)}
                for role, said in request.messages or ()
            ]
            found |= {"text": request.text, "messages": chat, "tools": request.tools.functions if request.tools else ""}
        return {name: each for name, each in found.items() if each}

    def round(self, committed: Committed, pairing: Pairing, since_s: float, now: float) -> Sequence[Record]:
        """With its pairing before it, if that is a new one."""
        verdict, session = committed.verdict, self._fact.session_id
        record: Record = {
            "kind": "round", "session": session, "time": round(now, 3), "round": committed.round_id,
            "index": committed.index, "sources": "".join(map(LETTERS.__getitem__, verdict.sources)),
            "us": int(1e6 * since_s),
        }  # fmt: skip
        self._answer.update(array("I", verdict.tokens))
        if self._told:
            record["ids"] = verdict.tokens
        if self._spell is not None:
            record["texts"] = list(map(self._spell, verdict.tokens))
        if committed.drafted:
            record["drafter"], record["proposer"] = committed.drafter, committed.proposer_model_id
            record["drafts"] = committed.drafted, verdict.verify_len, verdict.accepted
            record["permille"] = [int(1000 * each) for each in committed.confidence[: len(verdict.tokens)]]
        if verdict.lossy:
            record["lossy"] = True
        if pairing is self._pairing:
            return (record,)
        self._pairing = pairing
        return {"kind": "pairing", "session": session, **asdict(pairing)}, record

    def end(self, now: float) -> Record:
        outcome, whole = self._fact.outcome, self._fact.request.content == "text"
        record: Record = {"kind": "end", "session": self._fact.session_id, "time": now}
        if isinstance(outcome, Exception):
            message = str(outcome)[:1024] if self._told and isinstance(outcome, PacelineError) else ""
            record |= {"error": type(outcome).__name__, "message": message, "fault": self._fact.failed}
        else:
            record["finish"] = outcome.finish.reason.name.lower() if isinstance(outcome, Completed) else "cancelled"
        if self._fact.calls:
            record["calls"] = [asdict(call) if whole else {"name": call.name} for call in self._fact.calls]
        return record | {"answer_hash": self._answer.hexdigest()}


def _small(value: object) -> bool:
    """Whether its JSON has MAX_REFUSED_BYTES at most; no more of it is looked at."""
    size = 0
    return all((size := size + len(part)) <= MAX_REFUSED_BYTES for part in json.JSONEncoder().iterencode(value))
