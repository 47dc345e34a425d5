"""The workers' service loops in virtual time. ``run`` starts a step or a batch, and later calls ``finish``."""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.messages import DraftResult, DraftTask, StepReport, VerifyResult, VerifyTask
from paceline.draft.lanes import BatchOutcome, DrafterBatch
from paceline.draft.worker import DraftWorker
from paceline.engine.interface import StepPlan
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import PREEMPT_IDLE_S
from paceline.verifier.verifier import StepOutput

SendVerdicts = Callable[[str, list[VerifyResult], StepReport], None]  # to a router id
SendDrafts = Callable[[str, list[DraftResult | Trees]], None]


class Timers(Protocol):
    @property
    def now(self) -> float: ...

    def at(self, time_s: float, action: Callable[[], None]) -> None: ...


class VerifierLoop:
    def __init__(
        self, events: Timers, core: NativeVerifier, run: Callable[[StepPlan], None], send: SendVerdicts
    ) -> None:
        self.core, self._events, self._run, self._send = core, events, run, send
        self._stepping = False
        self._hold_until: float | None = None
        self._retry_at = 0.0

    def receive(self, router_id: str, tasks: Sequence[VerifyTask | Trees]) -> None:
        now = self._events.now
        immediate = []
        for task in tasks:
            if isinstance(task, Trees):
                immediate += self.core.receive_trees(router_id, task, now)
            elif result := self.core.submit(router_id, task, now):
                immediate.append(result)
        if immediate:
            self._send(router_id, immediate, StepReport())
        self.work()

    def work(self) -> None:
        if self._stepping:
            return
        now = self._events.now
        if wait_s := self.core.decode_wait_s(now):
            if self._hold_until is None:
                self._hold_until = now + wait_s
                self._events.at(self._hold_until, self.work)
            if now < self._hold_until:
                return
        self._hold_until = None
        if (plan := self.core.plan(now)) is not None:
            self._stepping = True
            self._run(plan)
        elif self.core.num_waiting_rounds and now >= self._retry_at:  # preempting idle sessions may free KV pages
            self._retry_at = now + PREEMPT_IDLE_S
            self._events.at(self._retry_at, self.work)

    def finish(self, output: StepOutput, report: StepReport, *, has_follow_up: bool = False) -> None:
        self._stepping = has_follow_up
        for router_id, results in output.by_router.items():
            self._send(router_id, results, report)
        self.work()


class DraftWorkerLoop:
    def __init__(
        self, events: Timers, core: DraftWorker, run: Callable[[DrafterBatch], None], send: SendDrafts
    ) -> None:
        self.core, self._events, self._run, self._send = core, events, run, send

    def receive(self, router_id: str, tasks: Sequence[DraftTask | Commits]) -> None:
        results = []
        for task in tasks:
            if isinstance(task, Commits):
                self.core.commit(router_id, task, self._events.now)
            else:
                results.append((router_id, self.core.submit(router_id, task, self._events.now)))
        self._send_results(results)
        self.work()

    def work(self) -> None:
        for drafter in self.core.drafters:
            if (batch := self.core.plan(drafter, self._events.now)) is not None:
                self._send_results(batch.expired)
                self._run(batch)
            elif (deadline := self.core.feature_wait_deadline(drafter)) is not None:
                self._events.at(max(deadline, self._events.now), self.work)

    def finish(self, batch: DrafterBatch, outcome: BatchOutcome) -> None:
        self._send_results(self.core.complete(batch, outcome, self._events.now))
        self.work()

    def _send_results(self, routed: Iterable[tuple[str, DraftResult | Trees | None]]) -> None:
        by_router: Iterable[tuple[str, list[DraftResult | Trees]]] = _by_router(routed)
        for router_id, results in by_router:
            self._send(router_id, results)


def _by_router[ResultT](routed: Iterable[tuple[str, ResultT | None]]) -> Iterable[tuple[str, list[ResultT]]]:
    grouped: dict[str, list[ResultT]] = {}
    for router_id, result in routed:
        if result is not None:
            grouped.setdefault(router_id, []).append(result)
    return grouped.items()
