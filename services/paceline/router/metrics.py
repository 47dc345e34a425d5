"""What a router counts: it hears of every round and every answer, and looks at the rest when somebody asks.

All replicas count in one folder, so that any of them tells what all have done. What changes by itself, such as the
state of a link, is as old as ``FRESH_S`` at most.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from importlib import metadata
from typing import NamedTuple

from paceline.config.router import VllmNames
from paceline.rounds.counters import OversightCounters, RouterStats, WorkerState
from paceline.router.router import Router
from paceline.runtime.breaker import BreakerState
from paceline.runtime.status import status_of
from paceline.telemetry import metrics
from paceline.telemetry.exposition import exposition, vllm_exposition
from paceline.telemetry.series import Book, Follower, Key, Number
from paceline.types.facts import RequestFact, RoundFact
from paceline.types.messages import TokenSource
from paceline.types.requests import Completed
from paceline.types.workers import Side

log = logging.getLogger(__name__)

FRESH_S = 1.0
LINK_STATES = ("up", "leaving", "down")


class RouterMetrics:
    """One replica's part in them.

    Args:
        vllm: where vLLM's names are told.
    """

    def __init__(self, book: Book, vllm: VllmNames) -> None:
        self._book, self._vllm = book, vllm
        self._router: Router | None = None
        self._models: dict[str, _Model] = {}
        self._drafters: dict[tuple[str, str], _Drafter] = {}
        self._rounds: dict[tuple[str, str, int, int, int, int, TokenSource], int] = {}  # since they were last added up
        self._draft_wait, self._batch_wait, self._verify_wait = (
            book.histogram(metrics.PHASES, phase) for phase in ("draft", "batch", "verify")
        )
        self._missed, self._lost = book.follower(metrics.MISSED_DRAFTS), book.number(metrics.LOST_ROUNDS)
        self._running, self._waiting = book.number(metrics.RUNNING), book.number(metrics.WAITING)
        self._late = book.follower(metrics.LATE_DRAFT_TOKENS)
        self._busy, self._network = book.follower(metrics.ROUTER_TIME), book.follower(metrics.NETWORK_TIME)
        self._reopened = [book.follower(metrics.REOPENED, side) for side in ("verifier", "draft")]
        self._followers: dict[tuple[str, ...], Follower] = {}
        for trouble in ("refused", "alert_lost"):  # from 0, or increase() would miss the first
            book.number(metrics.RULINGS, "guardrails", trouble)
        self._workers: dict[str, _Worker] = {}
        book.number(metrics.BUILD_INFO, "router", metadata.version("paceline")).set(1)

    # Telling --------------------------------------------------------------------------------------------------------

    def pages(self) -> Mapping[str, Callable[[], str]]:
        """What is told, by path."""
        within = self._vllm == "within"
        pages = {"/metrics": partial(self._text, ours=True, theirs=within)}
        if self._vllm == "beside":
            pages["/metrics/vllm"] = partial(self._text, ours=False, theirs=True)
        return pages

    def _text(self, *, ours: bool, theirs: bool) -> str:
        self._look()
        # Other replicas' files, those of dead ones too, have series of workers that are gone.
        current = {None, *self._workers} if self._router is not None else None
        totals = {key: seen for key, seen in self._book.totals().items() if not current or _worker_of(key) in current}
        served = self._router.models() if self._router is not None else ()
        parts = [exposition(metrics.of("router"), totals)] if ours else []
        parts += [vllm_exposition(totals, served[0].model_id if served else "")] if theirs else []
        return "".join(parts)

    # Looking --------------------------------------------------------------------------------------------------------

    def watch(self, router: Router) -> Router:
        """Whose state is looked at from now on; returns it."""
        self._router = router
        return router

    async def keep_fresh(self) -> None:
        """Look every now and then, for other replicas may be asked."""
        while True:
            await asyncio.sleep(FRESH_S)
            try:
                self._look()
            except Exception:
                log.exception("the router's state could not be counted: a bug")

    def _look(self) -> None:
        self._add_up()
        if self._router is None:
            return
        stats: RouterStats = self._router.snapshot()
        counters = stats.rounds
        self._running.set(stats.under_way)
        self._waiting.set(stats.waiting)
        self._missed.follow(counters.missed_drafts)
        self._late.follow(counters.late_draft_tokens)
        self._busy.follow(counters.router_us / 1e6)
        self._network.follow(counters.network_us / 1e6)
        for number, count in zip(self._reopened, (counters.verifier_resyncs, counters.draft_resyncs), strict=True):
            number.follow(count)
        self._look_at_oversight(stats.oversight)
        if gone := self._workers.keys() - {state.address for state in stats.workers}:
            self._workers = {address: each for address, each in self._workers.items() if address not in gone}
            self._book.retire(lambda key: _worker_of(key) in gone)
        for state in stats.workers:
            worker = self._workers.get(state.address)
            if worker is None:
                worker = self._workers[state.address] = _Worker(self._book, state)
            worker.look(state)

    def _look_at_oversight(self, counted: OversightCounters) -> None:
        series: list[tuple[metrics.Metric, tuple[str, ...], int]] = [
            (metrics.AUDIT_RECORDS, ("written",), counted.records_written),
            (metrics.AUDIT_RECORDS, ("dropped",), counted.records_dropped),
            (metrics.UNAUDITED, (), counted.unaudited_answers),
            (metrics.LOST_SPANS, (), counted.spans_lost),
            *((metrics.RULINGS, (rule, event), count) for rule, event, count in counted.rulings),
        ]
        for metric, labels, count in series:
            self._followers.setdefault((metric.name, *labels), self._book.follower(metric, *labels)).follow(count)

    # Hearing --------------------------------------------------------------------------------------------------------

    def answer_ended(self, fact: RequestFact) -> None:
        """A request is over."""
        outcome = fact.outcome
        if isinstance(outcome, Completed):
            how = outcome.finish.reason.name.lower()
        elif isinstance(outcome, Exception):
            how = status_of(outcome).code.name.lower()
        else:
            how = "cancelled"
        self._book.number(metrics.REQUESTS, fact.model, how).add()
        if not fact.model:
            return
        model = self._model(fact.model)
        model.prompt_tokens.add(fact.prompt_tokens)
        if fact.admitted_s is not None:
            model.queue_time.observe(fact.admitted_s)
        if isinstance(outcome, Completed):
            model.duration.observe(fact.lasted_s)

    def round_ended(self, fact: RoundFact) -> None:
        """A round is over. What this costs, every token costs: so rounds of one shape are only counted here, and added
        up when somebody looks."""
        committed, waits = fact.committed, fact.waits
        if committed is None:
            self._lost.add()
            return
        verdict = committed.verdict
        tokens = len(verdict.tokens)
        shape = (  # as in _Shape, which takes longer to make
            verdict.verifier_model_id,
            committed.drafter,
            committed.drafted,
            verdict.verify_len,
            verdict.accepted,
            tokens,
            verdict.sources[-1] if tokens else TokenSource.TARGET_ONLY,
        )
        self._rounds[shape] = self._rounds.get(shape, 0) + 1
        if tokens:
            model = self._model(verdict.verifier_model_id)
            if committed.index:
                model.between.observe(fact.since_s / tokens, tokens)
            else:
                model.first.observe(fact.since_s)
        draft_s, verify_s = waits.draft_us / 1e6, waits.verify_us / 1e6
        if committed.drafted or fact.missed_draft:
            self._draft_wait.observe(draft_s)
        # A sum must not fall by a rounding error.
        self._batch_wait.observe(max(0.0, fact.lasted_s - draft_s - verify_s))
        self._verify_wait.observe(verify_s)

    def _add_up(self) -> None:
        """The rounds since this was last done."""
        rounds, self._rounds = self._rounds, {}
        for seen, times in rounds.items():
            shape = _Shape(*seen)
            self._model(shape.model_id).add(shape, times)
            if shape.drafted:
                self._drafter(shape.model_id, shape.drafter).add(shape, times)

    def _model(self, model_id: str) -> _Model:
        found = self._models.get(model_id)
        if found is None:
            found = self._models[model_id] = _Model(self._book, model_id)
        return found

    def _drafter(self, model_id: str, drafter: str) -> _Drafter:
        found = self._drafters.get((model_id, drafter))
        if found is None:
            found = self._drafters[model_id, drafter] = _Drafter(self._book, model_id, drafter)
        return found


def _worker_of(key: Key) -> str | None:
    """Whom a series is about, if about a worker."""
    name, values = key
    return dict(zip(metrics.METRICS[name].labels, values, strict=True)).get("worker")


class _Shape(NamedTuple):
    """What can be the same in many rounds."""

    model_id: str
    drafter: str
    drafted: int
    verified: int
    accepted: int
    tokens: int  # committed
    last: TokenSource  # of these; all before it are accepted drafts


class _Model:
    """Series of one target."""

    def __init__(self, book: Book, model_id: str) -> None:
        self.duration = book.histogram(metrics.DURATION, model_id)
        self.queue_time = book.histogram(metrics.QUEUE_TIME, model_id)
        self.prompt_tokens = book.number(metrics.PROMPT_TOKENS, model_id)
        self.first = book.histogram(metrics.FIRST_TOKEN, model_id)
        self.between = book.histogram(metrics.INTER_TOKEN, model_id)
        self._verified = book.histogram(metrics.VERIFY_LENGTH, model_id)
        self._sources = {
            source: book.number(metrics.COMMITTED_TOKENS, model_id, source.name.lower()) for source in TokenSource
        }

    def add(self, shape: _Shape, times: int) -> None:
        """So many rounds of this shape."""
        self._verified.observe(shape.verified, times)
        if shape.tokens:
            self._sources[shape.last].add(times)
            self._sources[TokenSource.ACCEPTED].add(times * (shape.tokens - 1))


class _Drafter:
    """Series of one drafter's drafts for one target."""

    def __init__(self, book: Book, model_id: str, drafter: str) -> None:
        self._book, self._labels = book, (model_id, drafter)
        self._rounds = book.number(metrics.VERIFY_ROUNDS, *self._labels)
        self._tokens = book.number(metrics.VERIFY_ROUND_TOKENS, *self._labels)
        fates = ("accepted", "rejected", "unverified")
        self._fates = [book.number(metrics.DRAFT_TOKENS, *self._labels, fate) for fate in fates]
        self._judged: list[tuple[Number, Number]] = []  # accepted and rejected, by position

    def add(self, shape: _Shape, times: int) -> None:
        """So many rounds of this shape, with drafts."""
        accepted, verified = shape.accepted, shape.verified
        for number, count in zip(self._fates, (accepted, verified - accepted, shape.drafted - verified), strict=True):
            number.add(times * count)
        if not verified:
            return
        self._rounds.add(times)
        self._tokens.add(times * shape.tokens)
        for position in range(len(self._judged), verified):
            series = (*self._labels, str(position))
            hits, misses = (
                self._book.number(metrics.JUDGED_POSITIONS, *series, how) for how in ("accepted", "rejected")
            )
            self._judged.append((hits, misses))
        for hits, _ in self._judged[:accepted]:
            hits.add(times)
        if accepted < verified:
            self._judged[accepted][1].add(times)


class _Worker:
    """Series of one worker, as the router sees it."""

    def __init__(self, book: Book, state: WorkerState) -> None:
        side, address = state.side, state.address
        self._states = {each: book.number(metrics.LINKS, side, address, each) for each in LINK_STATES}
        self._sessions = book.number(metrics.LINK_SESSIONS, side, address)
        self._losses = book.follower(metrics.LINK_LOSSES, side, address)
        self._messages = [book.follower(metrics.LINK_MESSAGES, side, address, way) for way in ("sent", "received")]
        self._bytes = [book.follower(metrics.LINK_BYTES, side, address, way) for way in ("sent", "received")]
        self._kv_usage = book.number(metrics.KV_USAGE, address) if side == Side.VERIFIER.value else None
        breakers = [each.value for each in BreakerState] if side == Side.DRAFT.value else []
        self._breakers = {each: book.number(metrics.BREAKERS, address, each) for each in breakers}

    def look(self, state: WorkerState) -> None:
        """How it is now."""
        now = "leaving" if state.leaving else "up" if state.up else "down"
        for name, number in self._states.items():
            number.set(name == now)
        for name, number in self._breakers.items():
            number.set(name == state.breaker)
        if self._kv_usage is not None:
            self._kv_usage.set(state.kv_usage)
        self._sessions.set(state.sessions)
        link = state.link
        self._losses.follow(link.losses)
        counts = (link.messages_sent, link.messages_received, link.bytes_sent, link.bytes_received)
        for follower, count in zip((*self._messages, *self._bytes), counts, strict=True):
            follower.follow(count)
