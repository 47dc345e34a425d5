"""The verifier's sessions: fencing, committed tokens and stop conditions. No I/O, clock or threads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile

from paceline.engine.interface import EngineInfo, SliceResult
from paceline.sampling.acceptance import agree
from paceline.sampling.logits_processors import LogitsProcessor
from paceline.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import NO_CHAIN, Chain, DraftBuffer
from paceline.speculation.draft_scheduler import DraftOffer
from paceline.text.output_processor import OutputProcessor
from paceline.types.draft_tree import pack_fractions
from paceline.types.errors import InvalidRequest
from paceline.types.facts import StepPart
from paceline.types.messages import (
    GRAMMAR,
    HEAD,
    Draft,
    Fence,
    PrefixDigest,
    Proposal,
    Proposer,
    Resync,
    ResyncReason,
    SessionOpen,
    SparseDistribution,
    Timing,
    TokenLogprobs,
    TokenSource,
    Verdict,
    VerifyTask,
)
from paceline.types.wire.common import EncodedLogprobs, to_logprobs
from paceline.v1 import common_pb2
from paceline.verifier.credit import Credit

MIN_TOKEN_BUDGET = 2  # one decode token and one prefill token
UNKNOWN_DRAFT = NO_TOKEN - 1  # equals no sample
PREEMPT_IDLE_S = 1.0  # a session without a round for this long has a slow client, and is preempted first


@dataclass(frozen=True, slots=True)
class Fresh:
    """The round continues exactly the tokens that the verifier holds, so it may run."""


@dataclass(frozen=True, slots=True)
class Repeat:
    """The round has already run, so its verdict is sent again."""

    verdict: Verdict


FRESH = Fresh()


class SessionLedger:
    """The committed tokens and last verdict of one lease, against which rounds are fenced (docs/design/protocol.md).

    Invariant: ``tokens`` starts with ``opening.tokens`` and never shrinks. ``digest`` covers all that have a verdict.
    """

    __slots__ = ("_digest", "_last", "opening", "tokens")

    def __init__(self, opening: SessionOpen) -> None:
        assert 0 < opening.prompt_len <= len(opening.tokens), opening
        self.opening = opening
        self.tokens = list(opening.tokens)
        self._digest = PrefixDigest(opening.tokens)
        self._last: tuple[Fence, Verdict] | None = None

    @property
    def session_id(self) -> str:
        return self.opening.session_id

    @property
    def lease_epoch(self) -> int:
        return self.opening.lease_epoch

    @property
    def num_output_tokens(self) -> int:
        """The count includes output tokens committed under earlier leases."""
        return len(self.tokens) - self.opening.prompt_len

    @property
    def digest(self) -> bytes:
        return self._digest.value

    @property
    def last_round_id(self) -> int | None:
        return self._last[0].round_id + self._last[1].num_rounds - 1 if self._last else None

    def admit(self, fence: Fence, incarnation: str) -> Fresh | Repeat | Resync:
        """Check a fence against this ledger and the verifier's ``incarnation``. A Resync asks the router to reopen."""
        assert fence.session_id == self.session_id, (fence, self.session_id)
        if fence.lease_epoch > self.lease_epoch and fence.incarnation == incarnation:
            return Resync(ResyncReason.UNKNOWN_SESSION)  # that lease was never opened here, or was lost
        if self._last is not None and fence == self._last[0]:
            return Repeat(self._last[1])
        reason = self._mismatch(fence, incarnation)
        return FRESH if reason is None else Resync(reason, len(self.tokens))

    def fence_after(self, last: Fence, num_rounds: int) -> Fence:
        """Return the fence of the round that follows the last committed one."""
        round_id, digest = last.round_id + num_rounds, self._digest.value
        return Fence(last.session_id, last.incarnation, last.lease_epoch, round_id, len(self.tokens), digest)

    def commit(self, fence: Fence, verdict: Verdict) -> None:
        """Record a verdict. If it merges rounds, ``tokens`` already has those of all but the last."""
        assert fence.base_len + verdict.num_rounds - 1 == len(self.tokens), (fence, len(self.tokens))
        assert self._last is None or fence.round_id > self._last[0].round_id, (fence, self._last)
        self.tokens[fence.base_len :] = verdict.tokens
        self._digest.extend(verdict.tokens)
        self._last = (fence, verdict)

    def _mismatch(self, fence: Fence, incarnation: str) -> ResyncReason | None:
        last_id = self.last_round_id
        if fence.incarnation != incarnation:
            return ResyncReason.OTHER_INCARNATION
        if fence.lease_epoch < self.lease_epoch:
            return ResyncReason.STALE_LEASE
        if last_id is not None and fence.round_id <= last_id:  # includes the last id reused with another prefix
            return ResyncReason.OLD_ROUND
        if fence.base_len != len(self.tokens) or fence.prefix_digest != self.digest:
            return ResyncReason.PREFIX_MISMATCH
        return None


def unknown_session_resync(fence: Fence, incarnation: str) -> Resync:
    restarted = fence.incarnation != incarnation
    return Resync(ResyncReason.OTHER_INCARNATION if restarted else ResyncReason.UNKNOWN_SESSION)


@dataclass(slots=True)
class PendingRound:
    """A round that was submitted and has no result yet."""

    task: VerifyTask
    drafts: tuple[int, ...]
    arrived_s: float
    credit: Credit
    drafter: str = ""  # GRAMMAR or HEAD, if the drafts are not the proposal's
    chain: Chain = NO_CHAIN  # set if the drafts come from the session's buffer
    max_head_drafts: int = 0
    started_s: float | None = None  # start of its first step
    step_s: float = 0.0  # total time in steps
    may_merge: bool = False  # it yields one token and nothing else
    num_held: int = 0  # rounds from the fence's on that have run, and will share the next one's verdict
    held_text: str = ""

    @property
    def fence(self) -> Fence:
        return self.task.fence

    @property
    def from_grammar(self) -> bool:
        return self.drafter == GRAMMAR

    @property
    def is_last_on_credit(self) -> bool:
        return self.task.fence.round_id + self.num_held >= self.credit.last_round

    def begin_step(self, now: float) -> None:
        if self.started_s is None:
            self.started_s = now

    def end_step(self, duration_s: float) -> None:
        self.step_s += duration_s

    def hold(self, text: str) -> None:
        self.num_held += 1
        self.held_text += text

    def use_head_drafts(self, accepted: Sequence[int], num_drafts: int) -> None:
        """Record that the step verified the head's drafts. The rejected ones never leave the device."""
        self.drafts = (*accepted, *(UNKNOWN_DRAFT,) * (num_drafts - len(accepted)))
        self.drafter = HEAD

    def timing(self, now: float) -> Timing:
        started_s = now if self.started_s is None else self.started_s
        return _timing(self.arrived_s, started_s, self.step_s, now)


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
        self.running = False  # whether it holds KV pages
        self.num_computed_tokens = 0
        self.num_reserved_tokens = 0  # KV positions that follow-up steps may fill
        self.num_cached_tokens = 0  # prefix cache hits at admission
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

    def mark_reserved(self, num_tokens: int) -> None:
        self.num_reserved_tokens = num_tokens

    def preempt(self) -> None:
        self.running = False
        self.num_preempted_tokens = self.num_computed_tokens
        self.num_computed_tokens = 0
        self.num_reserved_tokens = 0
        if self.prompt_logprobs is not None:
            self.prompt_logprobs = []

    def begin_round(self, task: VerifyTask, credit: Credit, now: float, info: EngineInfo, max_drafts: int) -> None:
        """Take the drafts from the task, or else from the buffer, or else from the grammar."""
        proposal = task.proposal
        if proposal.tokens:
            chain = NO_CHAIN
            drafts = self.usable_drafts(proposal, max_drafts=max_drafts, vocab_size=info.vocab_size)
        else:
            chain = self.buffer.chain(self.ledger.tokens)
            drafts = self.usable_chain(chain) if chain.length else ()
        forced = () if drafts else self.grammar_drafts(max_drafts=max_drafts)
        max_head_drafts = 0
        if info.head is not None:
            max_head_drafts = min(credit.max_head_drafts, max_drafts, self.output.remaining - 1)
        may_merge = (
            not proposal.tokens
            and not drafts
            and not max_head_drafts
            and self.logits_processor is None
            and self.ledger.opening.sampling.logprobs is None
            and self.ledger.last_round_id is not None
        )
        self.round = PendingRound(
            task,
            drafts or forced,
            now,
            credit,
            GRAMMAR if forced else "",
            chain if drafts else NO_CHAIN,
            max_head_drafts,
            may_merge=may_merge,
        )

    def end_round(self) -> None:
        self.round = None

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

    def usable_chain(self, chain: Chain) -> tuple[int, ...]:
        """Cut a chain from the buffer to the output limit and the grammar."""
        drafts = chain.drafts[: max(0, self.output.remaining - 1)]
        return drafts if self.logits_processor is None else drafts[: self.logits_processor.num_valid_tokens(drafts)]

    def grammar_drafts(self, *, max_drafts: int) -> tuple[int, ...]:
        """Return the tokens that the grammar forces next, as drafts for a round that has none."""
        if self.logits_processor is None:
            return ()
        return tuple(self.logits_processor.forced(())[: max(0, min(max_drafts, self.output.remaining - 1))])

    def draft_offer(self, pending: PendingRound) -> DraftOffer:
        """Describe a round's drafts for the scheduler. Tokens that a grammar forces are always verified."""
        if pending.from_grammar:
            return DraftOffer(len(pending.drafts), forced=True)
        task = pending.task
        confidence = task.proposal.confidence if task.trimmable else ()
        return DraftOffer(len(pending.drafts), confidence or pending.chain.path.confidence)

    def drafts_to_judge(self, pending: PendingRound) -> tuple[Draft, ...]:
        """Return a round's drafts, in rejection mode each with the distribution that it was sampled from."""
        if not self.ledger.opening.sampling.rejects:
            return tuple(map(Draft, pending.drafts))
        if pending.from_grammar:
            return tuple(Draft(token, SparseDistribution((token,), (1.0,))) for token in pending.drafts)
        return tuple(map(Draft, pending.drafts, pending.task.proposal.distributions))

    def advance_prefill(self, num_tokens: int, result: SliceResult) -> None:
        """Record a prefill chunk that was not the last, or raise its error."""
        if result.error is not None:
            raise result.error
        self.num_computed_tokens += num_tokens
        if self.prompt_logprobs is not None:
            self.prompt_logprobs += to_logprobs(result.scores.prompt)

    def commit(self, pending: PendingRound, num_drafts: int, result: SliceResult, model_id: str) -> Verdict | Resync:
        """Decide acceptance, and commit the target's samples until the output ends or no token is allowed.

        Raises the slice's error if that leaves nothing to commit.
        """
        drafts = pending.drafts[:num_drafts]
        agreement = agree(drafts, result.samples)
        candidates = agreement.tokens[:-1] if agreement.tokens[-1] == NO_TOKEN else agreement.tokens
        if not candidates:
            if result.error is not None:
                raise result.error
            return Resync(ResyncReason.DEAD_END, len(self.ledger.tokens))
        text, num_committed = self.output.extend(candidates)
        prompt_len = self.ledger.opening.prompt_len
        prompt_logprobs: Sequence[TokenLogprobs] = result.scores.prompt
        if self.prompt_logprobs:
            prompt_logprobs = EncodedLogprobs([*self.prompt_logprobs, *to_logprobs(prompt_logprobs)])
        chain = pending.chain if drafts and not pending.drafter else NO_CHAIN
        verdict = Verdict(
            tokens=agreement.tokens[:num_committed],
            sources=agreement.sources[:num_committed],
            verify_len=len(drafts),
            accepted=agreement.accepted,
            text=text,
            finish=self.output.finish,
            verifier_model_id=model_id,
            logprobs=result.scores.samples[:num_committed],
            prompt_logprobs=prompt_logprobs,
            lossy=any(result.relaxed[:num_committed]),
            drafter=pending.drafter,
            tree_id=chain.tree_id,
            tree_proposer=chain.proposer,
            proposer=Proposer(chain.path.drafter, chain.path.proposer_model_id),
            confidences=pack_fractions(chain.path.confidence[: len(drafts)]),
            cached=min(self.num_cached_tokens, prompt_len) if len(self.ledger.tokens) == prompt_len else 0,
        )
        self.prompt_logprobs = None
        # Accepted drafts are already in the KV cache; the corrected or bonus token is not. Until the output ends, the
        # last token is the next round's input, even if it is an accepted draft before a dead end.
        num_kept = num_committed - 1 if verdict.finish is None else min(num_committed, agreement.accepted)
        self.num_computed_tokens = len(self.ledger.tokens) + num_kept
        self.ledger.commit(pending.fence, verdict)
        if self.logits_processor is not None:
            self.logits_processor.commit(verdict.tokens)
        return verdict

    def commit_merged(self, pending: PendingRound, token: int, model_id: str, *, hold: bool) -> Verdict | None:
        """Commit a round that ``may_merge``. With ``hold``, it gets no verdict yet unless the output ends."""
        tokens = self.ledger.tokens
        text = self.output.push(token)
        self.num_computed_tokens = len(tokens)
        if hold and self.output.finish is None:
            tokens.append(token)
            pending.hold(text)
            return None
        merged = (*tokens[pending.fence.base_len :], token)
        sources = (TokenSource.TARGET_ONLY,) * len(merged)
        verdict = Verdict(merged, sources, 0, 0, pending.held_text + text, self.output.finish, model_id)
        self.ledger.commit(pending.fence, verdict)
        return verdict

    def trace_part(self, pending: PendingRound, num_rows: int, verdict: Verdict | None) -> StepPart:
        opening = self.ledger.opening
        return StepPart(
            trace=pending.task.trace,
            session_id=self.session_id,
            request_id=opening.request_id,
            tenant=opening.tenant,
            round_id=pending.fence.round_id,
            rows=num_rows,
            verify_len=verdict.verify_len if verdict else 0,
            accepted=verdict.accepted if verdict else 0,
            tokens=verdict.tokens if verdict else (),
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
    max_itl_s: float = 0.0  # see PrefillPacer

    def __post_init__(self) -> None:
        if self.step_tokens < MIN_TOKEN_BUDGET:
            raise InvalidRequest("step_tokens", expected=f"{MIN_TOKEN_BUDGET} or more", got=self.step_tokens)

    @property
    def max_open_sessions(self) -> int:
        """A session has one round at a time, so ``max_queue`` also bounds the sessions."""
        return min(self.max_sessions, self.max_queue)
