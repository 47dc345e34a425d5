"""The workers a router knows, and which of them a session is given to: only those that are up and stay."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from paceline.nouns.errors import NotFound, quoted
from paceline.nouns.messages import StepReport
from paceline.nouns.requests import Model
from paceline.nouns.workers import AUTO, DrafterInfo, DraftInfo, Side, UnusedDrafter, VerifierInfo
from paceline.rounds.cohorts import DEADLINE_SLACK_S
from paceline.rounds.membership import Membership
from paceline.runtime.breaker import Breaker, BreakerState

SESSION_TOKENS = 512  # of a prompt: as dear to a verifier as one more answer
MAX_DEPARTED = 64  # models
NOWHERE: Mapping[str, int] = {}


@dataclass(slots=True)
class KnownVerifier:
    """A verifier as the router sees it. Moments are in the caller's clock, seconds."""

    address: str
    info: VerifierInfo
    router_id: str = ""  # of the connection to it
    heard_at: float = -math.inf  # when anything last came from it
    beat_at: float = -math.inf  # when its last heartbeat came
    up: bool = True
    step: StepReport = field(default_factory=StepReport)  # the last one answers came with
    kv_held: int = 0  # KV positions, as of its last heartbeat
    leaving: bool = False
    sessions: set[str] = field(default_factory=set)  # it holds, or is opening

    side = Side.VERIFIER

    @property
    def serving(self) -> bool:
        """Whether it takes sessions, if it has room."""
        return self.up and not self.leaving

    @property
    def room(self) -> bool:
        return not self.info.max_sessions or len(self.sessions) < self.info.max_sessions

    @property
    def kv_usage(self) -> float:
        """The share of its KV positions that sessions hold."""
        return self.kv_held / self.info.kv_tokens if self.info.kv_tokens else 0.0


@dataclass(slots=True)
class KnownDraftWorker:
    """A draft worker as the router sees it."""

    address: str
    info: DraftInfo
    breaker: Breaker
    router_id: str = ""
    up: bool = True
    leaving: bool = False
    sessions: set[str] = field(default_factory=set)

    side = Side.DRAFT

    @property
    def serving(self) -> bool:
        """Whether it takes sessions, if it has room."""
        return self.up and not self.leaving

    @property
    def room(self) -> bool:
        return not self.info.max_sessions or len(self.sessions) < self.info.max_sessions


class Workers:
    """All workers, by address.

    Args:
        draft_deadline_s: the fixed draft deadline, if there is one; a worker's breaker first pauses twice as long.
        breaker_max_s: the longest pause.
    """

    def __init__(self, *, draft_deadline_s: float | None, breaker_max_s: float) -> None:
        self.verifiers: dict[str, KnownVerifier] = {}
        self.draft_workers: dict[str, KnownDraftWorker] = {}
        self.membership = Membership()
        self._departed: dict[str, KnownVerifier] = {}  # by model, the last one forgotten
        self._draft_deadline_s = draft_deadline_s or DEADLINE_SLACK_S
        self._breaker_max_s = breaker_max_s

    def verifier_up(self, address: str, info: VerifierInfo, router_id: str, now: float) -> None:
        """A verifier is reachable; ``router_id`` names this connection to it."""
        self.verifiers[address] = KnownVerifier(address, info, router_id, heard_at=now)

    def draft_worker_up(self, address: str, info: DraftInfo, router_id: str) -> None:
        """A draft worker is reachable. Its breaker remembers what came before."""
        known, deadline = self.draft_workers.get(address), self._draft_deadline_s
        breaker = (
            known.breaker
            if known
            else Breaker(patience_s=deadline, first_pause_s=2 * deadline, max_pause_s=self._breaker_max_s)
        )
        self.draft_workers[address] = KnownDraftWorker(address, info, breaker, router_id)

    def of(self, side: Side) -> dict[str, KnownVerifier] | dict[str, KnownDraftWorker]:
        """All workers of a kind."""
        return self.verifiers if side is Side.VERIFIER else self.draft_workers

    def down(self, side: Side, address: str, now: float) -> frozenset[str]:
        """A worker is lost; returns the sessions it held, which it holds no more."""
        worker = self.of(side).get(address)
        if worker is None or not worker.up:
            return frozenset()
        worker.up = False
        if isinstance(worker, KnownDraftWorker) and not worker.leaving:
            worker.breaker.fail(now)
        lost = frozenset(worker.sessions)
        worker.sessions.clear()
        return lost

    def forget(self, side: Side, address: str) -> None:
        """A worker that is down won't be back. Its model stays known: clients wait for one that is away."""
        worker = self.of(side).pop(address, None)
        if isinstance(worker, KnownVerifier):
            self._departed[worker.info.model_id] = worker
            if len(self._departed) > MAX_DEPARTED:
                del self._departed[next(iter(self._departed))]

    def up(self, side: Side) -> int:
        """How many workers of a kind are up."""
        return sum(worker.up for worker in self.of(side).values())

    # Choosing ---------------------------------------------------------------------------------------------------

    def place(
        self,
        model_id: str,
        numerics_class: str,
        length: int,
        *,
        avoid: Collection[str] = (),
        suspect_since: float = -math.inf,
        computed: Mapping[str, int] = NOWHERE,
    ) -> KnownVerifier | None:
        """A verifier for a session: of its numerics class, else of another; with room; the least busy, where so many
        tokens of it that need not be computed there are worth a session more.

        Args:
            numerics_class: empty leaves it open.
            computed: tokens of the session that verifiers have, by address.
            length: positions the session may grow to.
            avoid: addresses of those that just refused it.
            suspect_since: those not heard of after it are taken only if no other is there.
        """
        serving = self._serving(model_id, length)
        able = [each for each in serving if each.room and each.address not in avoid]
        same = [each for each in able if numerics_class in {"", each.info.numerics_class}]
        if not same and any(each.info.numerics_class == numerics_class for each in serving):
            return None  # full or unwilling just now, but there: moving across classes would change the text

        def preference(verifier: KnownVerifier) -> tuple[float, ...]:
            load = len(verifier.sessions) - computed.get(verifier.address, 0) / SESSION_TOKENS
            suspect, cordoned = verifier.heard_at <= suspect_since, verifier.address in self.membership.cordoned
            return suspect, cordoned, load / (verifier.info.max_sessions or 1_000_000), load

        return min(same or able, key=preference, default=None)

    def others(self, model_id: str, numerics_class: str, length: int, *, than: Collection[str]) -> bool:
        """Whether such a session could go on elsewhere, were there room: on a verifier that serves now."""
        serving = self._serving(model_id, length)
        same = [each for each in serving if each.info.numerics_class == numerics_class]
        return any(each.address not in than for each in same or serving)

    def place_draft(
        self, verifier: VerifierInfo, wanted: str, passed_over: Collection[str] = ()
    ) -> tuple[KnownDraftWorker, DrafterInfo] | None:
        """A draft worker for a session of that verifier, and the drafter; None if there is none to ask.

        Args:
            passed_over: models that it gets only if there is no other.
        """
        able = [
            (worker, drafter)
            for worker in self.draft_workers.values()
            if worker.serving and worker.room and (drafter := worker.info.drafter_for(wanted, verifier)) is not None
        ]

        def preference(pair: tuple[KnownDraftWorker, DrafterInfo]) -> tuple[int, ...]:
            worker, cordoned = pair[0], pair[0].address in self.membership.cordoned
            return not worker.breaker.closed, pair[1].model_id in passed_over, cordoned, len(worker.sessions)

        return min(able, key=preference, default=None)

    def better_draft_exists(self, than: str, verifier: VerifierInfo, wanted: str) -> bool:
        """Whether another draft worker, with a closed breaker, could take sessions of this one."""
        return any(
            worker.serving
            and worker.room
            and worker.address != than
            and worker.breaker.state is BreakerState.CLOSED
            and worker.info.drafter_for(wanted, verifier) is not None
            for worker in self.draft_workers.values()
        )

    def serves(self, model_id: str) -> bool:
        """Whether a verifier of the model is up, and stays."""
        return bool(self._serving(model_id))

    def _serving(self, model_id: str, length: int = 0) -> list[KnownVerifier]:
        """Those that serve a model just now, to sessions that may grow to so many positions."""
        named = [each for each in self.verifiers.values() if each.info.model_id == model_id]
        return [each for each in named if each.serving and length <= each.info.context_length]

    # Models -----------------------------------------------------------------------------------------------------

    def models(self) -> list[Model]:
        """Every model seen, with how many serve it just now. Told as the one serving with most room has it."""
        names = dict.fromkeys(verifier.info.model_id for verifier in self.verifiers.values())
        return [self._model(name) for name in names or self._departed]

    def resolve(self, name: str) -> VerifierInfo:
        """The description of a model; empty names the only one.

        Raises:
            NotFound: there is none of that name, or not exactly one.
        """
        known = [model.model_id for model in self.models()]
        if not name and len(known) == 1:
            name = known[0]
        if name not in known and name not in self._departed:
            listed = ", ".join(known) or "none yet"
            raise NotFound(f"model: expected one of {listed}, got {quoted(name)}")
        return self._first(name).info

    def drafters(self, info: VerifierInfo) -> tuple[str, ...]:
        """Names of the drafters that draft workers offer for a target just now."""
        return tuple(sorted({drafter for _, drafter in self._fitting(info)}))

    def unused_drafters(self, address: str, default: str) -> tuple[UnusedDrafter, ...]:
        """A draft worker's drafters that some live verifier does not get by default."""
        worker = self.draft_workers.get(address)
        if worker is None or not worker.up:
            return ()
        targets = (each.info for each in self.verifiers.values() if each.up)
        return tuple(dict.fromkeys(unused for info in targets for unused in worker.info.unused(default, info)))

    def _first(self, name: str) -> KnownVerifier:
        named = [each for each in self.verifiers.values() if each.info.model_id == name]
        return min(named or [self._departed[name]], key=lambda each: (not each.serving, -each.info.context_length))

    def _model(self, name: str) -> Model:
        info = self._first(name).info
        fitting = list(self._fitting(info))
        return Model(
            model_id=name,
            fingerprint=info.fingerprint,
            numerics_class=info.numerics_class,
            context_length=info.context_length,
            drafters=self.drafters(info),
            verifiers=len(self._serving(name)),
            drafts=len({address for address, _ in fitting}),
            cost_curve=info.cost_curve,
        )

    def _fitting(self, info: VerifierInfo) -> Iterable[tuple[str, str]]:
        for worker in self.draft_workers.values():
            for drafter in worker.info.drafters:
                found = worker.info.drafter_for(drafter.name, info) if worker.serving else None
                if found is drafter or (found is not None and drafter.name == AUTO):
                    yield worker.address, drafter.name
