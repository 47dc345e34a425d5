"""The router, verifier and draft worker cores with replay engines, in virtual time.

Engine steps and the network take simulated time. Host time is free, except that drafting ahead is charged what it
really takes, since that limits its branches in large batches. Runs that draft ahead therefore vary slightly.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

from paceline.config.router import RouterConfig
from paceline.draft.lanes import BatchOutcome, DrafterBatch
from paceline.engine.interface import StepPlan, StepResult
from paceline.rounds.ahead import AheadMode
from paceline.rounds.counters import RoundCounters
from paceline.rounds.policy import RoundPolicy
from paceline.rounds.rounds import Rounds
from paceline.rounds.session import SessionSpec
from paceline.rounds.workers import Workers
from paceline.types import wire
from paceline.types.errors import PacelineError
from paceline.types.messages import DraftResult, DraftTask, VerifyTask
from paceline.types.params import SamplingParams, SpeculationParams
from paceline.types.requests import Committed, Completed, Event
from paceline.types.workers import Side

from bench.speculation.replay.engine import NETWORK_S, ReplayEngine, expected_output, prompt_of
from bench.speculation.replay.recording import Recording
from bench.speculation.replay.workers import replay_draft_worker, replay_verifier

ROUTER, VERIFIER, DRAFT = "router", "verifier", "draft"
_NEVER_S = 1e9


@dataclass(frozen=True, slots=True)
class LoadResult:
    tokens_per_s: float
    num_differing: int  # committed tokens that are not the recorded ones
    counters: RoundCounters
    calibration_error: float | None


class VirtualCluster:
    """One of each service, under a closed loop of requests that cycle through the recording."""

    def __init__(self, recording: Recording, speculation: SpeculationParams, draft_ahead: AheadMode = "auto") -> None:
        self._recording = recording
        self._speculation = speculation
        self._now = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self._request_ids = count()
        self._expected: dict[str, list[int]] = {}
        self._num_tokens = self._num_differing = 0
        self._draft_clock = 0.0  # runs ahead of ``_now`` while a drafter batch executes
        self._target = ReplayEngine(recording, is_draft=False, wait=lambda _: None, clock=lambda: 0.0)
        self._verifier, verifier_description = replay_verifier(self._target)
        draft_engine = ReplayEngine(recording, is_draft=True, wait=self._advance_draft_clock, clock=lambda: 0.0)
        self._draft, draft_description = replay_draft_worker(draft_engine)
        self._verifying = False
        self._hold_until: float | None = None
        self._tick_at: float | None = None
        policy = RoundPolicy(
            heartbeat_timeout_s=_NEVER_S,
            default_draft_tokens=RouterConfig.model_fields["default_draft_tokens"].default,
            draft_ahead=draft_ahead,
        )
        self._rounds = Rounds(policy, Workers(draft_deadline_s=None, breaker_max_s=policy.retry_max_s))
        self._rounds.verifier_up(VERIFIER, wire.from_verifier_description(verifier_description), ROUTER, 0.0)
        self._rounds.draft_worker_up(DRAFT, wire.from_draft_description(draft_description), ROUTER, 0.0)

    def run(self, num_streams: int, warm_up_tokens: int, measured_tokens: int) -> LoadResult:
        """Keep ``num_streams`` requests running, and measure the throughput after the warm-up."""
        for _ in range(num_streams):
            self._submit()
        self._flush()
        self._run_until(warm_up_tokens)
        start_s, start_tokens = self._now, self._num_tokens
        self._run_until(start_tokens + measured_tokens)
        rate = (self._num_tokens - start_tokens) / (self._now - start_s)
        error = max((error for _, error in self._rounds.calibration_errors()), default=None)
        return LoadResult(rate, self._num_differing, self._rounds.counters, error)

    def _run_until(self, num_tokens: int) -> None:
        while self._num_tokens < num_tokens:
            self._now, _, action = heapq.heappop(self._events)
            action()
            self._flush()

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self._now + delay_s, next(self._order), action))

    def _submit(self) -> None:
        number = next(self._request_ids)
        index = number % len(self._recording)
        num_tokens = len(self._recording[index])
        self._expected[str(number)] = expected_output(self._recording, index, num_tokens)
        sampling = SamplingParams(temperature=0, max_tokens=num_tokens)
        spec = SessionSpec(str(number), prompt_of(index), sampling, self._speculation, deadline=_NEVER_S)
        self._rounds.submit(spec, self._rounds.workers.resolve(""), self._now)

    def _deliver(self, session_id: str, event: Event | PacelineError) -> None:
        if isinstance(event, PacelineError):
            raise event
        if isinstance(event, Committed):
            tokens, expected = event.verdict.tokens, self._expected[session_id][event.index :]
            self._num_tokens += len(tokens)
            self._num_differing += sum(ours != theirs for ours, theirs in zip(tokens, expected, strict=False))
        elif isinstance(event, Completed):
            self._num_differing += abs(len(self._expected.pop(session_id)) - event.completion_tokens)
            self._submit()

    def _flush(self) -> None:
        while actions := self._rounds.take_actions():
            for drafts in actions.drafts.values():
                self._after(NETWORK_S / 2, partial(self._receive_drafts, drafts))
            for verifies in actions.verifies.values():
                self._after(NETWORK_S / 2, partial(self._receive_verifies, verifies))
            for call in actions.opens:
                worker = self._verifier if call.side is Side.VERIFIER else self._draft
                worker.open(call.opening, self._now)
                self._after(NETWORK_S, partial(self._rounds.opened, call, worker.incarnation, self._now + NETWORK_S))
            for release in actions.releases:
                worker = self._verifier if release.side is Side.VERIFIER else self._draft
                worker.release(release.session_id, release.lease_epoch)
            for session_id, event in actions.events:
                self._deliver(session_id, event)
        self._start_drafting()
        deadline = self._rounds.next_deadline()
        if deadline is not None and deadline != self._tick_at:
            self._tick_at = deadline
            heapq.heappush(self._events, (max(deadline, self._now), next(self._order), self._tick))

    def _tick(self) -> None:
        self._tick_at = None
        self._rounds.tick(self._now)

    def _receive_verifies(self, tasks: Sequence[VerifyTask]) -> None:
        for task in tasks:
            if (result := self._verifier.submit(ROUTER, task, self._now)) is not None:
                raise RuntimeError(f"the verifier refused a round: {result}")
        self._start_step()

    def _start_step(self) -> None:
        if self._verifying:
            return
        if wait_s := self._verifier.decode_wait_s(self._now):  # as in ``StepLoop``
            if self._hold_until is None:
                self._hold_until = self._now + wait_s
                self._after(wait_s, self._start_step)
            if self._now < self._hold_until:
                return
        self._hold_until = None
        if (plan := self._verifier.plan(self._now)) is not None:
            self._verifying = True
            result = self._target.step(plan)
            self._after(result.duration_s, partial(self._finish_step, plan, result))

    def _finish_step(self, plan: StepPlan, result: StepResult) -> None:
        self._verifying = False
        outputs = self._verifier.complete(plan, result, self._now)
        results = [output.result for output in outputs if output.result is not None]
        report = self._verifier.report(plan, result.duration_s)
        self._after(NETWORK_S / 2, lambda: self._rounds.on_verdicts(VERIFIER, results, report, self._now))
        self._start_step()

    def _receive_drafts(self, tasks: Sequence[DraftTask]) -> None:
        self._send_drafts([result for task in tasks if (result := self._draft.submit(ROUTER, task, self._now))])

    def _start_drafting(self) -> None:
        batch = self._draft.plan(self._draft.default, self._now)
        if batch is None:
            return
        self._send_drafts([result for _, result in batch.expired])
        # A batch executes at once, so drafting ahead must return after each step to see the requests that arrive.
        stepwise = replace(batch, ahead=replace(batch.ahead, interrupted=lambda: True)) if batch.ahead else batch
        self._draft_clock = self._now
        started = time.thread_time()

        def clock() -> float:
            return self._draft_clock + (time.thread_time() - started if batch.ahead else 0.0)

        outcome = self._draft.run(stepwise, clock)
        self._after(outcome.ended_s - self._now, partial(self._finish_drafting, batch, outcome))

    def _finish_drafting(self, batch: DrafterBatch, outcome: BatchOutcome) -> None:
        for error in (outcome.ahead_error, *outcome.failed.values()):
            if error is not None:
                raise error
        self._send_drafts([result for _, result in self._draft.complete(batch, outcome, self._now)])

    def _send_drafts(self, results: Sequence[DraftResult]) -> None:
        if results:
            self._after(NETWORK_S / 2, lambda: self._rounds.on_drafts(DRAFT, results, self._now))

    def _advance_draft_clock(self, seconds: float) -> None:
        self._draft_clock += seconds
