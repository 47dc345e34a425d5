"""A router's part in learning: it records the traffic of tenants that opted in, and tries and serves the versions."""

import asyncio
import itertools
import logging
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from paceline.common.files.completions import CapturedCompletion
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.facts import RequestFact, RoundFact
from paceline.common.types.requests import REPLAY_OF, Completed
from paceline.common.types.workers import DraftInfo
from paceline.drafters.versions import traffic
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.state import LearningState
from paceline.router.guardrail_monitor import SYNC_TIMEOUT_S, GuardrailMonitor
from paceline.speculation.guardrails.guardrails import GuardrailDecision
from paceline.speculation.steering import ANY

log = logging.getLogger(__name__)

INTERVAL_S = 0.5
INTERVALS_PER_WRITE = 10
MAX_UNWRITTEN = 128  # responses per write, which is more than a learner can train on
MIN_OUTPUT_TOKENS = 8


class LearningMonitor:
    """Belongs to one event loop. Requests never wait for the folder, and do not notice if it fails."""

    def __init__(self, folder: str, replica: str, guard: GuardrailMonitor) -> None:
        self._folder = LearningFolder(folder)
        self._replica = replica
        self._guard = guard
        self._state = LearningState()
        self._outputs: dict[str, tuple[RequestFact, list[int]]] = {}  # by session id
        self._unwritten: list[tuple[str, CapturedCompletion]] = []  # with their tenants
        self._served: dict[str, Counter[str]] = {}  # rounds and tokens, by version
        self._has_drifted = False
        self._task: asyncio.Task[None] | None = None
        self._warn = RateLimitedLogger(log)

    async def start(self) -> None:
        await self._sync_briefly()
        self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)
            await self._sync_briefly()

    def session_started(self, fact: RequestFact) -> None:
        request = fact.request
        # A replay carries another tenant's text, and a salt asks for isolation within the tenant.
        is_private = REPLAY_OF in request.baggage or request.cache_salt or request.content == "hashes"
        if fact.model == self._state.model_id and self._state.opted_in([request.tenant]) and not is_private:
            self._outputs[fact.session_id] = fact, list(request.resume.committed if request.resume else ())
        else:
            self._outputs.pop(fact.session_id, None)

    def rounds_ended(self, facts: Sequence[RoundFact]) -> None:
        for fact in facts:
            if (committed := fact.committed) is None:
                continue
            verdict = committed.verdict
            if (recording := self._outputs.get(fact.session_id)) and len(recording[1]) < traffic.MAX_OUTPUT_TOKENS:
                recording[1].extend(verdict.tokens)
            if verdict.verify_len and (served := self._served.get(committed.proposer_model_id)) is not None:
                served["rounds"] += 1
                served["tokens"] += len(verdict.tokens)

    def request_ended(self, fact: RequestFact) -> None:
        recording = self._outputs.get(fact.session_id)
        if recording is None or recording[0] is not fact:  # it may have been resumed on another stream
            return
        del self._outputs[fact.session_id]
        tokens, sampling = tuple(recording[1][: traffic.MAX_OUTPUT_TOKENS]), fact.sampling
        if not isinstance(fact.outcome, Completed) or sampling is None or fact.images:  # it cannot replay those
            return
        if len(tokens) >= MIN_OUTPUT_TOKENS and len(self._unwritten) < MAX_UNWRITTEN:
            completion = CapturedCompletion(
                conversation=fact.session_id,
                choice=fact.request.choice,
                turn=0,
                last=True,
                seed=sampling.seed,
                temperature=sampling.temperature,
                prompt=traffic.shortened(fact.prompt),
                tokens=tokens,
                finish=fact.outcome.finish.reason.name.lower(),
            )
            self._unwritten.append((fact.request.tenant, completion))

    def on_decision(self, decision: GuardrailDecision) -> None:
        scope = decision.scope
        self._has_drifted |= decision.event == "fired" and scope.drafter != ANY and scope.model == self._state.model_id

    def status(self, workers: Iterable[DraftInfo]) -> dict[str, Any]:
        status, trial = self._state.status(time.time()), self._guard.guardrails.version_trial
        loaded = Counter(name for worker in workers for name in {version.model_id for version in worker.versions})
        for version in status["versions"]:
            served = self._served[version["model_id"]]
            version["served_tau"] = served["tokens"] / served["rounds"] if served else None
            version["workers"] = loaded[version["model_id"]]
        return status | {"canary": trial.summary() if trial and trial.export().arms else ""}

    async def _run(self) -> None:
        for count in itertools.count(1):
            await asyncio.sleep(INTERVAL_S)
            await self._sync(with_traffic=count % INTERVALS_PER_WRITE == 0)

    async def _sync_briefly(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(SYNC_TIMEOUT_S):
                await self._sync(with_traffic=True)

    async def _sync(self, *, with_traffic: bool) -> None:
        try:
            self._adopt(await asyncio.to_thread(self._folder.read))
            await self._share_trial()
            if self._has_drifted:
                await asyncio.to_thread(self._folder.drift_alert.touch)
                self._has_drifted = False
            if with_traffic and self._unwritten:
                responses, self._unwritten = self._unwritten, []
                await asyncio.to_thread(self._write, responses, self._state)
        except Exception as error:  # noqa: BLE001  # if the loop ended, a withdrawn version would serve on
            bug = None if isinstance(error, OSError | InvalidRequest) else error
            self._warn("learning: cannot use %s: %s", self._folder.root, error, cause=bug)

    def _adopt(self, state: LearningState) -> None:
        self._state, canary = state, state.newest("canary")
        self._served = {version.model_id: self._served.get(version.model_id, Counter()) for version in state.versions}
        offers = tuple(map(state.offer, state.live))
        self._guard.guardrails.offer(offers, state.offer(canary) if canary else None, state.canary_share)

    async def _share_trial(self) -> None:
        """Merge before steering, so that a restarted router does not serve a canary that has already lost."""
        trial = self._guard.guardrails.version_trial
        if trial is None:
            self._guard.schedule_steering()
            return
        candidate = trial.canary.candidate
        stored = await asyncio.to_thread(lambda: list(self._folder.read_trials(candidate)))
        for state in stored:
            trial.merge(state)
        self._guard.schedule_steering()
        if (merged := trial.export()) not in stored:
            await asyncio.to_thread(self._folder.write_trial, candidate, self._replica, merged)

    def _write(self, responses: list[tuple[str, CapturedCompletion]], state: LearningState) -> None:
        for tenant in {owner for owner, _ in responses if state.opted_in([owner])}:
            own = [completion for owner, completion in responses if owner == tenant]
            traffic.write_traffic(self._folder.traffic, tenant, own)
        traffic.prune_traffic(self._folder.traffic, state.max_traffic_bytes)
