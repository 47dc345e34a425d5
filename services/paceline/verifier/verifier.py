"""The verifier: who may take a round, what the next step is, what it commits. No I/O, no clock, no threads.

    open ─▶ session ─▶ submit(round) ─▶ plan ─▶ (the engine runs the step) ─▶ complete ─▶ verdicts
                 ▲          │ repeat, resync: answered at once     │
                 └──────────┴── release, drop_router, expire ◀─────┘ fail: the step's sessions have to be re-opened

Whatever goes wrong with one session, in the engine or here, ends that session alone: it is dropped, nobody shares what
it computed, and its round is answered with a resync of the reason FAILED.

Between ``plan`` and ``complete`` or ``fail`` a step is under way and everything else may be called. KV space changes
hands in ``plan`` alone (see ``SessionTable``), but for that of sessions outside the step, which may be given back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from typing import NamedTuple, Protocol

from paceline.engine.interface import EngineInfo, KvRequest, Slice, SliceResult, StepPlan, StepResult
from paceline.nouns.errors import InvalidRequest, Overloaded, StaleLease, Unavailable, Unsupported
from paceline.nouns.facts import StepPart
from paceline.nouns.messages import (
    GRAMMAR,
    NO_TRACE,
    Draft,
    Fence,
    PrefixDigest,
    Proposal,
    Resync,
    ResyncReason,
    SessionOpen,
    SparseDistribution,
    StepReport,
    Timing,
    TokenLogprobs,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.rounds.cost import CostCurve
from paceline.runtime.apart import panics_as_errors
from paceline.sampling.acceptance import agree
from paceline.sampling.sampler import NOTHING
from paceline.sampling.shaping import GrammarState, Shaping, shaping_of
from paceline.text.answer import Answer, Detokenizer, resume
from paceline.verifier.feeds import Feeds
from paceline.verifier.schedule import MIN_STEP_TOKENS, FairQueue, PromptPace, Share, allot

# Fencing --------------------------------------------------------------------------------------------------------------
# Which rounds a session may take, see DESIGN.md, section 5.
#
# Fence ──admit──▶ Fresh            run the round
#               ├▶ Repeat(verdict)  the round ran already: the same answer again
#               └▶ Resync(reason)   sender and worker disagree about the session: it has to be opened again


@dataclass(frozen=True, slots=True)
class Fresh:
    """The round continues exactly what the worker holds."""


@dataclass(frozen=True, slots=True)
class Repeat:
    """The round was answered before."""

    verdict: Verdict


FRESH = Fresh()


class SessionLedger:
    """The committed tokens of one lease of a session, and its last verdict.

    Invariant: ``tokens`` starts with ``opening.tokens`` and grows only by ``commit``; ``digest`` is theirs.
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
    def committed(self) -> int:
        """Output tokens so far, those it was opened with included."""
        return len(self.tokens) - self.opening.prompt_len

    @property
    def digest(self) -> bytes:
        """PrefixDigest over ``tokens``."""
        return self._digest.value

    @property
    def last_round_id(self) -> int | None:
        """The last round committed in this lease."""
        return self._last[0].round_id if self._last else None

    def admit(self, fence: Fence, incarnation: str) -> Fresh | Repeat | Resync:
        """Whether a round may run. ``incarnation`` is the worker's own."""
        assert fence.session_id == self.session_id, (fence, self.session_id)
        if fence.lease_epoch > self.lease_epoch and fence.incarnation == incarnation:
            return Resync(ResyncReason.UNKNOWN_SESSION)  # a lease that was never opened here, or got lost
        if self._last is not None and fence == self._last[0]:
            return Repeat(self._last[1])
        reason = self._mismatch(fence, incarnation)
        return FRESH if reason is None else Resync(reason, len(self.tokens))

    def commit(self, fence: Fence, verdict: Verdict) -> None:
        """Append what a fresh round committed."""
        assert fence.base_len == len(self.tokens), (fence, len(self.tokens))
        assert self._last is None or fence.round_id > self._last[0].round_id, (fence, self._last)
        self.tokens += verdict.tokens
        self._digest.extend(verdict.tokens)
        self._last = (fence, verdict)

    def _mismatch(self, fence: Fence, incarnation: str) -> ResyncReason | None:
        last = self.last_round_id
        if fence.incarnation != incarnation:
            return ResyncReason.OTHER_INCARNATION
        if fence.lease_epoch < self.lease_epoch:
            return ResyncReason.STALE_LEASE
        if last is not None and fence.round_id <= last:  # an equal id over another prefix is a used one
            return ResyncReason.OLD_ROUND
        if fence.base_len != len(self.tokens) or fence.prefix_digest != self.digest:
            return ResyncReason.PREFIX_MISMATCH
        return None


def unknown(fence: Fence, incarnation: str) -> Resync:
    """The answer to a round of a session the worker doesn't hold."""
    other = fence.incarnation != incarnation
    return Resync(ResyncReason.OTHER_INCARNATION if other else ResyncReason.UNKNOWN_SESSION)


# Sessions -------------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Round:
    """A round that was taken and is not answered yet. Times in seconds."""

    task: VerifyTask
    drafts: tuple[Draft, ...]  # those of the proposal that may be verified, or the verifier's own
    arrived_s: float
    own: bool = False  # the drafts are what the grammar forces
    started_s: float | None = None  # its first step's start
    step_s: float = 0.0  # spent in steps so far

    @property
    def fence(self) -> Fence:
        return self.task.fence

    def timing(self, now: float) -> Timing:
        """Where the round's time went, if it is answered now."""
        started = now if self.started_s is None else self.started_s
        return Timing(_us(started - self.arrived_s), _us(self.step_s), _us(now - self.arrived_s))


class VerifierSession:
    """The verifier's half of a lease.

    Invariants: ``0 <= kv_len <= len(tokens)``, and below it while the answer goes on, because the last token is fed by
    the round after it; ``answer`` and ``shaping`` are what ``ledger.tokens`` make of them. Without KV space ``kv_len``
    is 0. While the prompt's log probabilities are wanted, those of ``tokens[1 : kv_len + 1]`` are there.
    """

    __slots__ = (
        "answer", "computed", "kv_len", "ledger", "number", "prompt_logprobs", "reused", "round", "running", "shaping",
        "touched_s",
    )  # fmt: skip

    def __init__(
        self, opening: SessionOpen, answer: Answer, *, number: int, now: float, shaping: Shaping | None = None
    ) -> None:
        self.ledger = SessionLedger(opening)
        self.answer = answer
        self.shaping = shaping
        self.number = number  # sessions opened before it
        self.running = False  # whether it has KV space
        self.kv_len = self.reused = 0  # reused: tokens that were in the KV state when it was let in
        self.computed = 0  # tokens that were in its KV state when it was preempted
        # As far as they are known; None if they are not wanted (any more).
        self.prompt_logprobs: list[TokenLogprobs] | None = [] if wants_prompt_logprobs(opening) else None
        self.touched_s = now
        self.round: Round | None = None

    @property
    def session_id(self) -> str:
        return self.ledger.session_id

    @property
    def router_id(self) -> str:
        return self.ledger.opening.router_id

    @property
    def missing(self) -> int:
        """Tokens that are not in the KV state."""
        return len(self.ledger.tokens) - self.kv_len

    def usable(self, proposal: Proposal, *, most: int, vocab_size: int) -> tuple[Draft, ...]:
        """The draft tokens worth verifying: no more than could be committed, none the target doesn't know or that its
        grammar forbids, for it samples none of those.

        In rejection mode, whether a draft is verified must not depend on it: one that cannot come is judged like any
        other, and those after one that the target doesn't know, which it has no row for, are left out. Without the
        distributions drafts were drawn from, they are no use.
        """
        room = max(0, min(most, self.answer.remaining - 1))
        known = sum(1 for _ in takewhile(lambda token: token < vocab_size, proposal.tokens[:room]))
        if not self.ledger.opening.sampling.rejects:
            drafts = proposal.tokens[:known]
            fitting = known if self.shaping is None else self.shaping.fitting(drafts)
            return tuple(Draft(token) for token in drafts[:fitting])
        pairs = zip(proposal.tokens, proposal.distributions, strict=bool(proposal.distributions))
        return tuple(Draft(token, q) for token, q in pairs)[: min(known + 1, room)]

    def forced(self, *, most: int) -> tuple[Draft, ...]:
        """The verifier's own drafts, for a proposal that leaves it none: what the grammar leaves no choice about."""
        if self.shaping is None:
            return ()
        tokens = self.shaping.forced(())[: max(0, min(most, self.answer.remaining - 1))]
        if not self.ledger.opening.sampling.rejects:
            return tuple(Draft(token) for token in tokens)
        return tuple(Draft(token, SparseDistribution((token,), (1.0,))) for token in tokens)

    def slice(self, share: Share, vocab_size: int) -> Slice:
        """The session's rows in a step."""
        assert self.round is not None
        opening, start = self.ledger.opening, self.kv_len
        drafts = self.round.drafts[: share.drafts]
        judged = opening.sampling.rejects or opening.sampling.relaxed_acceptance is not None
        # A draft the target doesn't know is never accepted, so that what follows it is of no interest.
        fed = tuple(draft.token if draft.token < vocab_size else 0 for draft in drafts)
        return Slice(
            session_id=self.session_id,
            start=start,
            tokens=tuple(self.ledger.tokens[start : start + share.rows]) + fed,
            samples=share.drafts + 1 if share.caught_up else 0,
            sampling=opening.sampling,
            prompt_len=opening.prompt_len,
            choice=opening.choice,
            shaping=self.shaping.rows(fed) if self.shaping and share.caught_up else (),
            logprobs=opening.sampling.logprobs,
            scored=self._scored(share.rows),
            scored_likeliest=opening.sampling.prompt_logprobs or 0,
            drafts=drafts if judged else (),
        )

    def _scored(self, rows: int) -> tuple[int, ...]:
        """The tokens of the prompt that follow the next rows, if their log probabilities are wanted."""
        if self.prompt_logprobs is None:
            return ()
        end = min(self.kv_len + rows + 1, self.ledger.opening.prompt_len)
        return tuple(self.ledger.tokens[self.kv_len + 1 : end])

    def catch_up(self, rows: int, drawn: SliceResult) -> None:
        """A step fed ``rows`` of the missing tokens, and sampled nothing. Raises what went wrong with them."""
        if drawn.error is not None:
            raise drawn.error
        self.kv_len += rows
        if self.prompt_logprobs is not None:
            self.prompt_logprobs += drawn.scores.prompt

    def commit(self, served: Round, verified: int, drawn: SliceResult, model_id: str) -> Verdict | Resync:
        """Decide acceptance and commit the target's samples, up to the answer's end, or to where nothing may follow.

        Raises what went wrong with the rows, if that leaves nothing to commit.
        """
        agreement = agree([draft.token for draft in served.drafts[:verified]], drawn.samples)
        scores = drawn.scores
        possible = agreement.tokens[:-1] if agreement.tokens[-1] == NOTHING else agreement.tokens
        if not possible:
            if drawn.error is not None:
                raise drawn.error
            return Resync(ResyncReason.DEAD_END, len(self.ledger.tokens))
        text, count = [], 0
        for token in possible:
            text.append(self.answer.push(token))
            count += 1
            if self.answer.finish is not None:
                break
        prompt_len = self.ledger.opening.prompt_len
        verdict = Verdict(
            tokens=agreement.tokens[:count],
            sources=agreement.sources[:count],
            verify_len=verified,
            accepted=agreement.accepted,
            text="".join(text),
            finish=self.answer.finish,
            verifier_model_id=model_id,
            logprobs=scores.samples[:count],
            prompt_logprobs=(*(self.prompt_logprobs or ()), *scores.prompt),
            lossy=any(drawn.relaxed[:count]),
            drafter=GRAMMAR if served.own else "",
            cached=min(self.reused, prompt_len) if len(self.ledger.tokens) == prompt_len else 0,
        )
        self.prompt_logprobs = None
        # Accepted drafts are in the KV state already; the corrected or bonus token is not. While the answer goes on,
        # the last token is fed by the next round, even an accepted one that nothing may follow.
        fed = count - 1 if verdict.finish is None else min(count, agreement.accepted)
        self.kv_len = len(self.ledger.tokens) + fed
        self.ledger.commit(served.fence, verdict)
        if self.shaping is not None:
            self.shaping.commit(verdict.tokens)
        return verdict

    def part(self, served: Round, share: Share, verdict: Verdict | None) -> StepPart:
        """What tracing is told of the round's part in a step."""
        opening = self.ledger.opening
        return StepPart(
            trace=served.task.trace,
            session_id=self.session_id,
            request_id=opening.request_id,
            tenant=opening.tenant,
            round_id=served.fence.round_id,
            rows=share.total,
            verify_len=verdict.verify_len if verdict else 0,
            accepted=verdict.accepted if verdict else 0,
            tokens=verdict.tokens if verdict else (),
            reused=self.reused,
        )

    def check_integrity(self) -> None:
        """Assert the invariants, printing all terms."""
        ledger, answer = self.ledger, self.answer
        length, prompt_len = len(ledger.tokens), ledger.opening.prompt_len
        known = self.prompt_logprobs
        terms = f"{self.session_id}: kv {self.kv_len}, tokens {length}, prompt {prompt_len}, running {self.running}"
        assert 0 <= self.kv_len <= length, terms
        assert self.running or self.kv_len == 0, terms
        assert self.kv_len < length or answer.finish is not None, terms
        assert known is None or len(known) == min(self.kv_len, prompt_len - 1), (
            f"{terms}: {len(known)} log probabilities"
        )
        assert answer.committed == ledger.committed, f"{terms}: answer {answer.committed}, ledger {ledger.committed}"
        assert ledger.committed <= ledger.opening.sampling.max_tokens, f"{terms}: {ledger.opening.sampling}"
        assert answer.finish is None or self.round is None, f"{terms}: a round after {answer.finish}"


def wants_prompt_logprobs(opening: SessionOpen) -> bool:
    """Whether the first verdict reports them: not of an answer that has begun, whose caller has them already."""
    return opening.sampling.prompt_logprobs is not None and len(opening.tokens) == opening.prompt_len


def _us(seconds: float) -> int:
    return max(0, round(seconds * 1e6))


# KV space -------------------------------------------------------------------------------------------------------------
# A session has KV space for the tokens there are, not for all that may come: so more run at once than would fit at full
# length. It is given and taken in ``plan``, when no step is under way.
#
#                let in: there is room for its tokens, and for those running to go on for a while
#     WAITING ───────────────────────────────────────────────────────────────────────────────────▶ RUNNING
#        ▲                                                                                            │
#        └── preempted: one that came before it needs room for its next tokens, or it has been idle ──┘
#
# A preempted session keeps everything else: tokens, sampler, lease, the round under way and its place in line. What it
# had computed can be found by whoever has the same prefix, itself first of all, until somebody needs that room; the
# rest is computed again, to the same bits. So nobody can tell but by the clock.
#
# The first to have come is never preempted for others, and one that would not fit alone is refused when it is opened:
# so the first always gets to its end, and with it everybody.


RETRY_FULL_S = 1.0  # somebody's answer has to end first
AHEAD = 64  # tokens that all who run should be able to go on for when another is let in
IDLE_S = 1.0  # who asked for nothing for so long is preempted first: its client reads slowly


class KvSpace(Protocol):
    """The part of an Engine the verifier calls itself."""

    def admit(self, request: KvRequest) -> int | None: ...

    def reserve(self, session_id: str, max_len: int) -> bool: ...

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None: ...

    def free(self, session_id: str, *, keep: bool = True, over: bool = True) -> None: ...

    @property
    def kv_held(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Limits:
    """What a verifier takes on at most. A session has one round at a time, so max_queue bounds sessions too."""

    max_sessions: int = 256
    max_queue: int = 1024
    step_tokens: int = 256
    max_draft_tokens: int = 32
    session_ttl_s: float = 300.0
    share_prefixes: bool = True  # False: every session computes all of its tokens
    answer_gap_s: float = 0.0  # see PromptPace

    def __post_init__(self) -> None:
        if self.step_tokens < MIN_STEP_TOKENS:
            raise InvalidRequest("step_tokens", expected=f"{MIN_STEP_TOKENS} or more", got=self.step_tokens)

    @property
    def sessions(self) -> int:
        """Sessions open at once."""
        return min(self.max_sessions, self.max_queue)


class SessionTable:
    """All sessions of one target, and who of them has KV space.

    Args:
        kv: where KV space is reserved and freed.
        detokenizer: makes one for what follows a prompt.
        preempted: is told the ids of sessions that lose their KV space.
    """

    def __init__(
        self,
        kv: KvSpace,
        info: EngineInfo,
        limits: Limits,
        detokenizer: Callable[[Sequence[int]], Detokenizer],
        preempted: Callable[[str], None],
    ) -> None:
        self._kv, self._info, self._limits = kv, info, limits
        self._detokenizer, self._preempted = detokenizer, preempted
        self._sessions: dict[str, VerifierSession] = {}
        self._opened = 0  # sessions so far
        self._pinned: frozenset[str] = frozenset()  # ids in the step under way
        self._leaving: dict[str, bool] = {}  # pinned ones whose KV space is to be freed -> whether they are over
        self.preemptions = self.recomputed = 0  # recomputed: tokens that preempted sessions had to compute again

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[VerifierSession]:
        return iter(self._sessions.values())

    def get(self, session_id: str) -> VerifierSession | None:
        """A session held, or None."""
        return self._sessions.get(session_id)

    def open(self, opening: SessionOpen, now: float, grammar: GrammarState | None = None) -> VerifierSession | None:
        """Take a session on, or over from an older lease, with that one's place in line. It waits for KV space.

        Opening the same lease again with the same content changes nothing.

        Args:
            grammar: where the answer stands in its grammar, after the committed tokens.

        Returns:
            The session of the older lease, which is no longer held.

        Raises:
            InvalidRequest: the session can never run here.
            StaleLease: it is held under a newer lease epoch, or under this one with another content.
            Unavailable: it wants another numerics class.
            Overloaded: as many sessions are held as may be.
        """
        held = self._sessions.get(opening.session_id)
        if held is not None and opening.lease_epoch <= held.ledger.lease_epoch:
            _require_same(held.ledger.opening, opening)
            held.touched_s = now
            return None
        self._check(opening, grammar)
        if held is None and len(self._sessions) >= self._limits.sessions:
            message = f"the target holds {self._limits.sessions} sessions, as many as it may"
            raise Overloaded(message, retry_after_s=RETRY_FULL_S)
        answer = resume(
            opening.sampling,
            opening.tokens[: opening.prompt_len],
            opening.tokens[opening.prompt_len :],
            context_length=self._info.context_length,
            eos=self._info.eos_token_ids,
            detokenizer=self._detokenizer,
        )
        shaping = shaping_of(
            opening.sampling, opening.tokens, prompt_len=opening.prompt_len, vocab_size=self._info.vocab_size,
            eos=self._info.eos_token_ids, grammar=grammar,
        )  # fmt: skip
        number = self._opened if held is None else held.number
        self._opened += 1
        if held is not None:
            self._free(held, over=False)
        self._sessions[opening.session_id] = VerifierSession(opening, answer, number=number, now=now, shaping=shaping)
        return held

    def publish(self, session: VerifierSession) -> None:
        """Let others share what a session has committed so far."""
        self._kv.publish(session.session_id, session.ledger.tokens, session.kv_len)

    def drop(self, session: VerifierSession, *, broken: bool = False) -> None:
        """Forget a session and give its KV space back, as soon as that may be done.

        ``broken``: its KV state may be wrong, so nobody shall share it.
        """
        assert self._sessions[session.session_id] is session, session.session_id
        del self._sessions[session.session_id]
        self._free(session, keep=not broken)

    def pin(self, session_ids: Collection[str]) -> None:
        """A step begins."""
        assert not self._pinned, sorted(self._pinned)
        self._pinned = frozenset(session_ids)

    def unpin(self, *, broken: bool = False) -> None:
        """The step is over; ``broken``: it failed."""
        self._pinned = frozenset()
        for session_id, over in self._leaving.items():
            self._kv.free(session_id, keep=not broken, over=over)
        self._leaving.clear()

    def keep_running(self, asking: Sequence[str], now: float) -> None:
        """Make room for the tokens of those who ask and run, at the cost of whoever came last."""
        for session in map(self._sessions.__getitem__, asking):
            while session.running and not self._kv.reserve(session.session_id, len(session.ledger.tokens)):
                self._preempt(self._idle(now) or max(self._running(), key=lambda each: each.number))

    def room_for(self, session: VerifierSession, drafts: int) -> int:
        """How many drafts there is room for after a session's tokens: all or none, and nobody is preempted for them."""
        return drafts if self._kv.reserve(session.session_id, len(session.ledger.tokens) + drafts) else 0

    def let_in(self, session: VerifierSession, now: float) -> bool:
        """Give a waiting session KV space; False if there is none for now."""
        opening, tokens = session.ledger.opening, session.ledger.tokens
        while True:
            running = self._running()
            spare = sum(min(AHEAD, each.answer.remaining) for each in (*running, session)) if running else 0
            request = KvRequest(
                session_id=session.session_id,
                tokens=tokens,
                max_len=len(tokens),
                tenant=opening.tenant,
                share=self._limits.share_prefixes and session.prompt_logprobs is None,
                spare=spare,
            )
            reused = self._kv.admit(request)
            if reused is not None:
                break
            idle = self._idle(now)
            if idle is None:
                return False
            self._preempt(idle)
        session.running, session.kv_len, session.reused = True, reused, reused
        self.recomputed += max(0, session.computed - reused)
        session.computed = 0
        return True

    def answering(self, now: float) -> tuple[int, int]:
        """Rows that answers under way take in the next step: of those whose rounds are here, and of those whose next
        rounds are on their way, as far as can be told."""
        here = returning = 0
        for session in self._running():
            if session.missing == 1 and session.round is not None:
                here += 1 + len(session.round.drafts)
            elif session.missing == 1 and session.answer.finish is None:
                returning += session.touched_s > now - IDLE_S
        return here, returning

    def check_integrity(self) -> None:
        """Assert the invariants, printing all terms."""
        terms = (
            f"sessions {len(self)} of {self._limits.sessions}, "
            f"pinned {sorted(self._pinned)}, leaving {sorted(self._leaving)}"
        )
        assert len(self) <= self._limits.sessions, terms
        assert self._leaving.keys() <= self._pinned, terms
        for session_id, session in self._sessions.items():
            assert session.session_id == session_id, terms
            assert not (session.running and session_id in self._leaving), f"{session_id}: {terms}"
            session.check_integrity()

    def _running(self) -> list[VerifierSession]:
        return [session for session in self if session.running]

    def _idle(self, now: float) -> VerifierSession | None:
        """Who runs and asked for nothing for longest, if that is long."""
        idle = [each for each in self._running() if each.round is None and each.touched_s <= now - IDLE_S]
        return min(idle, key=lambda each: each.touched_s, default=None)

    def _preempt(self, session: VerifierSession) -> None:
        self.preemptions += 1
        session.computed = session.kv_len
        self._free(session, over=False)
        session.running, session.kv_len = False, 0
        if session.prompt_logprobs is not None:
            session.prompt_logprobs = []
        self._preempted(session.session_id)

    def _free(self, session: VerifierSession, *, keep: bool = True, over: bool = True) -> None:
        if not session.running:
            return
        if session.session_id in self._pinned:
            self._leaving[session.session_id] = over
        else:
            self._kv.free(session.session_id, keep=keep, over=over)

    def _check(self, opening: SessionOpen, grammar: GrammarState | None) -> None:
        asked = opening.sampling.grammar
        if asked is not None and grammar is None:
            raise Unsupported(f"grammar.{asked.kind.value}", got="a grammar", hint="nothing compiles it here")
        context, vocab = self._info.context_length, self._info.vocab_size
        if opening.numerics_class and opening.numerics_class != self._info.numerics_class:
            wanted, ours = opening.numerics_class, self._info.numerics_class
            raise Unavailable(f"numerics_class: the session wants {wanted}, this target is of {ours}")
        if opening.prompt_len + 1 > context:
            raise InvalidRequest("prompt_len", expected=f"at most {context - 1} prompt tokens", got=opening.prompt_len)
        if max(opening.tokens) >= vocab:
            raise InvalidRequest("tokens", expected=f"token ids below {vocab}", got=max(opening.tokens))
        need = min(opening.prompt_len + opening.sampling.max_tokens, context)
        if need > self._info.kv_tokens:
            expected = f"prompt and answer within the {self._info.kv_tokens} tokens the target's KV state holds"
            raise InvalidRequest("max_tokens", expected=expected, got=need)


def _require_same(held: SessionOpen, opening: SessionOpen) -> None:
    if replace(held, trace=NO_TRACE) != replace(opening, trace=NO_TRACE):
        raise StaleLease(
            f"session {held.session_id} is held under lease epoch {held.lease_epoch}, opened again under "
            f"{opening.lease_epoch} with another content; take a newer epoch"
        )


# The verifier ---------------------------------------------------------------------------------------------------------


class Served(NamedTuple):
    """One round's part in a step that is over."""

    router_id: str
    result: VerifyResult | None  # None while it is catching up, and when its session is gone
    part: StepPart


class _Seat(NamedTuple):
    """A round in the step under way."""

    session: VerifierSession
    round: Round
    share: Share


class Verifier:
    """Owns all sessions of one target.

    Args:
        kv: where KV space is reserved and freed.
        detokenizer: makes one for what follows a prompt.
        cost_curve: measured (rows, seconds) of a step; without any, it is learned.
    """

    def __init__(
        self,
        kv: KvSpace,
        info: EngineInfo,
        *,
        limits: Limits,
        incarnation: str,
        detokenizer: Callable[[Sequence[int]], Detokenizer],
        cost_curve: Sequence[tuple[int, float]] = (),
    ) -> None:
        self.info, self.limits, self.incarnation, self._kv = info, limits, incarnation, kv
        self._pace = PromptPace(CostCurve(cost_curve), limits.answer_gap_s)
        self.feeds = Feeds(info.features, info.feature_dtype)
        self._table = SessionTable(kv, info, limits, detokenizer, lambda session_id: self.feeds.ready(session_id, 0))
        self._queue = FairQueue()
        self._plan: StepPlan | None = None  # the step under way
        self._seats: dict[str, _Seat] = {}  # who is in it, in the plan's order
        self._steps = 0
        self._held_back: set[str] = set()  # see ``hold_back``

    @property
    def sessions(self) -> int:
        """Sessions held."""
        return len(self._table)

    @property
    def kv_held(self) -> int:
        """KV positions that sessions hold."""
        return self._kv.kv_held

    @property
    def waiting(self) -> int:
        """Rounds waiting for a step."""
        return len(self._queue)

    def tokens(self, session_id: str) -> tuple[int, ...] | None:
        """A session's prompt and committed tokens; None if it isn't held."""
        session = self._table.get(session_id)
        return tuple(session.ledger.tokens) if session else None

    def tenant(self, session_id: str) -> str | None:
        """Whose a session is; None if it isn't held."""
        session = self._table.get(session_id)
        return session.ledger.opening.tenant if session else None

    def texts(self) -> list[tuple[str, tuple[int, ...]]]:
        """Tenant and tokens of every session."""
        return [(session.ledger.opening.tenant, tuple(session.ledger.tokens)) for session in self._table]

    def computing_s(self, tokens: int) -> float:
        """About what it takes to compute so many tokens of a prompt."""
        return tokens * self._pace.row_s()

    def open(self, opening: SessionOpen, now: float, grammar: GrammarState | None = None) -> bool:
        """Take a session on, or over from an older lease; False if that was done before.

        See SessionTable.open for what is kept and raised.
        """
        held = self._table.get(opening.session_id)
        replaced = self._table.open(opening, now, grammar)
        session = self._table.get(opening.session_id)
        if session is not None and session is not held:
            self.feeds.drop(opening.session_id)
            self.feeds.ready(opening.session_id, 0)
        if replaced is not None:
            self._queue.remove(replaced.router_id, replaced.session_id)
        return session is not held

    def hold_back(self, session_id: str) -> None:
        """Leave a session out of steps until ``go_on``: others computed its beginning, and it is on its way here."""
        self._held_back.add(session_id)

    def go_on(self, session_id: str) -> None:
        """A session need not wait any more. Unknown ones are ignored."""
        self._held_back.discard(session_id)

    def release(self, session_id: str, lease_epoch: int) -> bool:
        """Forget a session, unless it is held under a newer lease epoch; False if there was nothing to release."""
        session = self._table.get(session_id)
        if session is None or lease_epoch < session.ledger.lease_epoch:
            return False
        self._drop([session])
        return True

    def drop_router(self, router_id: str) -> int:
        """Release every session of a router; returns how many."""
        return self._drop([session for session in self._table if session.router_id == router_id])

    def expire(self, now: float, ttl_s: float | None = None) -> int:
        """Release sessions nobody asked about for the time to live, or another one; returns how many."""
        oldest = now - (self.limits.session_ttl_s if ttl_s is None else ttl_s)
        return self._drop([s for s in self._table if s.round is None and s.touched_s < oldest])

    def rounds_of(self, router_id: str) -> list[str]:
        """Sessions of a router whose rounds are here, waiting or in a step."""
        return [each.session_id for each in self._table if each.round is not None and each.router_id == router_id]

    def submit(self, router_id: str, task: VerifyTask, now: float) -> VerifyResult | None:
        """Take a round: an answer at once, or None and the answer comes out of a step.

        A repetition of a round that is waiting or in a step has no answer of its own: the one under way serves both. A
        newer round replaces one that nothing was sampled for yet. A round after the answer's end gets an empty verdict
        with the finish.
        """
        fence = task.fence
        session = self._table.get(fence.session_id)
        if session is None:
            return VerifyResult(fence, unknown(fence, self.incarnation))
        if router_id != session.router_id:  # whoever opened the session under this lease is another
            return _resync(session, fence, ResyncReason.STALE_LEASE)
        session.touched_s = now
        admission = session.ledger.admit(fence, self.incarnation)
        if isinstance(admission, Resync):
            return VerifyResult(fence, admission)
        if isinstance(admission, Repeat):
            return VerifyResult(fence, admission.verdict)
        if session.answer.finish is not None:
            verdict = Verdict((), (), 0, 0, finish=session.answer.finish, verifier_model_id=self.info.model_id)
            return VerifyResult(fence, verdict)
        self.feeds.point(fence.session_id, task.feed, later=task.features_later)
        return self._enqueue(session, task, now)

    def return_s(self, now: float) -> float:
        """How long the next step should wait for answers under way: 0, unless it would be one of prompts alone."""
        here, returning = self._table.answering(now)
        return self._pace.return_s(returning) if returning and not here and self._asking() else 0.0

    def plan(self, now: float) -> StepPlan | None:
        """The next step, or None if no round waits. It must be completed or failed before the next one."""
        assert self._plan is None, f"step {self._plan.step_id} is under way"
        asking = self._asking()
        self._table.keep_running(asking, now)
        seats = [self._seat(session_id, now) for session_id in asking]
        here, returning = self._table.answering(now)
        prompt_rows = self._pace.rows(here + returning, absent=returning > 0)
        allot([seat.share for seat in seats], self.limits.step_tokens, prompt_rows)
        self._seats = {seat.session.session_id: seat for seat in seats if seat.share.total}
        if not self._seats:
            return None
        self._queue.turn()
        for session_id, seat in self._seats.items():
            self._queue.remove(seat.session.router_id, session_id)
            if seat.round.started_s is None:
                seat.round.started_s = now
        self._table.pin(self._seats.keys())
        self._steps += 1
        slices = tuple(seat.session.slice(seat.share, self.info.vocab_size) for seat in self._seats.values())
        self._plan = StepPlan(self._steps, slices)
        return self._plan

    def complete(self, plan: StepPlan, result: StepResult, now: float) -> list[Served]:
        """Commit what a step sampled. Sessions released or taken over meanwhile get nothing of it."""
        seats = self._end_step(plan)
        assert len(result.samples) == len(seats), (len(result.samples), len(seats))
        answers = sum(seat.share.total for seat in seats if seat.share.under_way)
        self._pace.observe(answers, plan.rows - answers, result.duration_s)
        served = []
        for seat, drawn in zip(seats, result.by_slice(), strict=True):
            outcome: Verdict | Resync | None = None
            if self._is_current(seat):
                seat.round.step_s += result.duration_s
                outcome = self._outcome(seat, drawn, now)
            answer = VerifyResult(seat.round.fence, outcome, seat.round.timing(now)) if outcome else None
            verdict = outcome if isinstance(outcome, Verdict) else None
            served.append(Served(seat.session.router_id, answer, seat.session.part(seat.round, seat.share, verdict)))
        return served

    def fail(self, plan: StepPlan, now: float) -> list[Served]:
        """The engine broke in a step: nobody knows what it holds of the step's sessions, so they are dropped, to be
        opened again."""
        served = []
        for seat in self._end_step(plan, broken=True):
            answer = None
            if self._is_current(seat):
                self._drop([seat.session], broken=True)
                answer = VerifyResult(seat.round.fence, Resync(ResyncReason.UNKNOWN_SESSION), seat.round.timing(now))
            served.append(Served(seat.session.router_id, answer, seat.session.part(seat.round, seat.share, None)))
        return served

    def report(self, plan: StepPlan, duration_s: float) -> StepReport:
        """What routers are told of a step that is over."""
        table = self._table
        return StepReport(
            step_id=plan.step_id,
            sessions=len(plan.slices),
            tokens=plan.rows,
            duration_us=_us(duration_s),
            waiting=sum(session.round is not None and not session.running for session in table),
            preemptions=table.preemptions,
            recomputed_tokens=table.recomputed,
        )

    def check_integrity(self) -> None:
        """Assert the invariants, printing all terms."""
        self._table.check_integrity()
        self.feeds.check_integrity()
        terms = f"sessions {self.sessions}, waiting {self.waiting}, seats {sorted(self._seats)}"
        assert bool(self._seats) == (self._plan is not None), terms
        waiting = 0
        for session in self._table:
            seated = self._is_seated(session)
            queued = (session.router_id, session.session_id) in self._queue
            has_round = session.round is not None
            assert queued + seated == has_round, f"{session.session_id}: {queued=} {seated=} {has_round=}; {terms}"
            waiting += queued
        assert waiting == len(self._queue), f"{waiting} sessions wait; {terms}"

    def _asking(self) -> list[str]:
        """Whose rounds wait for a step, in fair order."""
        return [session_id for session_id in self._queue.order() if session_id not in self._held_back]

    def _seat(self, session_id: str, now: float) -> _Seat:
        session = self._table.get(session_id)
        assert session is not None, session_id
        assert session.round is not None, session_id
        share = Share(session.missing, len(session.round.drafts), session.number)
        if session.running:
            share.wanted = self._table.room_for(session, share.wanted)
        else:
            share.start = partial(self._start, session, now)
        return _Seat(session, session.round, share)

    def _start(self, session: VerifierSession, now: float, share: Share) -> bool:
        """Give a session KV space, if there is some; what others computed of its tokens is not missing any more."""
        if not self._table.let_in(session, now):
            return False
        self.feeds.ready(session.session_id, session.kv_len)
        share.missing, share.wanted = session.missing, self._table.room_for(session, share.wanted)
        return True

    def _enqueue(self, session: VerifierSession, task: VerifyTask, now: float) -> VerifyResult | None:
        fence, under_way = task.fence, session.round
        if under_way is not None:
            if fence == under_way.fence:
                return None
            if fence.round_id <= under_way.fence.round_id:
                return _resync(session, fence, ResyncReason.OLD_ROUND)
            if self._is_seated(session) and self._seats[session.session_id].share.caught_up:
                # The step will commit something, so this round's prefix is wrong already.
                return _resync(session, fence, ResyncReason.PREFIX_MISMATCH)
        most = self.limits.max_draft_tokens
        try:
            with panics_as_errors():
                drafts = session.usable(task.proposal, most=most, vocab_size=self.info.vocab_size)
                forced = () if drafts else session.forced(most=most)
        except Exception as error:  # noqa: BLE001  # a grammar's
            return VerifyResult(fence, self._failed(session, error))
        session.round = Round(task, drafts or forced, arrived_s=now, own=bool(forced))
        if under_way is None:
            self._queue.push(session.router_id, session.session_id)
        return None

    def _outcome(self, seat: _Seat, drawn: SliceResult, now: float) -> Verdict | Resync | None:
        """What becomes of a round after a step; None if it goes on in the next one."""
        try:
            with panics_as_errors():
                return self._advance(seat, drawn, now)
        except Exception as error:  # noqa: BLE001  # whatever it is, it is this session's
            return self._failed(seat.session, error)

    def _failed(self, session: VerifierSession, cause: Exception) -> Resync:
        self._drop([session], broken=True)
        return Resync(ResyncReason.FAILED, len(session.ledger.tokens), cause)

    def _advance(self, seat: _Seat, drawn: SliceResult, now: float) -> Verdict | Resync | None:
        session, share = seat.session, seat.share
        session.touched_s = now
        if not share.caught_up:
            session.catch_up(share.rows, drawn)
            self._table.publish(session)
            self.feeds.ready(session.session_id, session.kv_len)
            self._queue.push(session.router_id, session.session_id)
            return None
        session.round = None
        outcome = session.commit(seat.round, share.drafts, drawn, self.info.model_id)
        self._table.publish(session)
        if session.answer.finish is None:
            self.feeds.ready(session.session_id, session.kv_len)
        else:  # nobody drafts for it any more
            self.feeds.drop(session.session_id)
        return outcome

    def _end_step(self, plan: StepPlan, *, broken: bool = False) -> list[_Seat]:
        assert plan is self._plan, f"step {plan.step_id} is not the one under way"
        seats = list(self._seats.values())
        self._plan = None
        self._seats = {}
        self._table.unpin(broken=broken)
        return seats

    def _is_current(self, seat: _Seat) -> bool:
        return self._table.get(seat.session.session_id) is seat.session

    def _is_seated(self, session: VerifierSession) -> bool:
        seat = self._seats.get(session.session_id)
        return seat is not None and seat.session is session

    def _drop(self, sessions: Sequence[VerifierSession], *, broken: bool = False) -> int:
        for session in sessions:
            self._queue.remove(session.router_id, session.session_id)
            self.feeds.drop(session.session_id)
            self.go_on(session.session_id)
            self._table.drop(session, broken=broken)
        return len(sessions)


def _resync(session: VerifierSession, fence: Fence, reason: ResyncReason) -> VerifyResult:
    return VerifyResult(fence, Resync(reason, len(session.ledger.tokens)))
