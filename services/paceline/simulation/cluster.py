"""The real router, verifier and draft worker cores in virtual time, so that their scheduling is not modelled twice.

Steps and ``Overheads`` take simulated time. Other host time is free, except that drafting ahead is charged what it
really takes between the engine's steps, forks included, since that limits its branches in large batches. Runs that
draft ahead therefore vary slightly.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from paceline.config.router import RouterConfig
from paceline.draft.lanes import BatchOutcome, DrafterBatch
from paceline.engine.interface import StepPlan, StepResult
from paceline.router.rounds.actions import Open
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.session import SessionSpec
from paceline.simulation.events import Device, EventQueue, StepClock
from paceline.simulation.loops import DraftWorkerLoop, VerifierLoop
from paceline.simulation.router import VirtualRouter
from paceline.simulation.step_times import Overheads
from paceline.simulation.workers import SimulatedDraftWorker, SimulatedVerifier
from paceline.speculation.processors import AheadMode
from paceline.types import wire
from paceline.types.draft_tree import Commits, Trees, count_sessions
from paceline.types.errors import PacelineError
from paceline.types.messages import DraftResult, DraftTask, StepReport, Verdict, VerifyResult, VerifyTask
from paceline.types.requests import Event
from paceline.types.workers import ComputeResources, Release, Side

ROUTER, VERIFIER, DRAFT = "router", "verifier", "draft"
_NEVER_S = 1e9
_SHARED_DEVICE = ComputeResources("simulated", cpus=frozenset({0}), threads=1)


class VirtualCluster(VirtualRouter):
    """One of each service.

    Args:
        draft_clock: the clock that the drafter advances by the duration of its steps.
        on_event: receives each session's events. It may submit further requests.
        shares_device: whether the two workers compute on the same cores or GPU.
    """

    def __init__(
        self,
        verifier: SimulatedVerifier,
        draft: SimulatedDraftWorker,
        draft_clock: StepClock,
        overheads: Overheads,
        on_event: Callable[[str, Event], None],
        *,
        shares_device: bool,
        draft_ahead: AheadMode = "never",
    ) -> None:
        policy = RoundPolicy(
            draft_deadline_s=None,
            heartbeat_timeout_s=_NEVER_S,
            default_draft_tokens=RouterConfig.model_fields["default_draft_tokens"].default,
            max_lookup_tokens=RouterConfig.model_fields["max_lookup_tokens"].default,
            cohorts=1 if shares_device else 0,
            draft_ahead=draft_ahead,
        )
        super().__init__(EventQueue(), policy)
        self._verifier, self._target = verifier.core, verifier.engine
        self._draft, self._draft_clock = draft.core, draft_clock
        self._overheads = overheads
        self._on_event = on_event
        self._target_device = Device(self._events, overheads.contention)
        self._draft_device = self._target_device if shares_device else Device(self._events)
        self._verifier_loop = VerifierLoop(self._events, verifier.core, self._start_step, self._send_verdicts)
        self._draft_loop = DraftWorkerLoop(self._events, draft.core, self._start_drafting, self._send_drafts)
        self._last_arrival: dict[tuple[str, str], float] = {}  # by sender and receiver
        verifier_info = wire.from_verifier_description(verifier.description)
        draft_info = wire.from_draft_description(draft.description)
        if shares_device:
            verifier_info = replace(verifier_info, resources=_SHARED_DEVICE)
            draft_info = replace(draft_info, resources=_SHARED_DEVICE)
        self.rounds.verifier_up(VERIFIER, verifier_info, ROUTER, 0.0)
        self.rounds.draft_worker_up(DRAFT, draft_info, ROUTER, 0.0)

    def submit(self, spec: SessionSpec) -> None:
        self.rounds.submit(replace(spec, deadline=_NEVER_S), self.rounds.workers.resolve(""), self.now)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        self._flush()
        while not is_done():
            self._events.run_next()
            self._flush()

    def _send(self, stream: tuple[str, str], num_sessions: int, receive: Callable[[], None]) -> None:
        """Deliver a message in order: a small one must not overtake a large one."""
        arrival = max(self._last_arrival.get(stream, 0.0), self.now + self._overheads.message(num_sessions))
        self._last_arrival[stream] = arrival
        self._events.at(arrival, receive)

    def _flush(self) -> None:
        super()._flush()
        self._draft_loop.work()

    def _request_drafts(self, address: str, tasks: Sequence[DraftTask | Commits]) -> None:
        self._send((ROUTER, address), count_sessions(tasks), partial(self._draft_loop.receive, ROUTER, tasks))

    def _request_verdicts(self, address: str, tasks: Sequence[VerifyTask | Trees]) -> None:
        self._send((ROUTER, address), count_sessions(tasks), partial(self._verifier_loop.receive, ROUTER, tasks))

    def _open(self, call: Open) -> None:
        worker = self._verifier if call.side is Side.VERIFIER else self._draft
        worker.open(call.opening, self.now)
        self._events.after(
            2 * self._overheads.message(1), lambda: self.rounds.opened(call, worker.incarnation, self.now)
        )

    def _deliver(self, session_id: str, event: Event | PacelineError) -> None:
        if isinstance(event, PacelineError):
            raise event
        self._on_event(session_id, event)

    def _release(self, release: Release) -> None:
        if release.side is Side.VERIFIER:
            self._verifier.release(release.session_id, release.lease_epoch)
        else:
            self._draft.release(
                release.session_id, release.lease_epoch, append_from=release.append_from, appended=release.appended
            )

    def _start_step(self, plan: StepPlan) -> None:
        result = self._target.step(plan)
        self._target_device.run(result.duration_s, partial(self._finish_step, plan, result, self.now))

    def _finish_step(self, plan: StepPlan, result: StepResult, started_s: float) -> None:
        duration_s = self.now - started_s
        outputs = self._verifier.complete(plan, replace(result, duration_s=duration_s), self.now)
        self._verifier_loop.finish(outputs, self._verifier.report(plan, duration_s))

    def _send_verdicts(self, router_id: str, results: Sequence[VerifyResult], report: StepReport) -> None:
        if not report.step_id:
            raise RuntimeError(f"the verifier refused a round: {results[0]}")
        self._send((VERIFIER, router_id), len(results), partial(self._receive_verdicts, results, report))

    def _receive_verdicts(self, results: Sequence[VerifyResult], report: StepReport) -> None:
        self._on_verdicts(VERIFIER, results, report)
        sizes = [len(result.outcome.tokens) for result in results if isinstance(result.outcome, Verdict)]
        if sizes:
            self._target_device.pause(self._overheads.delivery(len(sizes), sum(sizes)))

    def _start_drafting(self, batch: DrafterBatch) -> None:
        # A batch executes at once, so drafting ahead must return after each step to see the requests that arrive.
        stepwise = replace(batch, ahead=replace(batch.ahead, interrupted=lambda: True)) if batch.ahead else batch
        self._draft_clock.now = self.now
        factor = self._overheads.tree_time_factor if batch.ahead else 0.0
        started = time.thread_time() - self._draft_clock.replay_cpu_s

        def clock() -> float:
            return self._draft_clock.now + factor * (time.thread_time() - self._draft_clock.replay_cpu_s - started)

        outcome = self._draft.run(stepwise, clock)
        self._draft_device.run(outcome.ended_s - self.now, partial(self._finish_drafting, batch, outcome))

    def _finish_drafting(self, batch: DrafterBatch, outcome: BatchOutcome) -> None:
        for error in (outcome.ahead_error, *outcome.failed.values()):
            if error is not None:
                raise error
        self._draft_loop.finish(batch, replace(outcome, ended_s=self.now))

    def _send_drafts(self, router_id: str, results: Sequence[DraftResult | Trees]) -> None:
        self._send((DRAFT, router_id), count_sessions(results), partial(self._on_drafts, DRAFT, results))
