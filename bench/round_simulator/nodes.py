"""A worker in virtual time: its core and service loop, its device, and the CPU time of its process."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from paceline.common.types.draft_tree import Commits, Trees, count_sessions
from paceline.common.types.messages import DraftResult, DraftTask, StepReport, VerifyResult, VerifyTask
from paceline.draft.lanes import BatchOutcome, DrafterBatch
from paceline.engine.interface import StepPlan, StepResult

from bench.round_simulator.events import Action, Device, EventScheduler, StepClock
from bench.round_simulator.loops import DraftWorkerLoop, VerifierLoop
from bench.round_simulator.services import Interpreter, ServiceTimes
from bench.round_simulator.workers import SimulatedDraftWorker, SimulatedVerifier

ROUTER = "router"


@dataclass(frozen=True, slots=True)
class Host:
    """What a worker runs on."""

    events: EventScheduler
    device: Device
    interpreter: Interpreter
    times: ServiceTimes


class VerifierNode:
    """Its next step overlaps the completion of the last one, but not of the one before."""

    def __init__(
        self, verifier: SimulatedVerifier, host: Host, send: Callable[[Sequence[VerifyResult], StepReport], None]
    ) -> None:
        self.core = verifier.core
        self.host = host
        self._engine = verifier.engine
        self._send = send
        self._loop = VerifierLoop(host.events, verifier.core, self._start_step, self._send_verdicts)
        self._is_completing = False
        self._finished_step: Action | None = None  # waits for that completion

    def receive(self, tasks: Sequence[VerifyTask | Trees]) -> None:
        cpu_s = self.host.times.verifier_receives.of(count_sessions(tasks))
        self.host.interpreter.run(cpu_s, partial(self._loop.receive, ROUTER, tasks))

    def _start_step(self, plan: StepPlan) -> None:
        result = self._engine.step(plan)
        self.host.device.run(result.duration_s, partial(self._finish_step, plan, result, self.host.events.now))

    def _finish_step(self, plan: StepPlan, result: StepResult, started_s: float) -> None:
        if self._is_completing:
            self._finished_step = partial(self._finish_step, plan, result, started_s)
            return
        now = self.host.events.now
        duration_s = now - started_s
        outputs = self.core.complete(plan, replace(result, duration_s=duration_s), now)
        self._loop.finish(outputs, self.core.report(plan, duration_s))

    def _send_verdicts(self, _router_id: str, results: Sequence[VerifyResult], report: StepReport) -> None:
        if not report.step_id:
            raise RuntimeError(f"the verifier refused a round: {results[0]}")
        self._is_completing = True
        cpu_s = self.host.times.verifier_completes.of(len(results))
        self.host.interpreter.run(cpu_s, partial(self._end_completion, results, report))

    def _end_completion(self, results: Sequence[VerifyResult], report: StepReport) -> None:
        self._is_completing = False
        self._send(results, report)
        finish, self._finished_step = self._finished_step, None
        if finish is not None:
            finish()


class DraftNode:
    """A batch takes the device, and then the interpreter for the bookkeeping of its trees.

    Args:
        clock: the drafter advances it by the duration of its steps.
    """

    def __init__(
        self,
        draft: SimulatedDraftWorker,
        host: Host,
        send: Callable[[Sequence[DraftResult | Trees]], None],
        *,
        clock: StepClock,
    ) -> None:
        self.core = draft.core
        self._host = host
        self._send = send
        self._clock = clock
        self._loop = DraftWorkerLoop(host.events, draft.core, self._start_batch, self._send_drafts)

    def receive(self, tasks: Sequence[DraftTask | Commits]) -> None:
        cpu_s = self._host.times.draft_exchanges.of(count_sessions(tasks))
        self._host.interpreter.run(cpu_s, partial(self._loop.receive, ROUTER, tasks))

    def work(self) -> None:
        self._loop.work()

    def _start_batch(self, batch: DrafterBatch) -> None:
        # A batch executes at once, so drafting ahead must return after each step to see the requests that arrive.
        stepwise = replace(batch, ahead=replace(batch.ahead, interrupted=lambda: True)) if batch.ahead else batch
        steps = self._clock
        times = self._host.times
        now = steps.now = self._host.events.now
        earlier_steps = steps.num_steps
        earlier_rows = steps.num_rows

        def tree_s() -> float:
            if not batch.ahead:
                return 0.0
            num_steps = steps.num_steps - earlier_steps
            num_rows = steps.num_rows - earlier_rows
            return num_steps * times.tree_step_s + num_rows * times.tree_row_s

        outcome = self.core.run(stepwise, lambda: steps.now + tree_s())
        host_s = tree_s()
        finish = partial(self._finish_batch, batch, outcome)
        on_device = partial(self._host.interpreter.run, host_s, finish) if host_s else finish
        self._host.device.run(outcome.ended_s - now - host_s, on_device)

    def _finish_batch(self, batch: DrafterBatch, outcome: BatchOutcome) -> None:
        for error in (outcome.ahead_error, *outcome.failed.values()):
            if error is not None:
                raise error
        self._loop.finish(batch, replace(outcome, ended_s=self._host.events.now))

    def _send_drafts(self, _router_id: str, results: Sequence[DraftResult | Trees]) -> None:
        cpu_s = self._host.times.draft_exchanges.of(count_sessions(results))
        self._host.interpreter.run(cpu_s, partial(self._send, results))
