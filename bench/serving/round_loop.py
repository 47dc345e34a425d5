"""Drives the router's sans-I/O core with stub workers that respond at once, and times it."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from paceline.router.grpc.wire import to_response
from paceline.router.rounds.actions import RoundObserver
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.rounds import Rounds
from paceline.router.rounds.session import SessionSpec
from paceline.router.rounds.workers import Workers
from paceline.types import wire
from paceline.types.messages import (
    DraftResult,
    DraftTask,
    Proposal,
    StepReport,
    Timing,
    TokenSource,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.types.requests import Committed
from paceline.types.workers import DrafterInfo, DraftInfo, Side, VerifierInfo
from paceline.v1 import draft_pb2, verifier_pb2

DRAFT_TOKENS = 4
_VERIFIER_ADDRESS = "verifier"
_DRAFT_ADDRESS = "drafter"
T = TypeVar("T")


class RoundLoop:
    def __init__(self, num_sessions: int, observers: Sequence[RoundObserver] = ()) -> None:
        self.core_s = 0.0  # time spent inside the core
        self.num_rounds = 0  # summed over sessions
        self._num_sessions = num_sessions
        # The messages of the latest round.
        self._draft_tasks: list[DraftTask] = []
        self._draft_results: list[DraftResult] = []
        self._verify_tasks: list[VerifyTask] = []
        self._verify_results: list[VerifyResult] = []
        self._commits: list[Committed] = []

        workers = Workers(draft_deadline_s=1.0, breaker_max_s=1.0)
        self._core = Rounds(RoundPolicy(cohorts=1), workers, observers=observers, traced=False)
        target = VerifierInfo("v", "m", "f", "c", vocab_size=1000, context_length=1 << 20, tokenizer_fingerprint="")
        self._core.verifier_up(_VERIFIER_ADDRESS, target, "r.1", 0.0)
        self._core.draft_worker_up(_DRAFT_ADDRESS, DraftInfo("d", (DrafterInfo("ngram"),), "ngram"), "r.2", 0.0)
        speculation = SpeculationParams(SpeculationMode.FIXED, DRAFT_TOKENS)
        for index in range(num_sessions):
            spec = SessionSpec(f"s-{index:032}", (1, 2, 3), SamplingParams(max_tokens=1 << 19), speculation)
            self._core.submit(spec, target, 0.0)
        for call in self._core.take_actions().opens:
            self._core.opened(call, "v" if call.side is Side.VERIFIER else "d", 0.0)

    def run(self, rounds_per_session: int) -> None:
        now = 0.0
        while self.num_rounds < rounds_per_session * self._num_sessions:
            now += 0.001
            self._advance(now)

    def _advance(self, now: float) -> None:
        actions = self._timed(self._core.take_actions)
        self._commits = [event for _, event in actions.events if isinstance(event, Committed)] or self._commits
        if actions.drafts:
            self._draft_tasks = actions.drafts[_DRAFT_ADDRESS]
            self._draft_results = [
                DraftResult(task.fence, Proposal((5, 6, 7, 8), "ngram", "copies"), Timing(1, 2, 3))
                for task in self._draft_tasks
            ]
            self._timed(lambda: self._core.on_drafts(_DRAFT_ADDRESS, self._draft_results, now))
        elif actions.verifies:
            tasks = self._verify_tasks = actions.verifies[_VERIFIER_ADDRESS]
            self._verify_results = [VerifyResult(task.fence, _verdict(task), Timing(1, 2, 3)) for task in tasks]
            step = StepReport(1, len(tasks), (DRAFT_TOKENS + 1) * len(tasks), 1000)
            self._timed(lambda: self._core.on_verdicts(_VERIFIER_ADDRESS, self._verify_results, step, now))
            self.num_rounds += len(tasks)
        else:
            self._timed(lambda: self._core.tick(now))

    def _timed(self, call: Callable[[], T]) -> T:
        started = time.perf_counter()
        try:
            return call()
        finally:
            self.core_s += time.perf_counter() - started

    def client_message(self) -> bytes:
        """Return the message that a streaming client receives for one round."""
        return to_response(self._commits[0]).SerializeToString()

    def protobuf_s_per_round(self, repeats: int) -> float:
        """Time the router's conversion and serialisation of the latest round's messages, per session."""
        draft_results = [wire.to_draft_result(result).SerializeToString() for result in self._draft_results]
        verify_results = [wire.to_verify_result(result).SerializeToString() for result in self._verify_results]
        started = time.perf_counter()
        for _ in range(repeats):
            wire.to_draft_batch("r", self._draft_tasks).SerializeToString()
            wire.to_verify_batch("r", self._verify_tasks).SerializeToString()
            for data in draft_results:
                wire.from_draft_result(draft_pb2.DraftResult.FromString(data))
            for data in verify_results:
                wire.from_verify_result(verifier_pb2.VerifyResult.FromString(data))
            for commit in self._commits:
                to_response(commit).SerializeToString()
        return (time.perf_counter() - started) / repeats / self._num_sessions


def _verdict(task: VerifyTask) -> Verdict:
    """Accept two draft tokens, if any were proposed."""
    if not task.proposal.tokens:
        return Verdict((9,), (TokenSource.TARGET_ONLY,), 0, 0, "a", verifier_model_id="m")
    sources = (TokenSource.ACCEPTED, TokenSource.ACCEPTED, TokenSource.CORRECTED)
    return Verdict((5, 6, 9), sources, DRAFT_TOKENS, 2, "a b c", verifier_model_id="m")
