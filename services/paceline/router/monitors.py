"""Passes request events to the audit log, the guardrails and the learner, if they are configured."""

from collections.abc import Callable, Collection

from paceline.common.config.router import RouterConfig
from paceline.common.types.facts import RequestFact
from paceline.router.audit.writer import AuditWriter
from paceline.router.auditor import Auditor, config_hash, file_header
from paceline.router.guardrail_monitor import GuardrailMonitor
from paceline.router.learning import LearningMonitor
from paceline.router.rounds.counters import GuardrailStatus, OversightCounters
from paceline.router.spans import RouterSpans
from paceline.speculation.guardrails.guardrails import GuardrailDecision
from paceline.speculation.steering import Steering
from paceline.text.codec import TextCodec


class Monitors:
    """Raises InvalidRequest for an unusable audit folder."""

    def __init__(
        self,
        config: RouterConfig,
        router_id: str,
        spans: RouterSpans,
        *,
        steer: Callable[[Steering], None],
        known_names: Callable[[], tuple[Collection[str], Collection[str]]],
    ) -> None:
        self._spans = spans
        self._config_hash = config_hash(config)
        self.auditor: Auditor | None = None
        if config.audit.folder:
            writer = AuditWriter(config.audit, file_header(config, router_id))
            self.auditor = Auditor(writer, self.versions, blocking=config.audit.on_write_error == "block")
        self._guard: GuardrailMonitor | None = None
        self._has_rules = bool(config.guardrails_file)
        self.learning: LearningMonitor | None = None
        if config.guardrails_file or config.learn_folder:
            self._guard = GuardrailMonitor(config, steer=steer, on_decision=self._on_decision, known_names=known_names)
            if config.learn_folder:
                self.learning = LearningMonitor(config.learn_folder, router_id, self._guard)
        self._controls = [monitor for monitor in (self._guard, self.learning) if monitor is not None]
        monitors = (self.auditor, self._guard, self.learning)
        self.observers = [monitor.rounds_ended for monitor in monitors if monitor is not None]

    async def start(self) -> None:
        for control in self._controls:
            await control.start()

    def guardrail_status(self) -> GuardrailStatus | None:
        return self._guard.status() if self._guard and self._has_rules else None

    def versions(self) -> dict[str, str]:
        label = self._guard.guardrails.label if self._guard and self._has_rules else ""
        return {"config": self._config_hash, "guardrails": label}

    def session_started(self, fact: RequestFact, codec: TextCodec | None) -> None:
        """Raises Unavailable if the request must be audited and cannot be."""
        if self.auditor is not None:
            resume, detokenize = fact.request.resume, None
            if codec is not None and fact.request.content == "text":
                detokenize = codec.detokenizer(fact.prompt + (resume.committed if resume else ()), special=True).feed
            self.auditor.session_started(fact, detokenize)
        for control in self._controls:
            control.session_started(fact)

    def request_ended(self, fact: RequestFact) -> None:
        for control in self._controls:
            control.request_ended(fact)

    def record_end(self, fact: RequestFact) -> None:
        """Write a request's end to the audit log, once its count is final. For a session, only the first call does."""
        if self.auditor is not None:
            self.auditor.request_ended(fact)

    def counters(self) -> OversightCounters:
        decisions = () if self._guard is None else tuple((*key, count) for key, count in self._guard.counts.items())
        auditor = self.auditor
        audited = (0, 0, 0) if auditor is None else (auditor.writer.done, auditor.writer.dropped, auditor.num_unaudited)
        return OversightCounters(*audited, self._spans.lost, decisions)

    async def close(self) -> None:
        for control in self._controls:
            await control.close()
        if self.auditor is not None:
            await self.auditor.writer.close()

    def _on_decision(self, decision: GuardrailDecision, session_id: str) -> None:
        self._spans.record_decision(session_id, str(decision), decision.guardrails)
        if self.learning is not None:
            self.learning.on_decision(decision)
        if self.auditor is not None:
            self.auditor.record_decision(decision)
