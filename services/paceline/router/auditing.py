"""A router's answers into its audit log, and no token to a client before its record is written."""

from __future__ import annotations

import hashlib
import json
import re
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from importlib import metadata
from typing import Any

from paceline.audit.records import Record, SessionRecords
from paceline.audit.writer import AuditWriter
from paceline.config.router import RouterConfig
from paceline.guardrails.guardrails import GuardrailDecision
from paceline.router.rates import RateLimit
from paceline.types.errors import DeadlineExceeded, Overloaded, Unavailable
from paceline.types.facts import RequestFact, RoundFact
from paceline.types.requests import Event, Started

REFUSALS_A_MINUTE = 600  # that are recorded: they cost whoever causes them nothing


def public(config: RouterConfig) -> dict[str, Any]:
    """A configuration without headers and the URLs of Redis, which may hold passwords."""
    said = config.model_dump_json(
        exclude={"telemetry": {"otlp_headers"}, "registry": {"redis"}, "affinity_redis": True}
    )
    return dict(json.loads(re.sub(r'://[^/"]*@', "://", said)))


def config_hash(config: RouterConfig) -> str:
    return hashlib.sha256(json.dumps(public(config), sort_keys=True).encode()).hexdigest()[:12]


def header_of(config: RouterConfig, router_id: str) -> Record:
    return {"kind": "file", "router": router_id, "version": metadata.version("paceline"), "config": public(config)}


@dataclass(slots=True)
class _Audited:
    fact: RequestFact
    records: SessionRecords
    until: int = 0  # the log's records up to its last one
    unaudited: bool = False
    dropped: bool = False  # without that record, those after it can't be read


class Auditor:
    """Args: versions: of configuration and guardrails, as they are now."""

    def __init__(self, writer: AuditWriter, versions: Callable[[], dict[str, str]], *, blocks: bool) -> None:
        self.writer = writer
        self.unaudited = 0  # answers so far
        self._versions, self._blocks = versions, blocks
        self._sessions: dict[str, _Audited] = {}
        self._refusals = RateLimit(REFUSALS_A_MINUTE)

    def began(self, fact: RequestFact, spell: Callable[[int], str] | None) -> None:
        """A request has its session. Raises Unavailable if its records would have to wait, and too many do."""
        if self._blocks and self.writer.full:
            raise Unavailable("the audit log can't be written just now")
        session = self._sessions[fact.session_id] = _Audited(fact, SessionRecords(fact, spell))
        session.dropped = not self.writer.append([session.records.request(time.time(), self._versions())])
        session.until = self.writer.appended

    def round_ended(self, fact: RoundFact) -> None:
        session = self._sessions.get(fact.session_id)
        if session is not None and fact.committed is not None and not session.dropped:
            records = session.records.round(fact.committed, fact.pairing, fact.since_s, time.time())
            session.dropped, session.until = not self.writer.append(records), self.writer.appended

    async def recorded(self, session_id: str, event: Event, timeout_s: float) -> Event:
        """The event once its record is written, or marked as unaudited. Where that may not be, raises
        DeadlineExceeded."""
        session = self._sessions.get(session_id)
        if isinstance(event, Started):
            return event
        written = await self.writer.written(self.writer.appended if session is None else session.until, timeout_s)
        if self._blocks and not written:
            raise DeadlineExceeded("the audit log was not written by the answer's deadline")
        if session is not None:  # else it was resumed on another stream, and is over there
            session.unaudited |= session.dropped or not written
            written = not session.unaudited
        return event if written else replace(event, unaudited=True)

    def ended(self, fact: RequestFact) -> None:
        session, now = self._sessions.get(fact.session_id), time.time()
        if session is not None and session.fact is fact:
            del self._sessions[fact.session_id]
            self.unaudited += session.unaudited
            if not session.dropped:
                self.writer.append([session.records.end(now)])
        elif not fact.session_id and not self.writer.full:
            with suppress(Overloaded):
                self._refusals.admit()
                records = SessionRecords(replace(fact, session_id=f"none-{secrets.token_hex(8)}"))
                self.writer.append([records.request(now, self._versions()), records.end(now)])

    def ruled(self, ruling: GuardrailDecision) -> None:
        self.writer.append([{"kind": "decision", "time": time.time(), **asdict(ruling)}])
