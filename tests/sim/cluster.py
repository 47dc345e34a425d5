"""A single-threaded cluster: the real router and worker cores, a simulated network and seeded faults."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.errors import PacelineError
from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import DraftResult, DraftTask, StepReport, VerifyResult, VerifyTask
from paceline.common.types.params import MAX_DRAFT_TOKENS, SamplingParams, SpeculationMode
from paceline.common.types.requests import Committed, Completed, Event, Started
from paceline.common.types.workers import Member, Release, Side
from paceline.router.rounds.actions import Open
from paceline.router.rounds.sessions.session import Phase, SessionSpec
from paceline.router.rounds.workers.membership import MembershipChange
from paceline.speculation.steering import Restriction, Scope, Steering
from paceline.verifier.streams import Heartbeats

from bench.round_simulator.router import VirtualRouter
from tests.sim.features import PROJECTOR, CheckedDrafter, FeatureStream
from tests.sim.network import Connection
from tests.sim.scenario import Outcome, Scenario
from tests.sim.workers import CONTEXT_LENGTH, SimDraft, SimVerifier, fake_target_engine
from tests.sim.world import World
from tests.support.packed_drafts import path_after
from tests.support.tree_updates import TreeUpdate, updates_of

LIMIT_S = 600.0
HEARTBEAT_S = 0.2
DRAIN_TIMEOUT_S = 1.0


class Cluster(VirtualRouter):
    """Runs a scenario."""

    def __init__(self, seed: int, scenario: Scenario, observers=(), queue=None) -> None:
        self.seed, self.scenario = seed, scenario
        self.world = World(seed)
        self.facts: list[RoundFact] = []
        super().__init__(self.world, scenario.policy, (*observers, self.facts.extend), queue)
        self._guardrail_k = MAX_DRAFT_TOKENS
        self.outcomes: dict[str, Outcome] = {}
        self._members: set[tuple[Side, str]] = set()  # the workers that the router connects to
        self.links: dict[tuple[Side, str], Connection] = {}
        for index in range(scenario.verifiers):
            send = partial(self._send_verdicts, f"t{index}")
            projectors = (PROJECTOR,) if scenario.features and index < scenario.feature_verifiers else ()
            target = SimVerifier(
                self.world,
                f"t{index}",
                send,
                scenario.cost,
                scenario.step_failure_rate,
                max_sessions=scenario.verifier_max_sessions,
                projectors=projectors,
                kv_tokens=scenario.kv_tokens,
                max_credit=scenario.max_credits[index % len(scenario.max_credits)],
            )
            self._add(Side.VERIFIER, target)
        self.feature_drafters: list[CheckedDrafter] = []  # of every draft worker, across restarts
        for index in range(scenario.drafts):
            make_feature_drafter = self._new_feature_drafter if scenario.features else None
            send_drafts = partial(self._send_drafts, f"d{index}")
            worker = SimDraft(
                self.world,
                f"d{index}",
                send_drafts,
                self._draft_duration_s,
                make_feature_drafter,
                quality=scenario.draft_quality,
            )
            self._add(Side.DRAFT, worker)
        if scenario.features:
            self._create_feature_streams()

    def run(self, listed: str | None = None) -> list[Outcome]:
        """Run the scenario and return each request's outcome. Raises AssertionError if a request hangs.

        ``listed`` is the registry's initial content in the format of ``register``, by default all workers.
        """
        if self.scenario.startup_s:
            self._delay_starts()
        self.register(listed)
        for side, address in self.links:
            if side is Side.VERIFIER:
                self._send_heartbeat(address)
        self._schedule_requests()
        self.world.after(self.scenario.busy_at, self._schedule_faults)
        self.world.run(self._done, LIMIT_S)
        unfinished = [outcome.spec.session_id for outcome in self.outcomes.values() if not outcome.ended]
        assert not unfinished, f"never ended: {unfinished}"
        return list(self.outcomes.values())

    def settle(self) -> None:
        """Advance the clock so that pending releases and restarts complete."""
        until = self.world.now + 10.0
        self.world.after(10.0, lambda: None)
        self.world.run(lambda: self.world.now >= until, LIMIT_S + 20)

    def _done(self) -> bool:
        return len(self.outcomes) == self.scenario.sessions and all(o.ended for o in self.outcomes.values())

    # Clients ----------------------------------------------------------------------------------------------------

    def _schedule_requests(self) -> None:
        scenario = self.scenario
        for index in range(scenario.sessions):
            start = scenario.busy_at if index else scenario.busy_at - scenario.idle_s / 2
            self.world.after(start + self.world.rng.uniform(0, scenario.arrivals_s), partial(self._submit, f"s{index}"))

    def _random_spec(self, session_id: str) -> SessionSpec:
        rng = self.world.rng
        prompt = tuple(rng.randrange(97, 123) for _ in range(rng.randrange(1, 60)))
        sampling = SamplingParams(
            temperature=rng.choice(
                (0.0, 0.0, 0.0, 1.0)
            ),  # mostly greedy: sampling is slow and the protocol is the same
            seed=rng.getrandbits(64),
            max_tokens=rng.randrange(*self.scenario.output),
            stop=rng.choice(((), (), ("ab",))),
        )
        if self.scenario.full_length:
            sampling = replace(sampling, stop=(), ignore_eos=True)
        speculation = rng.choice(self.scenario.speculation)
        deadline = self.world.now + 300
        spec = SessionSpec(session_id, prompt, sampling, speculation, drafter=speculation.drafter, deadline=deadline)
        return replace(spec, prediction=self.scenario.predict(spec))

    def _submit(self, session_id: str) -> None:
        rng = self.world.rng
        spec = self._random_spec(session_id)
        if len(self.world.poison) < self.scenario.poisoned:
            self.world.poison[session_id] = len(spec.prompt) + rng.randrange(30)
        outcome = self.outcomes[session_id] = Outcome(spec, submitted_at=self.world.now)
        if rng.random() < self.scenario.cancel_rate:
            self.world.after(rng.uniform(0, 0.4), partial(self._cancel, outcome))
        if self.scenario.slow_client_rate and rng.random() < self.scenario.slow_client_rate:
            self.world.after(rng.uniform(0, 0.1), partial(self._set_backpressure, outcome, True))
        model = self.rounds.workers.resolve("")
        self.rounds.submit(spec, model, self.world.now)
        self._flush()

    def _set_backpressure(self, outcome: Outcome, backpressured: bool) -> None:
        """Let a slow client fall behind and catch up in turns."""
        if outcome.ended:
            return
        session_id = outcome.spec.session_id
        self.world.log(f"{session_id} {'falls behind' if backpressured else 'catches up'}")
        self.world.occurred.update(paused_session=self.rounds.sessions[session_id].phase is Phase.PAUSED)
        outcome.unread_rounds = 0 if backpressured else None
        self.rounds.set_backpressure(session_id, self.world.now, backpressured)
        self._flush()
        delay_s = self.world.rng.uniform(0, self.world.rng.choice((0.005, 0.2)))
        self.world.after(delay_s, partial(self._set_backpressure, outcome, not backpressured))

    def _cancel(self, outcome: Outcome) -> None:
        if not outcome.ended:
            outcome.cancelled = True
            self.rounds.cancel(outcome.spec.session_id, self.world.now)
            self._flush()

    def _deliver(self, session_id: str, event: Event | PacelineError) -> None:
        outcome = self.outcomes[session_id]
        assert not outcome.ended, f"{session_id}: {event} after the end"
        self.world.log(f"{session_id} {_describe(event)}")
        if isinstance(event, Committed) and outcome.unread_rounds is not None:
            outcome.unread_rounds += 1
            assert outcome.unread_rounds <= self.scenario.policy.credit, f"{session_id}: credit for a slow client"
        if isinstance(event, PacelineError):
            outcome.error, outcome.error_at = event, self.world.now
        else:
            outcome.events.append(event)
            outcome.event_times.append(self.world.now)

    # Router actions ---------------------------------------------------------------------------------------------

    def _request_drafts(self, address: str, tasks: Sequence[DraftTask | Commits]) -> None:
        self.links[Side.DRAFT, address].to_worker(list(tasks))

    def _request_verdicts(self, address: str, tasks: Sequence[VerifyTask | Trees]) -> None:
        for task in tasks:
            if isinstance(task, Trees):
                for update in updates_of(task):
                    self._check_tree(update)
        self.links[Side.VERIFIER, address].to_worker(list(tasks))

    def _check_tree(self, update: TreeUpdate) -> None:
        assert self.outcomes[update.session_id].spec.speculation.mode is SpeculationMode.AUTO, update
        for paths in update.tree.proposers:
            longest_round = min(paths.max_draft_tokens, len(path_after(paths, ()).tokens))
            assert longest_round <= self._guardrail_k, f"{update} exceeds a guardrail's K of {self._guardrail_k}"
            self.world.occurred.update(tree_under_guardrail=self._guardrail_k < MAX_DRAFT_TOKENS)

    def _release(self, release: Release) -> None:
        link = self.links[release.side, release.address]

        def failed(_: PacelineError) -> None:
            self.rounds.release_failed([release], self.world.now)
            self._flush()

        link.call(partial(link.worker.release, release.session_id, release.lease_epoch), 1.0, lambda _: None, failed)

    def _open(self, call: Open) -> None:
        worker = self.links[call.side, call.address].worker

        def opened(incarnation: str) -> None:
            self.rounds.opened(call, incarnation, self.world.now)
            self._flush()

        def failed(error: PacelineError) -> None:
            self.rounds.open_failed(call, error, self.world.now)
            self._flush()

        self.world.log(f"open {call.opening.session_id} on {call.address} epoch {call.opening.lease_epoch}")
        self.links[call.side, call.address].call(partial(worker.open, call.opening), call.timeout_s, opened, failed)

    def _send_verdicts(self, address: str, router_id: str, results: list[VerifyResult], step: StepReport) -> None:
        def arrive() -> None:
            self._on_verdicts(address, results, step)
            self._flush()

        self.links[Side.VERIFIER, address].to_router(router_id, arrive)

    def _send_heartbeat(self, address: str) -> None:
        """Send a verifier's heartbeat and schedule the next one."""
        link = self.links[Side.VERIFIER, address]
        worker, router_id = link.worker, link.router_id
        if link.up and isinstance(worker, SimVerifier) and worker.alive:
            Heartbeats(link.streams, worker.verifier).beat()
            for message in link.stream.take():
                if message.HasField("heartbeat"):
                    link.to_router(router_id, partial(self._on_heartbeat, address, message.heartbeat.session_ids))
        self.world.after(HEARTBEAT_S, partial(self._send_heartbeat, address))

    def _on_heartbeat(self, address: str, session_ids: Sequence[str]) -> None:
        self.rounds.heartbeat(address, session_ids, self.world.now)
        self._flush()

    def _send_drafts(self, address: str, router_id: str, results: list[DraftResult | Trees]) -> None:
        def arrive() -> None:
            self._on_drafts(address, results)
            self._flush()

        self.links[Side.DRAFT, address].to_router(router_id, arrive)

    def _draft_duration_s(self) -> float:
        """Draw the duration of one draft batch."""
        rng = self.world.rng
        slow = rng.random() < self.scenario.slow_draft_rate
        return rng.uniform(0.06, 0.4) if slow else rng.uniform(*self.scenario.draft_run_s)

    # Connections and faults -------------------------------------------------------------------------------------

    def _new_feature_drafter(self) -> CheckedDrafter:
        self.feature_drafters.append(CheckedDrafter(fake_target_engine((PROJECTOR,)), self.scenario.feature_capacity))
        return self.feature_drafters[-1]

    def _create_feature_streams(self) -> None:
        """Create a feature stream from every verifier to every draft worker."""
        workers = [link.worker for link in self.links.values()]
        targets = [worker for worker in workers if isinstance(worker, SimVerifier)]
        drafts = [worker for worker in workers if isinstance(worker, SimDraft)]
        break_rate = self.scenario.feature_break_rate
        streams = [FeatureStream(self.world, target, draft, break_rate) for target in targets for draft in drafts]
        for target in targets:
            target.pump = partial(_call_all, [stream.pump for stream in streams if stream.target is target])
        for draft in drafts:
            draft.send_feature_replies = partial(
                _call_all, [stream.send_reply for stream in streams if stream.draft is draft]
            )

    def _add(self, side: Side, worker: SimVerifier | SimDraft) -> None:
        self.links[side, worker.address] = Connection(self.world, worker, self.scenario.network, "router")

    def register(self, listed: str | None = None) -> None:
        """Set the registry's content to all workers, or to those in ``listed``, where "!" marks a draining one."""
        names = [address for _, address in self.links] if listed is None else listed.split()
        self.world.log(f"listed: {' '.join(names)}")
        sides = {address: side for side, address in self.links}
        members = (Member(sides[name.rstrip("!")], name.rstrip("!"), name.endswith("!")) for name in names)
        self._apply_membership(self.rounds.workers.membership.update(members))

    def _apply_membership(self, change: MembershipChange) -> None:
        for key in change.forget:
            self._members.remove(key)
            self.rounds.forget(*key)
        for key in change.connect:
            assert key not in self._members
            self._members.add(key)
            self._connect(*key)

    def _connect(self, side: Side, address: str) -> None:
        link = self.links[side, address]
        if not link.worker.alive or link.up or (side, address) not in self._members:
            return
        self.rounds.workers.membership.up((side, address))
        router_id = link.connect()
        self.world.log(f"{address} up as {router_id}, {link.worker.info.incarnation}")
        if isinstance(link.worker, SimVerifier):
            self.rounds.verifier_up(address, link.worker.info, router_id, self.world.now)
        else:
            self.rounds.draft_worker_up(address, link.worker.info, router_id, self.world.now)
        self._flush()
        if link.worker.draining:
            self._announce_draining(side, address)

    def _disconnect(self, side: Side, address: str, outage_s: float) -> None:
        """Break a stream. The router notices at once and the worker later, possibly after the reconnect."""
        link = self.links[side, address]
        if not link.up:
            return
        link.up = False
        self.world.log(f"{address} stream broken")
        generation, router_id, worker = link.worker.generation, link.router_id, link.worker

        def clean_up() -> None:
            if worker.generation == generation:
                worker.drop_router(router_id)

        self.world.after(self.world.rng.uniform(0, 2 * outage_s), clean_up)
        down = self.rounds.verifier_down if side is Side.VERIFIER else self.rounds.draft_worker_down
        down(address, self.world.now)
        self._flush()
        self._apply_membership(self.rounds.workers.membership.down((side, address)))
        self.world.after(outage_s, partial(self._connect, side, address))

    def _crash(self, side: Side, address: str) -> None:
        rng, link = self.world.rng, self.links[side, address]
        if not link.worker.alive:
            return
        self.world.log(f"{address} crashed")
        link.worker.crash()
        outage = rng.uniform(0.05, self.scenario.outage_max_s)
        self.world.after(rng.uniform(0, 0.05), partial(self._disconnect, side, address, outage + 0.05))
        self.world.after(outage, partial(self._restart, side, address))

    def _delay_starts(self) -> None:
        """Workers are listed at once, but refuse connections until their models are loaded."""
        for (side, address), link in self.links.items():
            link.worker.crash()
            loading_s = self.world.rng.uniform(0.1, 0.9) * self.scenario.startup_s
            self.world.after(loading_s, partial(self._restart, side, address))

    def _restart(self, side: Side, address: str) -> None:
        link = self.links[side, address]
        if not link.worker.alive:
            link.worker.start()
            self.world.after(0.05, partial(self._connect, side, address))

    def _drain(self, side: Side, address: str) -> None:
        """Start draining a worker. It exits once it has no sessions, or at the drain timeout."""
        worker = self.links[side, address].worker
        if worker.alive and not worker.draining:
            self.world.log(f"{address} is draining with {worker.sessions} sessions")
            worker.draining = True
            self._announce_draining(side, address)
            self._exit_when_drained(side, address, worker.generation, self.world.now + DRAIN_TIMEOUT_S)

    def _announce_draining(self, side: Side, address: str) -> None:
        link = self.links[side, address]
        on_draining = self.rounds.verifier_draining if side is Side.VERIFIER else self.rounds.draft_worker_draining

        def arrive() -> None:
            on_draining(address, self.world.now)
            self._flush()

        link.to_router(link.router_id, arrive)

    def _exit_when_drained(self, side: Side, address: str, generation: int, deadline: float) -> None:
        worker = self.links[side, address].worker
        if worker.generation != generation:
            return
        if worker.sessions and self.world.now < deadline:
            self.world.after(0.01, partial(self._exit_when_drained, side, address, generation, deadline))
            return
        self.world.log(f"{address} has left with {worker.sessions} sessions")
        self._crash(side, address)

    def _schedule_faults(self) -> None:
        rng = self.world.rng
        for _ in range(self.scenario.registry_updates):
            listed = " ".join(rng.choice(("", address, f"{address}!")) for _, address in self.links)
            self.world.after(rng.uniform(0, self.scenario.fault_window_s), partial(self.register, listed))
        if self.scenario.registry_updates:
            self.world.after(self.scenario.fault_window_s, self.register)
        for _ in range(self.scenario.guardrail_changes):
            max_k = rng.choice((0, 1, 2, MAX_DRAFT_TOKENS))
            self.world.after(rng.uniform(0, self.scenario.fault_window_s), partial(self._restrict, max_k))
        for _ in range(self.scenario.drains):
            side, address = rng.choice(list(self.links))
            self.world.after(rng.uniform(0, self.scenario.fault_window_s), partial(self._drain, side, address))
        for _ in range(self.scenario.session_losses):
            worker = self.links[rng.choice(list(self.links))].worker
            self.world.after(rng.uniform(0, self.scenario.fault_window_s), partial(self._lose_sessions, worker))
        for side, faults in ((Side.VERIFIER, self.scenario.verifier_faults), (Side.DRAFT, self.scenario.draft_faults)):
            addresses = [address for kind, address in self.links if kind is side]
            for _ in range(faults if addresses else 0):
                self.world.after(
                    rng.uniform(0, self.scenario.fault_window_s), self._random_fault(side, rng.choice(addresses))
                )

    def _restrict(self, max_k: int) -> None:
        self.world.log(f"a guardrail limits K to {max_k}")
        self._guardrail_k = max_k
        self.rounds.steer(Steering((Restriction(Scope(), max_k),)), self.world.now)
        self._flush()

    def _lose_sessions(self, worker: SimVerifier | SimDraft) -> None:
        self.world.log(f"{worker.address} forgets its sessions")
        for session_id in self.outcomes:
            worker.release(session_id, 2**63)

    def _random_fault(self, side: Side, address: str) -> Callable[[], None]:
        if self.world.rng.random() < 0.6:
            return partial(self._crash, side, address)
        return partial(self._disconnect, side, address, self.world.rng.uniform(0.01, 0.3))


def _call_all(actions: Sequence[Callable[[], None]]) -> None:
    for action in actions:
        action()


def _describe(event: Event | PacelineError) -> str:
    if isinstance(event, Committed):
        sources = "".join("_ACBT"[source] for source in event.verdict.sources)
        return f"round {event.round_id} commits {list(event.verdict.tokens)} {sources} at {event.index}"
    if isinstance(event, Started):
        return f"started, epoch {event.lease_epoch}"
    if isinstance(event, Completed):
        return f"completed: {event.finish.reason.name}"
    return f"failed: {event}"


assert CONTEXT_LENGTH > 120  # room for the prompts and outputs of _submit
