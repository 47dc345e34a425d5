"""Start-up checks and timings of a ``RoundEngine``.

A broken injection of drafts changes no text: the engine only stops accepting them. The probe therefore decodes without
drafts, and then requires that the same tokens are accepted as drafts.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from itertools import count

from paceline.engine.round_engine import BatchResult, EngineFailed, Round, RoundBatch, RoundEngine, RoundResult
from paceline.speculation.draft_buffer import DraftBuffer
from paceline.speculation.draft_scheduler import DraftOffer
from paceline.types.draft_tree import DraftTree, Paths
from paceline.types.messages import Proposal, SessionOpen
from paceline.types.params import MAX_LOGPROBS, SamplingParams

PROMPT_TOKENS = 12
# At this temperature the noise picks the token, so tokens vary for any model and rounding almost never changes one.
NOISY_TEMPERATURE = 100.0
NUM_SEEDS = 3
MAX_PREFILL_STEPS = 64
TIMING_BUDGET_S = 3.0  # larger batches are skipped once it is spent; the router learns their cost while serving
TIMED_BATCH_SIZES = (4, 16, 64)
TIMED_STEPS = 3  # the fastest counts, since the first may compile a kernel
AHEAD_STEPS = 4
MAX_LOGPROB_ERROR = 0.1  # both runs have the same shapes, so they hardly differ in rounding
MAX_ROUNDING_RATIO = 4.0  # of a step's logprob error to the largest in the step before

_request_ids = count(-1, -1)  # a verifier's ids are not negative


class _Session:
    def __init__(self, params: SamplingParams, prompt: Sequence[int], output: Sequence[int] = ()) -> None:
        self.request_id = next(_request_ids)
        self.tokens = [*prompt, *output]
        # Each has its own tenant, so that none reuses another's KV cache.
        self.opening = SessionOpen("", 0, "", tuple(self.tokens), len(prompt), params, tenant=f"\0{self.request_id}")


def _step(engine: RoundEngine, sessions: Sequence[_Session], drafts: Sequence[int] = ()) -> BatchResult:
    step = engine.step(RoundBatch(0, [Round(item.request_id, item.opening, item.tokens, drafts) for item in sessions]))
    for result in step.results:
        if result.error is not None:
            raise EngineFailed(f"a request of the start-up probe failed with {result.error!r}") from result.error
        sessions[result.round_index].tokens += result.tokens
    return step


def _run_round(engine: RoundEngine, session: _Session, drafts: Sequence[int] = ()) -> RoundResult:
    for _ in range(MAX_PREFILL_STEPS):
        for result in _step(engine, [session], drafts).results:
            if result.tokens:
                return result
    raise EngineFailed(f"a request of the start-up probe did not run within {MAX_PREFILL_STEPS} steps")


def _close(engine: RoundEngine, sessions: Sequence[_Session]) -> None:
    engine.step(RoundBatch(0, (), [session.request_id for session in sessions]))


def _prompt(engine: RoundEngine, seed: int) -> list[int]:
    return random.Random(seed).choices(range(engine.info.vocab_size), k=PROMPT_TOKENS)  # noqa: S311


def probe(engine: RoundEngine) -> bool:
    """Return whether a position's logprobs are bitwise the same alone, among K + 1 rows and at the end of a prefill.

    Raises EngineFailed if correct drafts are not accepted.
    """
    num_drafts = min(engine.max_draft_tokens, engine.info.context_length - PROMPT_TOKENS - 2)
    for seed in range(NUM_SEEDS):
        params = SamplingParams(NOISY_TEMPERATURE, seed=seed, max_tokens=num_drafts + 2, logprobs=MAX_LOGPROBS)
        prompt = _prompt(engine, seed)
        plain = _Session(params, prompt)
        expected = [_run_round(engine, plain).scores.samples[0] for _ in range(num_drafts + 2)]
        output = plain.tokens[len(prompt) :]
        _close(engine, [plain])
        drafted = _Session(params, prompt)
        _run_round(engine, drafted)
        verified = _run_round(engine, drafted, output[1:-1])
        _close(engine, [drafted])
        if drafted.tokens == plain.tokens:
            resumed = _Session(params, prompt, output[:-1])
            prefilled = _run_round(engine, resumed)
            _close(engine, [resumed])
            return list(verified.scores.samples) == expected[1:] and prefilled.scores.samples[0] == expected[-1]
    raise EngineFailed(
        f"the engine accepted {len(verified.tokens) - 1} of {num_drafts} correct drafts in the start-up probe, "
        "so speculation would only slow it down"
    )


def check_state_after_drafts(engine: RoundEngine) -> None:
    """Raise EngineFailed unless a step without drafts continues from the last of K accepted drafts.

    A recurrent layer has a state for each draft token. A narrower step that takes the wrong one changes the text.
    """
    num_drafts = min(engine.max_draft_tokens, engine.info.context_length - PROMPT_TOKENS - 3)
    if not any(_keeps_state(engine, num_drafts, seed) for seed in range(NUM_SEEDS)):
        raise EngineFailed(
            f"in the start-up probe, the step after {num_drafts} accepted drafts had other logprobs than in plain "
            "decoding, so speculation would change the text; serve this model with the native engine or plain vLLM"
        )


def _keeps_state(engine: RoundEngine, num_drafts: int, seed: int) -> bool:
    """The two runs have different shapes, so the verified rows show how much of an error is rounding."""
    params = SamplingParams(NOISY_TEMPERATURE, seed=seed, max_tokens=num_drafts + 3, logprobs=MAX_LOGPROBS)
    plain = _Session(params, _prompt(engine, seed))
    expected = [_run_round(engine, plain).scores.samples[0] for _ in range(num_drafts + 3)]
    _close(engine, [plain])
    drafted = _Session(params, _prompt(engine, seed))
    rounds = [_run_round(engine, drafted, drafts) for drafts in ((), plain.tokens[PROMPT_TOKENS + 1 : -2], ())]
    _close(engine, [drafted])
    if drafted.tokens != plain.tokens:
        return False
    samples = [sample for result in rounds for sample in result.scores.samples]
    *rounding, error = (abs(ours.logprob - theirs.logprob) for ours, theirs in zip(samples, expected, strict=True))
    return error <= max(MAX_LOGPROB_ERROR, MAX_ROUNDING_RATIO * max(rounding))


def runs_ahead_correctly(engine: RoundEngine) -> bool:
    """Return whether steps that are launched behind rejected drafts give the logprobs of the same steps in turn.

    The host counts drafts in flight as accepted, so an attention backend that trusts its lengths reads stale keys.
    """
    if engine.info.context_length < PROMPT_TOKENS + AHEAD_STEPS + 2 * (engine.max_draft_tokens + 1):
        return False
    pairs = zip(_logprobs_after_rejections(engine, False), _logprobs_after_rejections(engine, True), strict=False)
    return all(abs(in_turn - ahead) <= MAX_LOGPROB_ERROR for in_turn, ahead in pairs)


def _logprobs_after_rejections(engine: RoundEngine, continues: bool) -> list[float]:
    """Two requests verify different numbers of wrong drafts."""
    params = SamplingParams(NOISY_TEMPERATURE, max_tokens=engine.info.context_length - PROMPT_TOKENS, logprobs=0)
    sessions = [_Session(params, _prompt(engine, seed)) for seed in range(2)]
    logprobs: tuple[list[float], ...] = [], []
    for _ in range(AHEAD_STEPS):
        rounds = [
            Round(item.request_id, item.opening, item.tokens, drafts, continues=continues, buffer=_zeros(item, drafts))
            for item, drafts in zip(sessions, ((0,) * engine.max_draft_tokens, (0,)), strict=True)
        ]
        for result in engine.step(RoundBatch(0, rounds, select=_longest_then_one)).results:
            sessions[result.round_index].tokens += result.tokens
            logprobs[result.round_index].extend(sample.logprob for sample in result.scores.samples)
    _close(engine, sessions)
    return [value for values in logprobs for value in values[:AHEAD_STEPS]]


def _zeros(session: _Session, drafts: Sequence[int]) -> DraftBuffer:
    """Return a path with as many drafts again for the next round."""
    length = 2 * len(drafts) + 1
    path = Paths.of(Proposal((0,) * length, confidence=(1.0,) * length), len(drafts))
    buffer = DraftBuffer(max_drafts=len(drafts), vocab_size=1)
    buffer.replace(1, DraftTree(len(session.tokens), (path,)))
    return buffer


def _longest_then_one(offers: Sequence[DraftOffer], widths: Sequence[int]) -> list[int]:
    return [1 if index else offer.num_tokens for index, offer in enumerate(offers)]


def measure_costs(engine: RoundEngine, budget_s: float = TIMING_BUDGET_S) -> tuple[tuple[int, float], ...]:
    """Time greedy steps: one request without drafts, and batches with K drafts per request."""
    deadline_s = time.monotonic() + budget_s
    num_rows = engine.max_draft_tokens + 1
    max_len = PROMPT_TOKENS + 2 + TIMED_STEPS * num_rows
    params = SamplingParams(0.0, max_tokens=max_len - PROMPT_TOKENS)
    costs: dict[int, float] = {}
    for num_requests, num_drafts in ((1, 0), (1, num_rows - 1), *((size, num_rows - 1) for size in TIMED_BATCH_SIZES)):
        if max_len > engine.info.context_length or (num_requests > 1 and time.monotonic() > deadline_s):
            break
        sessions = [_Session(params, _prompt(engine, index)) for index in range(num_requests)]
        fits = sum(bool(result.tokens) for result in _step(engine, sessions).results) == num_requests
        for _ in range(TIMED_STEPS if fits else 0):
            step = _step(engine, sessions, sessions[0].tokens[:1] * num_drafts)
            if rows := step.num_decode_rows:
                costs[rows] = min(step.duration_s, costs.get(rows, step.duration_s))
        _close(engine, sessions)
    return tuple(sorted(costs.items()))
