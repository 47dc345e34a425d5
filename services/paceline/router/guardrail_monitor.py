"""Runs the guardrails in a router: reloads their file, feeds them rounds and requests, and reports their decisions."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace

from paceline.guardrails.detectors import Reading
from paceline.guardrails.guardrails import GuardrailDecision, Guardrails
from paceline.guardrails.rules import read_rules
from paceline.rounds.steering import Scope, Steering
from paceline.router.webhook import post_alert, webhook_client
from paceline.runtime.certificates import file_signature
from paceline.types.errors import InvalidRequest
from paceline.types.facts import RequestFact, RoundFact

log = logging.getLogger(__name__)

RELOAD_INTERVAL_S = 1.0
MAX_QUEUED_ALERTS = 64
ALERT_DELAYS_S = (0.0, 0.5, 2.0, 8.0, 30.0)  # before each attempt
_ALERT_EVENTS = frozenset({"fired", "recovered", "promoted", "rolled_back"})


@dataclass(slots=True)
class _Session:
    fact: RequestFact
    scope: Scope
    drafter: str = ""
    num_rounds: int = 0


class GuardrailMonitor:
    """Belongs to the event loop that creates it. Raises InvalidRequest if the file is invalid at start-up.

    Args:
        steer: applies a Steering. It runs as a separate callback, never within a round.
        on_decision: receives each decision and the id of the session that triggered it.
    """

    def __init__(
        self,
        path: str,
        *,
        steer: Callable[[Steering], None],
        on_decision: Callable[[GuardrailDecision, str], None],
        clock: Callable[[], float],
    ) -> None:
        self.guardrails = Guardrails()
        self.counts = Counter[tuple[str, str]]()  # by rule and event
        self._steer = steer
        self._on_decision = on_decision
        self._clock = clock
        self._sessions: dict[str, _Session] = {}
        self._alerts: asyncio.Queue[dict[str, object]] = asyncio.Queue(MAX_QUEUED_ALERTS)
        self._apply(self.guardrails.load(read_rules(path)))
        self._tasks = [asyncio.create_task(self._watch_file(path)), asyncio.create_task(self._send_alerts())]

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def session_started(self, fact: RequestFact) -> None:
        self._sessions[fact.session_id] = _new_session(fact)

    def round_ended(self, fact: RoundFact) -> None:
        session, committed = self._sessions.get(fact.session_id), fact.committed
        if session is None or committed is None:
            return
        if session.scope.drafter != fact.pairing.draft_model:
            session.scope = replace(session.scope, drafter=fact.pairing.draft_model)
        session.drafter = fact.pairing.drafter
        verdict = committed.verdict
        reading = Reading(
            fact.session_id,
            session.scope,
            committed.drafter or session.drafter,
            committed.proposer_model_id,
            committed.drafted,
            verdict.verify_len,
            verdict.accepted,
            len(verdict.tokens),
            committed.confidence[0] if committed.confidence else None,
            fact.since_s if session.num_rounds else 0.0,
        )
        session.num_rounds += 1
        self._apply(self.guardrails.add(reading, self._clock()), fact.session_id)
        if verdict.verify_len and not session.fact.drifted:
            session.fact.drifted = self.guardrails.drifted(session.scope)

    def request_ended(self, fact: RequestFact) -> None:
        session = self._sessions.get(fact.session_id) or _new_session(fact)
        if session.fact is fact and fact.model:  # otherwise it was resumed on another stream, or named an unknown model
            self._sessions.pop(fact.session_id, None)
            reading = Reading(fact.session_id, session.scope, session.drafter, failed=fact.failed)
            self._apply(self.guardrails.add(reading, self._clock()), fact.session_id)

    def _apply(self, decisions: Sequence[GuardrailDecision], session_id: str = "") -> None:
        for decision in decisions:
            is_alert = decision.event in _ALERT_EVENTS
            log.log(logging.WARNING if is_alert else logging.INFO, "%s", decision)
            self.counts[decision.rule, decision.event] += 1
            self._on_decision(decision, session_id)
            if is_alert and self.guardrails.book.webhook and not decision.dry_run:
                try:
                    self._alerts.put_nowait({"text": str(decision), "time": time.time(), **asdict(decision)})
                except asyncio.QueueFull:
                    self.counts["guardrails", "alert_lost"] += 1
        if decisions:
            asyncio.get_running_loop().call_soon(self._steer, self.guardrails.steering)

    async def _watch_file(self, path: str) -> None:
        last_signature = None
        while True:
            await asyncio.sleep(RELOAD_INTERVAL_S)
            if (signature := file_signature(path)) != last_signature:
                last_signature = signature
                try:
                    self._apply(self.guardrails.load(await asyncio.to_thread(read_rules, path)))
                except InvalidRequest as error:
                    self.counts["guardrails", "refused"] += 1
                    log.error("invalid guardrails file, keeping version %s: %s", self.guardrails.label, error)

    async def _send_alerts(self) -> None:
        async with await asyncio.to_thread(webhook_client) as client:
            while True:
                alert = await self._alerts.get()
                for delay_s in ALERT_DELAYS_S:
                    await asyncio.sleep(delay_s)
                    if await post_alert(client, self.guardrails.book.webhook, alert):
                        break
                else:
                    self.counts["guardrails", "alert_lost"] += 1


def _new_session(fact: RequestFact) -> _Session:
    return _Session(fact, Scope("", fact.model, fact.request.tenant, fact.request.domain))
