"""Drives the router's sans-I/O core with stub workers that respond at once, to produce sample rounds for observers."""

from collections.abc import Sequence

from paceline.common.types.messages import (
    DraftResult,
    Proposal,
    StepReport,
    Timing,
    TokenSource,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.common.types.workers import DrafterInfo, DraftInfo, Side, VerifierInfo
from paceline.router.rounds.actions import RoundObserver
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.rounds import Rounds
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.rounds.workers.table import Workers

DRAFT_TOKENS = 4
_VERIFIER_ADDRESS = "verifier"
_DRAFT_ADDRESS = "drafter"


class RoundLoop:
    def __init__(self, num_sessions: int, observers: Sequence[RoundObserver] = ()) -> None:
        self._num_rounds = 0  # summed over sessions
        self._num_sessions = num_sessions
        workers = Workers(draft_deadline_s=1.0, breaker_max_s=1.0)
        self._core = Rounds(RoundPolicy(), workers, observers=observers, traced=False)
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
        while self._num_rounds < rounds_per_session * self._num_sessions:
            now += 0.001
            self._advance(now)

    def _advance(self, now: float) -> None:
        actions = self._core.take_actions()
        if actions.drafts:
            draft_tasks = actions.drafts[_DRAFT_ADDRESS]
            draft_results = [
                DraftResult(task.fence, Proposal((5, 6, 7, 8), "ngram", "copies"), Timing(1, 2, 3))
                for task in draft_tasks
            ]
            self._core.on_drafts(_DRAFT_ADDRESS, draft_results, now)
        elif actions.verifies:
            tasks = actions.verifies[_VERIFIER_ADDRESS]
            verify_results = [VerifyResult(task.fence, _verdict(task), Timing(1, 2, 3)) for task in tasks]
            step = StepReport(1, len(tasks), (DRAFT_TOKENS + 1) * len(tasks), 1000)
            self._core.on_verdicts(_VERIFIER_ADDRESS, verify_results, step, now)
            self._num_rounds += len(tasks)
        else:
            self._core.tick(now)


def _verdict(task: VerifyTask) -> Verdict:
    """Accept two draft tokens, if any were proposed."""
    if not task.proposal.tokens:
        return Verdict((9,), (TokenSource.TARGET_ONLY,), 0, 0, "a", verifier_model_id="m")
    sources = (TokenSource.ACCEPTED, TokenSource.ACCEPTED, TokenSource.CORRECTED)
    return Verdict((5, 6, 9), sources, DRAFT_TOKENS, 2, "a b c", verifier_model_id="m")
