"""Start-up checks of a ``RoundEngine``.

A broken injection of drafts changes no text: the engine only stops accepting them. The probe therefore decodes without
drafts, and then requires that the same tokens are accepted as drafts.
"""

import random
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from paceline.common.types.draft_tree import Paths
from paceline.common.types.messages import NO_PROPOSER, Proposal, TokenLogprobs
from paceline.common.types.params import MAX_LOGPROBS, SamplingParams
from paceline.engine.round_engine import (
    BatchResult,
    BatchUpdate,
    EngineFailed,
    Grant,
    NewRequest,
    OutputDetails,
    RoundEngine,
    SelectDrafts,
)
from paceline.speculation.draft_buffer import TreeRow
from paceline.speculation.step_shape import RowOffer

PROMPT_TOKENS = 12
# At this temperature the noise picks the token, so tokens vary for any model and rounding almost never changes one.
NOISY_TEMPERATURE = 100.0
NUM_SEEDS = 3
MAX_PREFILL_STEPS = 64
MAX_PROBED_DRAFTS = 7  # each costs a plain step
AHEAD_STEPS = 4
MAX_LOGPROB_ERROR = 0.1  # both runs have the same shapes, so they hardly differ in rounding
MAX_ROUNDING_RATIO = 4.0  # of a step's logprob error to the largest in the step before

_request_ids = count(-1, -1)  # a verifier's ids are not negative


class ProbeSession:
    """``samples`` has the logprobs of the tokens that the engine has added."""

    def __init__(
        self, engine: RoundEngine, params: SamplingParams, prompt: Sequence[int], output: Sequence[int] = ()
    ) -> None:
        self.request_id = next(_request_ids)
        self.tokens = [*prompt, *output]
        self.samples: list[TokenLogprobs] = []
        self.num_outputs = 0
        self.max_len = len(prompt) + params.max_tokens
        scope = f"\0{self.request_id}"  # so that none reuses another's KV cache
        params = replace(params, ignore_eos=True)
        request = NewRequest(self.request_id, self.tokens, len(prompt), params, cache_scope=scope, has_fixed_k=True)
        engine.update(BatchUpdate(added=[request]))

    def grant(self, drafts: Sequence[int] = (), num_outputs: int = 1) -> Grant:
        return Grant(self.request_id, self.num_outputs + num_outputs, position=len(self.tokens), drafts=tuple(drafts))


def probe_step(
    engine: RoundEngine, sessions: Sequence[ProbeSession], select: SelectDrafts | None = None
) -> BatchResult:
    step = engine.step(select=select)
    for failure in step.failures.values():
        raise EngineFailed(f"a request of the start-up probe failed with {failure}")
    by_id = {session.request_id: session for session in sessions}
    for request_id, tokens in zip(step.request_ids, step.tokens, strict=True):
        session = by_id[request_id]
        num_kept = session.max_len - len(session.tokens)  # accepted fillers may exceed it
        session.tokens += tokens[:num_kept]
        session.samples += step.details.get(request_id, OutputDetails()).scores.samples[:num_kept]
        session.num_outputs += bool(tokens)
    return step


def _run_round(engine: RoundEngine, session: ProbeSession, drafts: Sequence[int] = ()) -> None:
    if len(session.tokens) == session.max_len:
        return
    grant = session.grant(drafts)
    engine.update(BatchUpdate(grants=[grant]))
    for _ in range(MAX_PREFILL_STEPS):
        probe_step(engine, [session])
        if session.num_outputs == grant.max_outputs:
            return
    raise EngineFailed(f"a request of the start-up probe did not run within {MAX_PREFILL_STEPS} steps")


def _decode(
    engine: RoundEngine, params: SamplingParams, prompt: Sequence[int], rounds: Sequence[Sequence[int]]
) -> ProbeSession:
    """Run a request for one round with each of these drafts."""
    session = ProbeSession(engine, params, prompt)
    for drafts in rounds:
        _run_round(engine, session, drafts)
    close_sessions(engine, [session])
    return session


def close_sessions(engine: RoundEngine, sessions: Sequence[ProbeSession]) -> None:
    engine.update(BatchUpdate(closed=[session.request_id for session in sessions]))
    engine.step()


def random_prompt(engine: RoundEngine, seed: int) -> list[int]:
    return random.Random(seed).choices(range(engine.info.vocab_size), k=PROMPT_TOKENS)  # noqa: S311


def probe(engine: RoundEngine) -> bool:
    """Return whether a position's logprobs are bitwise the same alone, among K + 1 rows and at the end of a prefill.

    Raises EngineFailed if correct drafts are not accepted.
    """
    num_drafts = min(engine.max_draft_tokens, MAX_PROBED_DRAFTS, engine.info.context_length - PROMPT_TOKENS - 2)
    for seed in range(NUM_SEEDS):
        params = SamplingParams(NOISY_TEMPERATURE, seed=seed, max_tokens=num_drafts + 2, logprobs=MAX_LOGPROBS)
        prompt = random_prompt(engine, seed)
        plain = _decode(engine, params, prompt, [()] * params.max_tokens)
        output = plain.tokens[len(prompt) :]
        drafted = _decode(engine, params, prompt, [(), output[1:-1]])
        if drafted.tokens == plain.tokens:
            resumed = ProbeSession(engine, params, prompt, output[:-1])
            _run_round(engine, resumed)
            close_sessions(engine, [resumed])
            return drafted.samples[1:] == plain.samples[1:] and resumed.samples == plain.samples[-1:]
    raise EngineFailed(
        f"the engine accepted {len(drafted.samples) - 2} of {num_drafts} correct drafts in the start-up probe, "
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
    prompt = random_prompt(engine, seed)
    plain = _decode(engine, params, prompt, [()] * params.max_tokens)
    drafted = _decode(engine, params, prompt, [(), plain.tokens[PROMPT_TOKENS + 1 : -2], ()])
    if drafted.tokens != plain.tokens:
        return False
    pairs = zip(drafted.samples, plain.samples, strict=True)
    *rounding, error = (abs(ours.logprob - theirs.logprob) for ours, theirs in pairs)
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
    sessions = [ProbeSession(engine, params, random_prompt(engine, seed)) for seed in range(2)]
    counts = (engine.max_draft_tokens, 1)
    for _ in range(AHEAD_STEPS):
        grants = [item.grant((0,) * count, 1 + continues) for item, count in zip(sessions, counts, strict=True)]
        trees = [(item.request_id, [_zeros(item, count)]) for item, count in zip(sessions, counts, strict=True)]
        engine.update(BatchUpdate(grants=grants, trees=trees))
        probe_step(engine, sessions, _longest_then_one)
    close_sessions(engine, sessions)
    return [sample.logprob for session in sessions for sample in session.samples[:AHEAD_STEPS]]


def _zeros(session: ProbeSession, num_drafts: int) -> TreeRow:
    """Return a path with as many drafts again for the next round."""
    length = 2 * num_drafts + 1
    path = Paths.of(Proposal((0,) * length, confidence=(1.0,) * length))
    return TreeRow(1, len(session.tokens), NO_PROPOSER, num_drafts, path.tokens, path.confidences)


def _longest_then_one(offers: Sequence[RowOffer], widths: Sequence[int]) -> list[int]:
    return [1 if index else offer.num_tokens for index, offer in enumerate(offers)]
