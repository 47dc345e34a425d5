"""Drives the router's rounds in virtual time. A subclass supplies the network and the workers."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.errors import PacelineError
from paceline.common.types.messages import DraftResult, DraftTask, StepReport, VerifyResult, VerifyTask
from paceline.common.types.requests import Event
from paceline.common.types.workers import Release
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.rounds.actions import Open, RoundObserver
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.rounds import Rounds
from paceline.router.rounds.workers.table import Workers

from bench.round_simulator.events import EventScheduler


class VirtualRouter(ABC):
    def __init__(
        self,
        events: EventScheduler,
        policy: RoundPolicy,
        observers: Sequence[RoundObserver] = (),
        queue: FairQueue | None = None,
    ) -> None:
        workers = Workers(draft_deadline_s=policy.draft_deadline_s, breaker_max_s=policy.retry_max_s)
        self.rounds = Rounds(policy, workers, queue=queue, observers=observers, traced=False)
        self._events = events
        self._tick_at: float | None = None

    @property
    def now(self) -> float:
        return self._events.now

    def _flush(self) -> None:
        while actions := self.rounds.take_actions():
            for address, drafts in actions.drafts.items():
                self._request_drafts(address, drafts)
            for address, commits in actions.commits.items():
                self._request_drafts(address, commits)
            for address, trees in actions.trees.items():
                self._request_verdicts(address, trees)
            for address, verifies in actions.verifies.items():
                self._request_verdicts(address, verifies)
            for call in actions.opens:
                self._open(call)
            for release in actions.releases:
                self._release(release)
            for session_id, event in actions.events:
                self._deliver(session_id, event)
        deadline = self.rounds.next_deadline()
        if deadline is not None and deadline != self._tick_at:
            self._tick_at = deadline
            self._events.at(max(deadline, self.now), partial(self._tick, deadline))

    def _on_verdicts(self, address: str, results: Sequence[VerifyResult], step: StepReport) -> None:
        self._relay_commits(results, step)
        self.rounds.on_verdicts(address, results, step, self.now)

    def _relay_commits(self, results: Sequence[VerifyResult], step: StepReport) -> None:
        if self.rounds.relay_commits(results, step):
            self._flush()

    def _on_drafts(self, address: str, results: Sequence[DraftResult | Trees]) -> None:
        for result in results:
            if isinstance(result, Trees):
                self.rounds.relay_trees(result)
        if replies := [result for result in results if isinstance(result, DraftResult)]:
            self.rounds.on_drafts(address, replies, self.now)

    def _tick(self, deadline: float) -> None:
        if self._tick_at == deadline:
            self._tick_at = None
            self.rounds.tick(self.now)
            self._flush()

    @abstractmethod
    def _request_drafts(self, address: str, tasks: Sequence[DraftTask | Commits]) -> None: ...

    @abstractmethod
    def _request_verdicts(self, address: str, tasks: Sequence[VerifyTask | Trees]) -> None: ...

    @abstractmethod
    def _open(self, call: Open) -> None: ...

    @abstractmethod
    def _release(self, release: Release) -> None: ...

    @abstractmethod
    def _deliver(self, session_id: str, event: Event | PacelineError) -> None: ...
