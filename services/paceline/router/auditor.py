"""Writes requests to the audit log, and holds each token back from the client until its record is written."""

import hashlib
import json
import re
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from importlib import metadata
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import DeadlineExceeded, Overloaded, Unavailable
from paceline.common.types.facts import RequestFact, RoundFact
from paceline.common.types.requests import REPLAY_CONTENT, ContentPolicy, Request, Started, StreamEvent
from paceline.router.audit.records import Record, SessionRecords
from paceline.router.audit.writer import AuditWriter
from paceline.router.tenants.rate_limit import RateLimit
from paceline.speculation.guardrails.guardrails import GuardrailDecision

MAX_REJECTIONS_PER_MINUTE = 600  # recorded per tenant; a rejected request costs its sender nothing
MAX_BLOCKED_S = 30.0  # then a running request fails, and its client can resume it on another router
_UNWRITABLE = "the audit log cannot be written at the moment"


def redacted_config(config: RouterConfig) -> dict[str, Any]:
    """Return the configuration without OTLP headers, Redis URLs and credentials in other URLs."""
    text = config.model_dump_json(
        exclude={"telemetry": {"otlp_headers"}, "registry": {"redis"}, "affinity_redis": True, "state_redis": True}
    )
    return dict(json.loads(re.sub(r'://[^/"]*@', "://", text)))


def config_hash(config: RouterConfig) -> str:
    return hashlib.sha256(json.dumps(redacted_config(config), sort_keys=True).encode()).hexdigest()[:12]


def content_policy(config: RouterConfig, request: Request) -> ContentPolicy:
    """Return the tenant's policy, or ``ids`` for the replay of a request that was recorded without text.

    Any client can claim that, but token ids hide nothing from the operator. No client can ask for ``hashes``.
    """
    policy = config.content_of(request.tenant)
    return "ids" if policy == "text" and request.baggage.get(REPLAY_CONTENT) == "ids" else policy


def file_header(config: RouterConfig, router_id: str) -> Record:
    version = metadata.version("paceline")
    return {"kind": "file", "router": router_id, "version": version, "config": redacted_config(config)}


@dataclass(slots=True)
class _Session:
    fact: RequestFact
    records: SessionRecords
    first_position: int = 0  # number of records in the log before this session's first
    log_position: int = 0  # number of records in the log, up to this session's latest
    unaudited: bool = False
    dropped: bool = False  # a record was dropped, which makes the later ones unreadable


@dataclass(slots=True)
class _Allowance:
    """What one tenant's rejected requests may add to the log."""

    rejections: RateLimit = field(default_factory=lambda: RateLimit(MAX_REJECTIONS_PER_MINUTE))
    notices: RateLimit = field(default_factory=lambda: RateLimit(1))  # that rejections are being omitted


def _admits(limit: RateLimit) -> bool:
    try:
        limit.admit()
    except Overloaded:
        return False
    return True


class Auditor:
    """``versions`` returns the current config and guardrail versions. If ``blocking``, unaudited output is an error."""

    def __init__(self, writer: AuditWriter, versions: Callable[[], dict[str, str]], *, blocking: bool) -> None:
        self.writer = writer
        self.num_unaudited = 0
        self._versions = versions
        self._blocking = blocking
        self._sessions: dict[str, _Session] = {}
        self._allowances = defaultdict[str, _Allowance](_Allowance)  # bounded by the tenants in the keys file

    @property
    def refusal(self) -> str:
        """Why new requests are refused; empty if they are not."""
        return _UNWRITABLE if self._blocking and self.writer.failure else ""

    def session_started(self, fact: RequestFact, detokenize: Callable[[int], str] | None) -> None:
        """Raises Unavailable in blocking mode while the log cannot be written."""
        if refusal := self.refusal:
            raise Unavailable(refusal)
        session = _Session(fact, SessionRecords(fact, detokenize), self.writer.appended)
        if (previous := self._sessions.get(fact.session_id)) is not None:  # its stream may still have rounds to send
            session.unaudited = previous.unaudited or previous.dropped
        self._sessions[fact.session_id] = session
        session.dropped = not self.writer.append([session.records.request(time.time(), self._versions())])
        session.log_position = self.writer.appended

    def rounds_ended(self, facts: Sequence[RoundFact]) -> None:
        now = round(time.time(), 3)
        records: list[Record] = []
        sessions = []
        for fact in facts:
            session = self._sessions.get(fact.session_id)
            if session is not None and fact.committed is not None and not session.dropped:
                records += session.records.round(fact.committed, fact.pairing, fact.since_s, now)
                if fact.placement is not None and fact.placement.timing.image_us:
                    records[-1]["image_us"] = fact.placement.timing.image_us
                if fact.is_crowded:
                    records[-1]["crowded"] = True
                sessions.append(session)
        if not records:
            return
        dropped = not self.writer.append(records)
        for session in sessions:
            session.dropped = dropped
            session.log_position = self.writer.appended

    async def wait_recorded(self, session_id: str, event: StreamEvent, timeout_s: float) -> StreamEvent:
        """Return the event once its record is written. Else mark it unaudited, or raise if blocking."""
        if isinstance(event, Started):
            return event
        session = self._sessions.get(session_id)
        position = self.writer.appended if session is None else session.log_position
        written = await self.writer.written(position, min(timeout_s, MAX_BLOCKED_S))
        if self._blocking and not written:
            if timeout_s > MAX_BLOCKED_S:
                raise Unavailable(_UNWRITABLE)
            raise DeadlineExceeded("the audit log was not written within the request's time limit")
        if session is not None:  # otherwise it has ended, here or on the stream that resumed it
            displaced = session.first_position < self.writer.lost_through
            if displaced and self._blocking:
                raise Unavailable("the audit log file with this request's earlier records has disappeared")
            session.unaudited |= session.dropped or displaced or not written
            written = not session.unaudited
        return event if written else replace(event, unaudited=True)

    def request_ended(self, fact: RequestFact) -> None:
        session, now = self._sessions.get(fact.session_id), time.time()
        if session is not None and session.fact is fact:
            del self._sessions[fact.session_id]
            self.num_unaudited += session.unaudited
            if not session.dropped:
                self.writer.append([session.records.end(now)])
        elif not fact.session_id and not self.writer.full:
            self._record_rejection(fact, now)

    def _record_rejection(self, fact: RequestFact, now: float) -> None:
        allowance = self._allowances[fact.request.tenant]
        if _admits(allowance.rejections):
            records = SessionRecords(replace(fact, session_id=f"none-{secrets.token_hex(8)}"))
            self.writer.append([records.request(now, self._versions()), records.end(now)])
        elif _admits(allowance.notices):  # not a gap record, with which any tenant could make verification fail
            self.writer.append([{"kind": "rejections_omitted", "time": now, "tenant": fact.request.tenant}])

    def record_decision(self, decision: GuardrailDecision) -> None:
        self.writer.append([{"kind": "decision", "time": time.time(), **asdict(decision)}])
