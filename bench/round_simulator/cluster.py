"""The real router, verifier and draft worker cores in virtual time, so that their scheduling is not modelled twice.

Steps, ``Overheads`` and ``ServiceTimes`` take simulated time. Nothing else does, so runs are repeatable.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from paceline.common.config.router import RouterConfig
from paceline.common.types import wire
from paceline.common.types.draft_tree import Commits, Trees, count_sessions
from paceline.common.types.errors import PacelineError
from paceline.common.types.messages import DraftResult, DraftTask, StepReport, Verdict, VerifyResult, VerifyTask
from paceline.common.types.requests import Event
from paceline.common.types.workers import ComputeResources, Release, Side
from paceline.evaluation.advisor.step_times import Overheads
from paceline.router.rounds.actions import Open
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.controller import Mode
from paceline.speculation.processors import AheadMode

from bench.round_simulator.events import Action, Device, EventScheduler, StepClock
from bench.round_simulator.nodes import ROUTER, DraftNode, Host, VerifierNode
from bench.round_simulator.router import VirtualRouter
from bench.round_simulator.services import FREE_SERVICES, Interpreter, ServiceTimes
from bench.round_simulator.workers import SimulatedDraftWorker, SimulatedVerifier

VERIFIER, DRAFT = "verifier", "draft"
_NEVER_S = 1e9
_SHARED_DEVICE = ComputeResources("simulated", cpus=frozenset({0}), threads=1)


class VirtualCluster(VirtualRouter):
    """A router, one draft worker, and one or more verifiers.

    The router has an interpreter for each verifier, as if it had that many replicas and each served one verifier.

    Args:
        draft_clock: the clock that the drafter advances by the duration of its steps.
        on_event: receives each session's events. It may submit further requests.
        shares_device: whether the draft worker computes on the first verifier's cores or GPU.
        cohorts: the router's setting.
        more_verifiers: of the same model, with a device each.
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
        modes: tuple[Mode, ...] = tuple(Mode),
        cohorts: int = 1,
        services: ServiceTimes = FREE_SERVICES,
        more_verifiers: Sequence[SimulatedVerifier] = (),
    ) -> None:
        policy = RoundPolicy(
            draft_deadline_s=None,
            heartbeat_timeout_s=_NEVER_S,
            default_draft_tokens=RouterConfig.model_fields["default_draft_tokens"].default,
            max_lookup_tokens=RouterConfig.model_fields["max_lookup_tokens"].default,
            cohorts=cohorts,
            draft_ahead=draft_ahead,
            modes=modes,
        )
        super().__init__(EventScheduler(), policy)
        self._overheads = overheads
        self._services = services
        self._on_event = on_event
        self._cores = Device(self._events, capacity=services.cores)
        self._last_arrival: dict[tuple[str, str], float] = {}  # by sender and receiver
        self._verifiers: dict[str, VerifierNode] = {}
        self._replicas: dict[str, Interpreter] = {}  # by verifier
        self._add_verifier(VERIFIER, verifier, shares_device=shares_device)
        for number, other in enumerate(more_verifiers, 1):
            self._add_verifier(f"{VERIFIER}-{number}", other, shares_device=False)
        device = self._verifiers[VERIFIER].host.device if shares_device else Device(self._events)
        self._draft = DraftNode(draft, self._host(device), self._send_drafts, clock=draft_clock)
        info = wire.from_draft_description(draft.description)
        self.rounds.draft_worker_up(
            DRAFT, replace(info, resources=_SHARED_DEVICE) if shares_device else info, ROUTER, 0.0
        )

    def submit(self, spec: SessionSpec) -> None:
        self.rounds.submit(replace(spec, deadline=_NEVER_S), self.rounds.workers.resolve(""), self.now)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        self._flush()
        while not is_done():
            self._events.run_next()
            self._flush()

    def _host(self, device: Device) -> Host:
        return Host(self._events, device, Interpreter(self._cores), self._services)

    def _add_verifier(self, address: str, verifier: SimulatedVerifier, *, shares_device: bool) -> None:
        host = self._host(Device(self._events, self._overheads.contention))
        self._verifiers[address] = VerifierNode(verifier, host, partial(self._send_verdicts, address))
        self._replicas[address] = Interpreter(self._cores)
        info = wire.from_verifier_description(verifier.description)
        self.rounds.verifier_up(
            address, replace(info, resources=_SHARED_DEVICE) if shares_device else info, ROUTER, 0.0
        )

    def _send(self, stream: tuple[str, str], num_sessions: int, receive: Action) -> None:
        """Deliver a message in order: a small one must not overtake a large one."""
        arrival = max(self._last_arrival.get(stream, 0.0), self.now + self._overheads.message(num_sessions))
        self._last_arrival[stream] = arrival
        self._events.at(arrival, receive)

    def _flush(self) -> None:
        super()._flush()
        self._draft.work()

    def _request_drafts(self, address: str, tasks: Sequence[DraftTask | Commits]) -> None:
        self._send((ROUTER, address), count_sessions(tasks), partial(self._draft.receive, tasks))

    def _request_verdicts(self, address: str, tasks: Sequence[VerifyTask | Trees]) -> None:
        self._send((ROUTER, address), count_sessions(tasks), partial(self._verifiers[address].receive, tasks))

    def _open(self, call: Open) -> None:
        worker = self._verifiers[call.address].core if call.side is Side.VERIFIER else self._draft.core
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
            self._verifiers[release.address].core.release(release.session_id, release.lease_epoch)
        else:
            self._draft.core.release(
                release.session_id, release.lease_epoch, append_from=release.append_from, appended=release.appended
            )

    def _send_verdicts(self, address: str, results: Sequence[VerifyResult], report: StepReport) -> None:
        self._send((address, ROUTER), len(results), partial(self._receive_verdicts, address, results, report))

    def _receive_verdicts(self, address: str, results: Sequence[VerifyResult], report: StepReport) -> None:
        replica = self._replicas[address]
        times = self._services
        replica.run(times.router_relays_commits.of(len(results)), partial(self._relay_commits, results, report))
        replica.run(times.router_commits.of(len(results)), partial(self._commit, address, results, report))

    def _commit(self, address: str, results: Sequence[VerifyResult], report: StepReport) -> None:
        self.rounds.on_verdicts(address, results, report, self.now)
        sizes = [len(result.outcome.tokens) for result in results if isinstance(result.outcome, Verdict)]
        if sizes:
            self._verifiers[address].host.device.pause(self._overheads.delivery(len(sizes), sum(sizes)))

    def _send_drafts(self, results: Sequence[DraftResult | Trees]) -> None:
        self._send((DRAFT, ROUTER), count_sessions(results), partial(self._receive_drafts, results))

    def _receive_drafts(self, results: Sequence[DraftResult | Trees]) -> None:
        by_verifier: dict[str, list[DraftResult | Trees]] = {}
        for result in results:
            by_verifier.setdefault(self._verifier_of(result), []).append(result)
        for address, part in by_verifier.items():
            cpu_s = self._services.router_relays_drafts.of(count_sessions(part))
            self._replicas[address].run(cpu_s, partial(self._on_drafts, DRAFT, part))

    def _verifier_of(self, result: DraftResult | Trees) -> str:
        """The sessions of one ``Trees`` share their verifier."""
        session_id = result.session_ids[0] if isinstance(result, Trees) else result.fence.session_id
        session = self.rounds.sessions.get(session_id)
        return session.verifier.worker if session is not None and session.verifier is not None else VERIFIER
