"""The verifier's sessions: their rounds, drafts and commits. No I/O, clock or threads."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile

from paceline.common.types.draft_tree import FRACTIONS
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.facts import StepPart
from paceline.common.types.messages import (
    EMPTY_PROPOSAL,
    GRAMMAR,
    Draft,
    Fence,
    Proposal,
    Resync,
    ResyncReason,
    SessionOpen,
    SparseDistribution,
    Timing,
    TokenLogprobs,
    Verdict,
    VerifyTask,
    round_trace,
    token_sources,
)
from paceline.common.types.wire.common import EncodedLogprobs, to_logprobs
from paceline.engine.interface import SliceResult
from paceline.engine.sampling.acceptance import count_accepted
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.engine.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import NO_CHAIN, Chain, DraftBuffer
from paceline.text.output_processor import OutputProcessor
from paceline.v1 import common_pb2
from paceline.verifier.credit import Credit
from paceline.verifier.ledger import SessionLedger

MIN_TOKEN_BUDGET = 2  # one decode token and one prefill token
UNKNOWN_DRAFT = NO_TOKEN - 1  # equals no sample
PREEMPT_IDLE_S = 1.0  # a session without a round for this long has a slow client, and is preempted first
NO_DETAILS = SliceResult(())  # of a slice that returned only samples


class PendingRound:
    """A round that has no result yet. A task creates it, and it becomes each further round of that task's credit."""

    __slots__ = (
        "arrived_s",
        "chain",
        "credit",
        "drafter",
        "drafts",
        "fence",
        "is_traced",
        "proposal",
        "started_s",
        "step_s",
        "trace",
        "trimmable",
    )

    def __init__(self, task: VerifyTask, now: float) -> None:
        self.fence = task.fence
        self.credit = Credit(task)
        self.proposal = task.proposal
        self.trimmable = task.trimmable
        self.trace = task.trace
        self.is_traced = task.trace.is_sampled
        self.drafts: tuple[int, ...] = ()
        self.drafter = ""  # GRAMMAR, HEAD or NGRAM, if the drafts are neither the proposal's nor the chain's
        self.chain = NO_CHAIN  # set if the drafts come from the session's buffer
        self.arrived_s = now
        self.started_s: float | None = None  # start of its first step
        self.step_s = 0.0  # total time in steps

    @property
    def from_grammar(self) -> bool:
        return self.drafter == GRAMMAR

    @property
    def is_last_on_credit(self) -> bool:
        return self.fence.round_id >= self.credit.last_round

    @property
    def confidence(self) -> Sequence[float]:
        """Of the drafts, if the scheduler may trim them."""
        if self.chain.drafts:
            return [FRACTIONS[value] for value in self.chain.confidences]
        return self.proposal.confidence if self.trimmable and not self.drafter else ()

    def advance(self, ledger: SessionLedger, chain: Chain, now: float) -> None:
        """Become the round after the committed one. Its fence has no digest; see ``SessionLedger.with_digest``."""
        last = self.fence
        round_id = last.round_id + 1
        self.fence = Fence(last.session_id, last.incarnation, last.lease_epoch, round_id, len(ledger.tokens), b"")
        if self.is_traced and self.credit.round_spans:
            self.trace = round_trace(self.trace, 1)
        self.proposal = EMPTY_PROPOSAL
        self.drafts = chain.drafts
        self.drafter = ""
        self.chain = chain
        self.arrived_s = now
        self.started_s = None
        self.step_s = 0.0

    def end_step(self, started_s: float, duration_s: float, now: float) -> Timing:
        """Add a step to the round's times, and return them."""
        if self.started_s is None:
            self.started_s = started_s
        self.step_s += duration_s
        return _timing(self.arrived_s, self.started_s, self.step_s, now)

    def use_chain(self, chain: Chain) -> None:
        """Record that the engine chose the drafts."""
        self.drafts = chain.drafts
        self.chain = chain

    def use_forced_drafts(self, drafts: tuple[int, ...]) -> None:
        """Record that the engine took the drafts from the grammar."""
        self.drafts = drafts
        self.drafter = GRAMMAR

    def use_engine_drafts(self, drafter: str, accepted: Sequence[int], num_drafts: int) -> None:
        """Record that the step verified drafts that the device made. The rejected ones never leave it."""
        self.drafts = (*accepted, *(UNKNOWN_DRAFT,) * (num_drafts - len(accepted)))
        self.drafter = drafter
        self.chain = NO_CHAIN


@lru_cache(maxsize=1)  # the rounds of a step usually share their times
def _timing(arrived_s: float, started_s: float, step_s: float, now: float) -> Timing:
    return Timing(to_us(started_s - arrived_s), to_us(step_s), to_us(now - arrived_s))


class VerifierSession:
    """The verifier's state for one lease of a session.

    Invariants: ``num_computed_tokens`` is 0 without KV pages, and below ``len(ledger.tokens)`` until the output ends,
    because the last token is the next round's input. ``output`` and ``logits_processor`` reflect ``ledger.tokens``.
    ``prompt_logprobs``, unless None, covers ``tokens[1 : num_computed_tokens + 1]``.
    """

    __slots__ = (
        "arrival_index",
        "buffer",
        "cache_load_s",
        "image_wait_s",
        "is_open",
        "last_active_s",
        "ledger",
        "logits_processor",
        "num_cached_tokens",
        "num_computed_tokens",
        "num_preempted_tokens",
        "num_reserved_tokens",
        "output",
        "prompt_logprobs",
        "round",
        "router_id",
        "running",
        "session_id",
    )

    def __init__(
        self,
        opening: SessionOpen,
        output: OutputProcessor,
        buffer: DraftBuffer,
        *,
        arrival_index: int,
        now: float,
        logits_processor: LogitsProcessor | None = None,
    ) -> None:
        self.ledger = SessionLedger(opening)
        self.session_id = opening.session_id
        self.router_id = opening.router_id
        self.output = output
        self.buffer = buffer
        self.logits_processor = logits_processor
        self.arrival_index = arrival_index
        self.is_open = True
        self.running = False  # whether it holds KV pages
        self.num_computed_tokens = 0
        self.num_reserved_tokens = 0  # KV positions that follow-up steps may fill
        self.num_cached_tokens = 0  # prefix cache hits at admission
        self.cache_load_s: float | None = 0.0  # None once a result has reported it
        self.image_wait_s: float | None = None  # set once it has waited for the vision tower
        self.num_preempted_tokens = 0  # num_computed_tokens at preemption
        # None if they were not requested or have been reported.
        self.prompt_logprobs: list[common_pb2.TokenLogprobs] | None = [] if wants_prompt_logprobs(opening) else None
        self.last_active_s = now
        self.round: PendingRound | None = None

    @property
    def num_uncomputed_tokens(self) -> int:
        return len(self.ledger.tokens) - self.num_computed_tokens

    def touch(self, now: float) -> None:
        self.last_active_s = now

    def report_cache_load(self, timing: Timing) -> Timing:
        """Complete the times of the lease's first round."""
        cache_load_us = to_us(self.cache_load_s or 0.0)
        self.cache_load_s = None
        return Timing(
            timing.queue_us, timing.step_us, timing.residence_us, cache_load_us, to_us(self.image_wait_s or 0.0)
        )

    def admit(self, num_cached_tokens: int) -> int:
        """Record that it holds KV pages, and return how many tokens it must recompute after a preemption."""
        num_recomputed = max(0, self.num_preempted_tokens - num_cached_tokens)
        self.running = True
        self.num_cached_tokens = num_cached_tokens
        self.num_computed_tokens = num_cached_tokens
        self.num_preempted_tokens = 0
        return num_recomputed

    def mark_running(self, num_cached_tokens: int | None) -> None:
        """Replaces ``admit`` if the engine manages the KV pages itself. It reports its cache hits only once."""
        self.running = True
        if num_cached_tokens is not None:
            self.num_cached_tokens = num_cached_tokens

    def preempt(self) -> None:
        self.running = False
        self.num_preempted_tokens = self.num_computed_tokens
        self.num_computed_tokens = 0
        self.num_reserved_tokens = 0
        if self.prompt_logprobs is not None:
            self.prompt_logprobs = []

    def choose_drafts(self, pending: PendingRound, max_drafts: int, vocab_size: int) -> None:
        """Take a round's drafts from its task, or else from the buffer, or else from the grammar."""
        if pending.proposal.tokens:
            chain = NO_CHAIN
            drafts = self.usable_drafts(pending.proposal, max_drafts=max_drafts, vocab_size=vocab_size)
        else:
            chain = self.buffer.chain(self.ledger.tokens, (), self.output.remaining - 1)
            drafts = chain.drafts
            if drafts and self.logits_processor is not None:
                drafts = drafts[: self.logits_processor.num_valid_tokens(drafts)]
        forced: tuple[int, ...] = ()
        if not drafts and self.logits_processor is not None:
            forced = tuple(self.logits_processor.forced(())[: max(0, min(max_drafts, self.output.remaining - 1))])
        pending.drafts = drafts or forced
        pending.drafter = GRAMMAR if forced else ""
        pending.chain = chain if drafts else NO_CHAIN

    def usable_drafts(self, proposal: Proposal, *, max_drafts: int, vocab_size: int) -> tuple[int, ...]:
        """Cut a proposal to what could be committed: within the output limit, the vocabulary and the grammar.

        In rejection mode, whether a draft is verified must not depend on its value. An impossible token is therefore
        judged like any other, and only the drafts after an out-of-vocabulary token, which has no embedding, are cut.
        That mode cannot use drafts that lack their distributions.
        """
        max_drafts = max(0, min(max_drafts, self.output.remaining - 1))
        num_known = sum(1 for _ in takewhile(lambda token: token < vocab_size, proposal.tokens[:max_drafts]))
        if not self.ledger.opening.sampling.rejects:
            drafts = proposal.tokens[:num_known]
            num_allowed = num_known if self.logits_processor is None else self.logits_processor.num_valid_tokens(drafts)
            return drafts[:num_allowed]
        return proposal.tokens[: min(num_known + 1, max_drafts, len(proposal.distributions))]

    def drafts_to_judge(self, pending: PendingRound) -> tuple[Draft, ...]:
        """Return a round's drafts, in rejection mode each with the distribution that it was sampled from."""
        if not self.ledger.opening.sampling.rejects:
            return tuple(map(Draft, pending.drafts))
        if pending.from_grammar:
            return tuple(Draft(token, SparseDistribution((token,), (1.0,))) for token in pending.drafts)
        return tuple(map(Draft, pending.drafts, pending.proposal.distributions))

    def advance_prefill(self, num_tokens: int, result: SliceResult) -> None:
        """Record a prefill chunk that was not the last, or raise its error."""
        if result.error is not None:
            raise result.error
        self.num_computed_tokens += num_tokens
        if self.prompt_logprobs is not None:
            self.prompt_logprobs += to_logprobs(result.scores.prompt)

    def commit(
        self, pending: PendingRound, num_drafts: int, samples: tuple[int, ...], details: SliceResult, model_id: str
    ) -> Verdict | Resync:
        """Decide acceptance, and commit the target's samples until the output ends or no token is allowed.

        The samples after a rejected draft are never read. Raises the slice's error if there is nothing to commit.
        """
        ledger = self.ledger
        base_len = len(ledger.tokens)
        if not samples or samples[0] == NO_TOKEN:
            if details.error is not None:
                raise details.error
            return Resync(ResyncReason.DEAD_END, base_len)
        accepted = count_accepted(pending.drafts[:num_drafts], samples) if num_drafts else 0
        num_sampled = accepted if samples[accepted] == NO_TOKEN else accepted + 1
        text, num_committed = self.output.extend(samples[:num_sampled])
        prompt_len = ledger.opening.prompt_len
        prompt_logprobs: Sequence[TokenLogprobs] = details.scores.prompt
        if self.prompt_logprobs:
            prompt_logprobs = EncodedLogprobs([*self.prompt_logprobs, *to_logprobs(prompt_logprobs)])
        chain = pending.chain if num_drafts else NO_CHAIN
        tokens = samples[:num_committed]
        sources = token_sources(num_drafts, accepted)[:num_committed]
        logprobs = details.scores.samples[:num_committed]
        lossy = True in details.relaxed[:num_committed]
        cached = min(self.num_cached_tokens, prompt_len) if base_len == prompt_len else 0
        verdict = Verdict(  # keywords would double the time that this takes
            tokens,
            sources,
            num_drafts,
            accepted,
            text,
            self.output.finish,
            model_id,
            logprobs,
            prompt_logprobs,
            lossy,
            pending.drafter,
            cached,
            chain.row.tree_id,
            chain.row.proposer,
            chain.confidences[:num_drafts],
        )
        self.prompt_logprobs = None
        # Accepted drafts are already in the KV cache; the corrected or bonus token is not. Until the output ends, the
        # last token is the next round's input, even if it is an accepted draft before a dead end.
        num_kept = num_committed - 1 if verdict.finish is None else min(num_committed, accepted)
        self.num_computed_tokens = base_len + num_kept
        ledger.commit(pending.fence, verdict)
        if self.logits_processor is not None:
            self.logits_processor.commit(verdict.tokens)
        return verdict

    def trace_part(self, pending: PendingRound, num_rows: int, verdict: Verdict | None) -> StepPart:
        opening = self.ledger.opening
        return StepPart(
            trace=pending.trace,
            session_id=self.session_id,
            request_id=opening.request_id,
            tenant=opening.tenant,
            round_id=pending.fence.round_id,
            rows=num_rows,
            verify_len=verdict.verify_len if verdict else 0,
            accepted=verdict.accepted if verdict else 0,
            reused=self.num_cached_tokens,
        )

    def check_integrity(self) -> None:
        ledger = self.ledger
        num_tokens = len(ledger.tokens)
        num_computed = self.num_computed_tokens
        prompt_len = ledger.opening.prompt_len
        state = f"{self.session_id}: {num_computed=} {num_tokens=} {prompt_len=} {self.running=}"
        assert 0 <= num_computed <= num_tokens, state
        assert self.running or num_computed == 0, state
        assert num_computed < num_tokens or self.output.finish is not None, state
        if (logprobs := self.prompt_logprobs) is not None:
            assert len(logprobs) == min(num_computed, prompt_len - 1), f"{state} {len(logprobs)=}"
        assert self.output.committed == ledger.num_output_tokens, f"{state}: output has {self.output.committed} tokens"
        assert ledger.num_output_tokens <= ledger.opening.sampling.max_tokens, f"{state}: {ledger.opening.sampling}"
        assert self.output.finish is None or self.round is None, f"{state}: a round after {self.output.finish}"


def wants_prompt_logprobs(opening: SessionOpen) -> bool:
    """Return whether the first verdict reports prompt logprobs. A resumed request has already received them."""
    return opening.sampling.prompt_logprobs is not None and len(opening.tokens) == opening.prompt_len


def to_us(seconds: float) -> int:
    return round(seconds * 1e6) if seconds > 0 else 0


@dataclass(frozen=True, slots=True)
class VerifierLimits:
    max_sessions: int = 256
    max_queue: int = 1024
    step_tokens: int = 256  # the token budget of a step
    max_draft_tokens: int = 32
    session_ttl_s: float = 300.0
    share_prefixes: bool = True  # enables the prefix cache
    max_itl_s: float = 0.0  # see PrefillLimiter

    def __post_init__(self) -> None:
        if self.step_tokens < MIN_TOKEN_BUDGET:
            raise InvalidRequest("step_tokens", expected=f"{MIN_TOKEN_BUDGET} or more", got=self.step_tokens)

    @property
    def max_open_sessions(self) -> int:
        """A session has one round at a time, so ``max_queue`` also bounds the sessions."""
        return min(self.max_sessions, self.max_queue)
