"""A router's guardrails: their file is followed, they hear of rounds and answers, and their rulings reach a webhook."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace

import aiohttp

from paceline.guardrails.detectors import Reading
from paceline.guardrails.guardrails import GuardrailDecision, Guardrails
from paceline.guardrails.rules import read_rules
from paceline.rounds.steering import Scope, Steering
from paceline.runtime.certificates import file_signature
from paceline.types.errors import InvalidRequest
from paceline.types.facts import RequestFact, RoundFact

log = logging.getLogger(__name__)

FOLLOW_S = 1.0
MAX_ALERTS, ALERT_TIMEOUT_S = 64, 5.0
ALERT_PAUSES_S = (0.0, 0.5, 2.0, 8.0, 30.0)  # before each attempt
_ALERTED = frozenset({"fired", "recovered", "promoted", "rolled_back"})


@dataclass(slots=True)
class _Guarded:
    fact: RequestFact
    scope: Scope
    drafter: str = ""
    rounds: int = 0


class Guard:
    """Belongs to the event loop that makes it. Raises InvalidRequest if the file is wrong at the start.

    Args:
        steer: puts a Steering in force; it is called by itself, never from within a round.
        tell: of a ruling, and the session whose round or end led to it.
    """

    def __init__(
        self,
        path: str,
        *,
        steer: Callable[[Steering], None],
        tell: Callable[[GuardrailDecision, str], None],
        clock: Callable[[], float],
    ) -> None:
        self.guardrails, self.counts = Guardrails(), Counter[tuple[str, str]]()  # by rule and event
        self._path, self._steer, self._tell, self._clock = path, steer, tell, clock
        self._sessions: dict[str, _Guarded] = {}
        self._alerts: asyncio.Queue[dict[str, object]] = asyncio.Queue(MAX_ALERTS)
        self._ruled(self.guardrails.load(read_rules(path)))
        self._tasks = [asyncio.create_task(self._follow()), asyncio.create_task(self._alert_all())]

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def began(self, fact: RequestFact) -> None:
        self._sessions[fact.session_id] = _Guarded(fact, _scope_of(fact))

    def round_ended(self, fact: RoundFact) -> None:
        session, committed = self._sessions.get(fact.session_id), fact.committed
        if session is None or committed is None:
            return
        if session.scope.drafter != fact.pairing.draft_model:
            session.scope = replace(session.scope, drafter=fact.pairing.draft_model)
        verdict, session.drafter = committed.verdict, fact.pairing.drafter
        seen = Reading(
            fact.session_id, session.scope, committed.drafter or session.drafter, committed.proposer_model_id,
            committed.drafted, verdict.verify_len, verdict.accepted, len(verdict.tokens),
            committed.confidence[0] if committed.confidence else None, fact.since_s if session.rounds else 0.0,
        )  # fmt: skip
        session.rounds += 1
        self._ruled(self.guardrails.add(seen, self._clock()), fact.session_id)
        if verdict.verify_len and not session.fact.drifted:
            session.fact.drifted = self.guardrails.drifted(session.scope)

    def ended(self, fact: RequestFact) -> None:
        session = self._sessions.get(fact.session_id, _Guarded(fact, _scope_of(fact)))
        if session.fact is fact and fact.model:  # else it goes on, on another stream; or was for no model of ours
            self._sessions.pop(fact.session_id, None)
            seen = Reading(fact.session_id, session.scope, session.drafter, failed=fact.failed)
            self._ruled(self.guardrails.add(seen, self._clock()), fact.session_id)

    def _ruled(self, rulings: Sequence[GuardrailDecision], session_id: str = "") -> None:
        for ruling in rulings:
            alerts = ruling.event in _ALERTED
            log.log(logging.WARNING if alerts else logging.INFO, "%s", ruling)
            self.counts[ruling.rule, ruling.event] += 1
            self._tell(ruling, session_id)
            if alerts and self.guardrails.book.webhook and not ruling.dry_run:
                try:
                    self._alerts.put_nowait({"text": str(ruling), "time": time.time(), **asdict(ruling)})
                except asyncio.QueueFull:
                    self.counts["guardrails", "alert_lost"] += 1
        if rulings:
            asyncio.get_running_loop().call_soon(self._steer, self.guardrails.steering)

    async def _follow(self) -> None:
        seen = None
        while True:
            await asyncio.sleep(FOLLOW_S)
            if (now := file_signature(self._path)) != seen:
                seen = now
                try:
                    self._ruled(self.guardrails.load(await asyncio.to_thread(read_rules, self._path)))
                except InvalidRequest as error:
                    self.counts["guardrails", "refused"] += 1
                    log.error("guardrails stay at %s: %s", self.guardrails.label, error)

    async def _alert_all(self) -> None:
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(ALERT_TIMEOUT_S), raise_for_status=True) as web:
            while True:
                alert = await self._alerts.get()
                for pause_s in ALERT_PAUSES_S:
                    await asyncio.sleep(pause_s)
                    try:
                        async with web.post(self.guardrails.book.webhook, json=alert):
                            break
                    except (aiohttp.ClientError, OSError) as error:  # whose text has the URL, and so its secret
                        log.warning("the webhook did not take an alert: %s", getattr(error, "status", type(error)))
                else:
                    self.counts["guardrails", "alert_lost"] += 1


def _scope_of(fact: RequestFact) -> Scope:
    return Scope("", fact.model, fact.request.tenant, fact.request.domain)
