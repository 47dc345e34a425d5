"""A whole cluster in one thread: the router's rounds, real worker cores, a simulated network, seeded trouble."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from paceline.rounds.actions import Open
from paceline.rounds.membership import MembershipChange
from paceline.rounds.rounds import Rounds
from paceline.rounds.session import SessionSpec
from paceline.rounds.workers import Workers
from paceline.types.errors import PacelineError
from paceline.types.messages import DraftResult, StepReport, VerifyResult
from paceline.types.params import SamplingParams
from paceline.types.requests import Committed, Completed, Event, Started
from paceline.types.workers import Member, Side
from paceline.verifier.service import Heartbeats

from tests.sim.features import PROJECTOR, CheckedDrafter, FeatureLine
from tests.sim.network import Connection
from tests.sim.scenario import Outcome, Scenario
from tests.sim.workers import CONTEXT, SimDraft, SimVerifier, fake_verifier
from tests.sim.world import World

LIMIT_S = 600.0
HEARTBEAT_S = 0.2
LEAVE_S = 1.0


class Cluster:
    """Runs a scenario."""

    def __init__(self, seed: int, scenario: Scenario) -> None:
        self.seed, self.scenario = seed, scenario
        self.world = World(seed)
        policy = scenario.policy
        workers = Workers(draft_deadline_s=policy.draft_deadline_s, breaker_max_s=policy.retry_max_s)
        self.rounds = Rounds(policy, workers)
        self.outcomes: dict[str, Outcome] = {}
        self._members: set[tuple[Side, str]] = set()  # whom the router calls
        self._tick_at: float | None = None
        self.links: dict[tuple[Side, str], Connection] = {}
        for index in range(scenario.verifiers):
            send = partial(self._verdicts, f"t{index}")
            projectors = (PROJECTOR,) if scenario.features and index < scenario.feature_targets else ()
            target = SimVerifier(
                self.world, f"t{index}", send, scenario.cost, scenario.broken_steps,
                room=scenario.verifier_room, projectors=projectors, kv_tokens=scenario.kv_tokens,
            )  # fmt: skip
            self._add(Side.VERIFIER, target)
        self.readers: list[CheckedDrafter] = []  # of all lives of all draft workers
        for index in range(scenario.drafts):
            reader = self._reader if scenario.features else None
            send_drafts = partial(self._drafts, f"d{index}")
            self._add(Side.DRAFT, SimDraft(self.world, f"d{index}", send_drafts, self._pause, reader))
        if scenario.features:
            self._lay_feature_lines()

    def run(self, listed: str | None = None) -> list[Outcome]:
        """Returns what each client saw; all workers are ``listed`` at first. Raises AssertionError if anything
        hangs."""
        if self.scenario.startup_s:
            self._delay_starts()
        self.register(listed)
        for side, address in self.links:
            if side is Side.VERIFIER:
                self._beat(address)
        self._plan_requests()
        self.world.after(self.scenario.busy_at, self._plan_trouble)
        self.world.run(self._done, LIMIT_S)
        unfinished = [outcome.spec.session_id for outcome in self.outcomes.values() if not outcome.ended]
        assert not unfinished, f"never ended: {unfinished}"
        return list(self.outcomes.values())

    def settle(self) -> None:
        """Let releases and restarts still under way happen."""
        until = self.world.now + 10.0
        self.world.after(10.0, lambda: None)
        self.world.run(lambda: self.world.now >= until, LIMIT_S + 20)

    def _done(self) -> bool:
        return len(self.outcomes) == self.scenario.sessions and all(o.ended for o in self.outcomes.values())

    # Clients ----------------------------------------------------------------------------------------------------

    def _plan_requests(self) -> None:
        scenario = self.scenario
        for index in range(scenario.sessions):
            start = scenario.busy_at if index else scenario.busy_at - scenario.idle_s / 2
            self.world.after(start + self.world.rng.uniform(0, scenario.arrivals_s), partial(self._ask, f"s{index}"))

    def _ask(self, session_id: str) -> None:
        rng = self.world.rng
        prompt = tuple(rng.randrange(97, 123) for _ in range(rng.randrange(1, 60)))
        sampling = SamplingParams(
            temperature=rng.choice((0.0, 0.0, 0.0, 1.0)),  # noise is costly to draw, and the protocol does not care
            seed=rng.getrandbits(64),
            max_tokens=rng.randrange(*self.scenario.output),
            stop=rng.choice(((), (), ("ab",))),
        )
        speculation = rng.choice(self.scenario.speculation)
        deadline = self.world.now + 300
        spec = SessionSpec(session_id, prompt, sampling, speculation, drafter=speculation.drafter, deadline=deadline)
        if len(self.world.poison) < self.scenario.poisoned:
            self.world.poison[session_id] = len(prompt) + rng.randrange(30)
        outcome = self.outcomes[session_id] = Outcome(spec, asked_at=self.world.now)
        if rng.random() < self.scenario.cancels:
            self.world.after(rng.uniform(0, 0.4), partial(self._leave, outcome))
        model = self.rounds.workers.resolve("")
        self.rounds.submit(spec, model, self.world.now)
        self._flush()

    def _leave(self, outcome: Outcome) -> None:
        if not outcome.ended:
            outcome.cancelled = True
            self.rounds.cancel(outcome.spec.session_id, self.world.now)
            self._flush()

    def _deliver(self, session_id: str, event: Event | PacelineError) -> None:
        outcome = self.outcomes[session_id]
        assert not outcome.ended, f"{session_id}: {event} after the end"
        self.world.note(f"{session_id} {_brief(event)}")
        if isinstance(event, PacelineError):
            outcome.error, outcome.error_at = event, self.world.now
        else:
            outcome.events.append(event)
            outcome.moments.append(self.world.now)

    # What is ready ----------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        while ready := self.rounds.take_actions():
            for address, drafts in ready.drafts.items():
                self.links[Side.DRAFT, address].to_worker(list(drafts))
            for address, verifies in ready.verifies.items():
                self.links[Side.VERIFIER, address].to_worker(list(verifies))
            for opening in ready.opens:
                self._open(opening)
            for release in ready.releases:
                worker = self.links[release.side, release.address].worker
                work = partial(worker.release, release.session_id, release.lease_epoch)
                self.links[release.side, release.address].call(work, 1.0, lambda _: None, lambda _: None)
            for session_id, event in ready.events:
                self._deliver(session_id, event)
        self._arm()

    def _open(self, call: Open) -> None:
        worker = self.links[call.side, call.address].worker

        def opened(incarnation: str) -> None:
            self.rounds.opened(call, incarnation, self.world.now)
            self._flush()

        def failed(error: PacelineError) -> None:
            self.rounds.open_failed(call, error, self.world.now)
            self._flush()

        self.world.note(f"open {call.opening.session_id} on {call.address} epoch {call.opening.lease_epoch}")
        self.links[call.side, call.address].call(partial(worker.open, call.opening), call.timeout_s, opened, failed)

    def _arm(self) -> None:
        deadline = self.rounds.next_deadline()
        if deadline is None or self._tick_at == deadline:
            return
        self._tick_at = deadline

        def tick() -> None:
            if self._tick_at == deadline:
                self._tick_at = None
                self.rounds.tick(self.world.now)
                self._flush()

        self.world.after(deadline - self.world.now, tick)

    def _verdicts(self, address: str, router_id: str, results: list[VerifyResult], step: StepReport) -> None:
        def arrive() -> None:
            self.rounds.on_verdicts(address, results, step, self.world.now)
            self._flush()

        self.links[Side.VERIFIER, address].to_router(router_id, arrive)

    def _beat(self, address: str) -> None:
        """A verifier's heartbeat, as long as the world turns."""
        link = self.links[Side.VERIFIER, address]
        worker, router_id = link.worker, link.router_id
        if link.up and isinstance(worker, SimVerifier) and worker.alive:
            Heartbeats(link.streams, worker.verifier).beat()
            for message in link.stream.take():
                link.to_router(router_id, partial(self._heartbeat, address, message.heartbeat.session_ids))
        self.world.after(HEARTBEAT_S, partial(self._beat, address))

    def _heartbeat(self, address: str, session_ids: Sequence[str]) -> None:
        self.rounds.heartbeat(address, session_ids, self.world.now)
        self._flush()

    def _drafts(self, address: str, router_id: str, results: list[DraftResult]) -> None:
        def arrive() -> None:
            self.rounds.on_drafts(address, results, self.world.now)
            self._flush()

        self.links[Side.DRAFT, address].to_router(router_id, arrive)

    def _pause(self) -> float:
        """How long a draft worker's run takes."""
        rng = self.world.rng
        slow = rng.random() < self.scenario.slow_drafts
        return rng.uniform(0.06, 0.4) if slow else rng.uniform(*self.scenario.draft_run_s)

    # Connections and trouble ------------------------------------------------------------------------------------

    def _reader(self) -> CheckedDrafter:
        self.readers.append(CheckedDrafter(fake_verifier((PROJECTOR,)), self.scenario.feature_room))
        return self.readers[-1]

    def _lay_feature_lines(self) -> None:
        """One from every target to every draft worker."""
        workers = [link.worker for link in self.links.values()]
        targets = [worker for worker in workers if isinstance(worker, SimVerifier)]
        drafts = [worker for worker in workers if isinstance(worker, SimDraft)]
        breaks = self.scenario.feature_breaks
        lines = [FeatureLine(self.world, target, draft, breaks) for target in targets for draft in drafts]
        for target in targets:
            target.pump = partial(_each, [line.pump for line in lines if line.target is target])
        for draft in drafts:
            draft.answer_feeds = partial(_each, [line.answer for line in lines if line.draft is draft])

    def _add(self, side: Side, worker: SimVerifier | SimDraft) -> None:
        self.links[side, worker.address] = Connection(self.world, worker, self.scenario.weather, "router")

    def register(self, listed: str | None = None) -> None:
        """The registry lists all workers, or those named, with ! after who drains."""
        names = [address for _, address in self.links] if listed is None else listed.split()
        self.world.note(f"listed: {' '.join(names)}")
        sides = {address: side for side, address in self.links}
        members = (Member(sides[name.rstrip("!")], name.rstrip("!"), name.endswith("!")) for name in names)
        self._change(self.rounds.workers.membership.update(members))

    def _change(self, change: MembershipChange) -> None:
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
        self.world.note(f"{address} up as {router_id}, {link.worker.info.incarnation}")
        if isinstance(link.worker, SimVerifier):
            self.rounds.verifier_up(address, link.worker.info, router_id, self.world.now)
        else:
            self.rounds.draft_worker_up(address, link.worker.info, router_id, self.world.now)
        self._flush()
        if link.worker.leaving:
            self._say_leaving(side, address)

    def _break(self, side: Side, address: str, away_s: float) -> None:
        """The stream ends: the router knows at once, the worker later, perhaps after the next stream began."""
        link = self.links[side, address]
        if not link.up:
            return
        link.up = False
        self.world.note(f"{address} stream broken")
        life, router_id, worker = link.worker.life, link.router_id, link.worker

        def clean_up() -> None:
            if worker.life == life:
                worker.drop_router(router_id)

        self.world.after(self.world.rng.uniform(0, 2 * away_s), clean_up)
        down = self.rounds.verifier_down if side is Side.VERIFIER else self.rounds.draft_worker_down
        down(address, self.world.now)
        self._flush()
        self._change(self.rounds.workers.membership.down((side, address)))
        self.world.after(away_s, partial(self._connect, side, address))

    def _crash(self, side: Side, address: str) -> None:
        rng, link = self.world.rng, self.links[side, address]
        if not link.worker.alive:
            return
        self.world.note(f"{address} crashed")
        link.worker.crash()
        outage = rng.uniform(0.05, self.scenario.outage_max_s)
        self.world.after(rng.uniform(0, 0.05), partial(self._break, side, address, outage + 0.05))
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

    def _depart(self, side: Side, address: str) -> None:
        """A worker is told to leave. It ends when it is empty, or its grace is over."""
        worker = self.links[side, address].worker
        if worker.alive and not worker.leaving:
            self.world.note(f"{address} is leaving with {worker.sessions} sessions")
            worker.leaving = True
            self._say_leaving(side, address)
            self._end_empty(side, address, worker.life, self.world.now + LEAVE_S)

    def _say_leaving(self, side: Side, address: str) -> None:
        link = self.links[side, address]
        leaving = self.rounds.verifier_draining if side is Side.VERIFIER else self.rounds.draft_worker_draining

        def arrive() -> None:
            leaving(address, self.world.now)
            self._flush()

        link.to_router(link.router_id, arrive)

    def _end_empty(self, side: Side, address: str, life: int, deadline: float) -> None:
        worker = self.links[side, address].worker
        if worker.life != life:
            return
        if worker.sessions and self.world.now < deadline:
            self.world.after(0.01, partial(self._end_empty, side, address, life, deadline))
            return
        self.world.note(f"{address} has left with {worker.sessions} sessions")
        self._crash(side, address)

    def _plan_trouble(self) -> None:
        rng = self.world.rng
        for _ in range(self.scenario.lists):
            listed = " ".join(rng.choice(("", address, f"{address}!")) for _, address in self.links)
            self.world.after(rng.uniform(0, self.scenario.trouble_s), partial(self.register, listed))
        if self.scenario.lists:
            self.world.after(self.scenario.trouble_s, self.register)
        for _ in range(self.scenario.departures):
            side, address = rng.choice(list(self.links))
            self.world.after(rng.uniform(0, self.scenario.trouble_s), partial(self._depart, side, address))
        for _ in range(self.scenario.amnesia):
            worker = self.links[rng.choice(list(self.links))].worker
            self.world.after(rng.uniform(0, self.scenario.trouble_s), partial(self._forget, worker))
        for side, faults in ((Side.VERIFIER, self.scenario.verifier_faults), (Side.DRAFT, self.scenario.draft_faults)):
            addresses = [address for kind, address in self.links if kind is side]
            for _ in range(faults if addresses else 0):
                self.world.after(rng.uniform(0, self.scenario.trouble_s), self._trouble(side, rng.choice(addresses)))

    def _forget(self, worker: SimVerifier | SimDraft) -> None:
        self.world.note(f"{worker.address} forgets its sessions")
        for session_id in self.outcomes:
            worker.release(session_id, 2**63)

    def _trouble(self, side: Side, address: str) -> Callable[[], None]:
        if self.world.rng.random() < 0.6:
            return partial(self._crash, side, address)
        return partial(self._break, side, address, self.world.rng.uniform(0.01, 0.3))


def _each(acts: Sequence[Callable[[], None]]) -> None:
    for act in acts:
        act()


def _brief(event: Event | PacelineError) -> str:
    if isinstance(event, Committed):
        sources = "".join("_ACBT"[source] for source in event.verdict.sources)
        return f"round {event.round_id} commits {list(event.verdict.tokens)} {sources} at {event.index}"
    if isinstance(event, Started):
        return f"started, epoch {event.lease_epoch}"
    if isinstance(event, Completed):
        return f"completed: {event.finish.reason.name}"
    return f"failed: {event}"


assert CONTEXT > 120  # prompts and answers of _ask fit
