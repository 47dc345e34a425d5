"""Who hears of a router's answers for the record: its audit log and its guardrails, where it has them."""

from __future__ import annotations

from collections.abc import Callable

from paceline.audit.writer import AuditWriter
from paceline.config.router import RouterConfig
from paceline.guardrails.guardrails import GuardrailDecision
from paceline.rounds.actions import RoundObserver
from paceline.rounds.counters import OversightCounters
from paceline.rounds.steering import Steering
from paceline.router.auditing import Auditor, config_hash, header_of
from paceline.router.guarding import Guard
from paceline.router.spans import RouterSpans
from paceline.text.codec import TextCodec
from paceline.types.facts import RequestFact


class Oversight:
    """Raises InvalidRequest for a folder or a file that is wrong."""

    def __init__(
        self, config: RouterConfig, router_id: str, spans: RouterSpans, *, steer: Callable[[Steering], None],
        clock: Callable[[], float],
    ) -> None:  # fmt: skip
        self._spans, self._config_hash = spans, config_hash(config)
        self.auditor: Auditor | None = None
        if config.audit.folder:
            writer = AuditWriter(config.audit, header_of(config, router_id))
            self.auditor = Auditor(writer, self.versions, blocks=config.audit.on_write_error == "block")
        path = config.guardrails_file
        self._guard = Guard(path, steer=steer, tell=self._ruled, clock=clock) if path else None
        self._both = [each for each in (self.auditor, self._guard) if each is not None]

    @property
    def observers(self) -> list[RoundObserver]:
        return [each.round_ended for each in self._both]

    def versions(self) -> dict[str, str]:
        """In force just now."""
        return {"config": self._config_hash, "guardrails": "" if self._guard is None else self._guard.guardrails.label}

    def began(self, fact: RequestFact, codec: TextCodec | None) -> None:
        """A request has its session. Raises Unavailable if it must be audited, and can't."""
        if self.auditor is not None:
            resume, spell = fact.request.resume, None
            if codec is not None and fact.request.content == "text":
                spell = codec.detokenizer(fact.prompt + (resume.committed if resume else ()), special=True).feed
            self.auditor.began(fact, spell)
        if self._guard is not None:
            self._guard.began(fact)

    def ended(self, fact: RequestFact) -> None:
        for each in reversed(self._both):  # so that a ruling stands within the answer that led to it
            each.ended(fact)

    def counters(self) -> OversightCounters:
        rulings = () if self._guard is None else tuple((*key, count) for key, count in self._guard.counts.items())
        auditor = self.auditor
        audited = (0, 0, 0) if auditor is None else (auditor.writer.done, auditor.writer.dropped, auditor.unaudited)
        return OversightCounters(*audited, self._spans.lost, rulings)

    async def close(self) -> None:
        if self._guard is not None:
            await self._guard.close()
        if self.auditor is not None:
            await self.auditor.writer.close()

    def _ruled(self, ruling: GuardrailDecision, session_id: str) -> None:
        self._spans.note_ruling(session_id, str(ruling), ruling.guardrails)
        if self.auditor is not None:
            self.auditor.ruled(ruling)
