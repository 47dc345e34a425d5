"""The messages of a round. ``paceline.common.types.wire`` translates them to and from protobuf.

A round is draft → verify → commit for one session:

    router ──DraftTask──▶ draft worker ──DraftResult(Proposal | Resync)──▶ router
    router ──VerifyTask─▶ target       ──VerifyResult(Verdict | Resync)──▶ router

A task with credit lets the target run further rounds by itself, each with its own result.
Those rounds take their drafts from a ``draft_tree``.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

from paceline.common.types.cache_salt import cache_scope
from paceline.common.types.features import Feed
from paceline.common.types.images import ImageSpan, with_image_digests
from paceline.common.types.packed_tokens import pack_tokens
from paceline.common.types.params import SamplingParams
from paceline.common.types.static_frozen import static_frozen_dataclass

PROTOCOL_VERSION = "1"
SAMPLER_VERSION = "3"  # defined here so that negotiating it does not import torch
MAX_SUPPORT = 64  # tokens of a draft distribution
DIGEST_BYTES = 8
MAX_CREDIT = 256  # rounds


class TokenSource(IntEnum):
    """The origin of a committed token. The values match the proto."""

    ACCEPTED = 1
    CORRECTED = 2
    BONUS = 3
    TARGET_ONLY = 4


class FinishReason(IntEnum):
    """Why generation ended (values as in the proto)."""

    STOP = 1
    LENGTH = 2


class ResyncReason(IntEnum):
    """Why a worker could not take a round (values as in the proto)."""

    UNKNOWN_SESSION = 1
    STALE_LEASE = 2
    OTHER_INCARNATION = 3
    PREFIX_MISMATCH = 4
    OLD_ROUND = 5
    DEAD_END = 6  # the sampling options allow no next token, on any worker
    FAILED = 7  # the session's step failed even when run alone


# After these, the worker keeps the session until it is released.
STILL_HELD = frozenset({ResyncReason.PREFIX_MISMATCH, ResyncReason.OLD_ROUND})


@dataclass(frozen=True, slots=True)
class Trace:
    """W3C trace context of the span a worker's span shall be a child of."""

    traceparent: str = ""
    tracestate: str = ""

    @property
    def trace_id(self) -> str:
        return self.traceparent[3:35]

    @property
    def is_sampled(self) -> bool:
        return self.traceparent[54:55] in {"1", "3", "5", "7", "9", "b", "d", "f"}  # the lowest bit of the flags


NO_TRACE = Trace()


class PrefixDigest:
    """An incremental digest with which two processes detect that their copies of a session differ.

    It is BLAKE2b-64 over the tokens as little-endian uint32. Extending is O(new tokens), and the value does not depend
    on how the tokens were split across calls.
    """

    __slots__ = ("_hash", "_length", "_value")

    def __init__(self, tokens: Sequence[int] = ()) -> None:
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)
        self._length = 0
        self._value: bytes | None = None
        self.extend(tokens)

    def extend(self, tokens: Sequence[int]) -> None:
        """Append tokens (each in 0 … 2^32 - 1)."""
        self._hash.update(pack_tokens(tokens))
        self._length += len(tokens)
        self._value = None

    def catch_up(self, text: Sequence[int], length: int) -> bytes:
        """Return the digest of ``text[:length]``. The tokens hashed so far must be the beginning of ``text``.

        Few rounds need a digest, so the owner of a text calls this on demand instead of extending it in every round.
        """
        if length < self._length:  # only a repeated or late message looks back
            return PrefixDigest(text[:length]).value
        if length > self._length:
            self.extend(text[self._length : length])
        return self.value

    @property
    def value(self) -> bytes:
        """The digest of all tokens so far, 8 bytes."""
        if self._value is None:
            self._value = self._hash.digest()
        return self._value


@static_frozen_dataclass(frozen=True, slots=True)
class Fence:
    """Identifies one round of one session and fences it against the past."""

    session_id: str
    incarnation: str  # the worker process the round is meant for
    lease_epoch: int  # grows each time the session is opened
    round_id: int  # grows each round within a lease
    base_len: int  # tokens, prompt included, the sender believes the session has
    prefix_digest: bytes  # PrefixDigest over those tokens; a result may omit it


@dataclass(frozen=True, slots=True)
class Finish:
    reason: FinishReason
    stop_token_id: int | None = None
    stop_string: str | None = None


@dataclass(frozen=True, slots=True)
class Resync:
    """The worker does not hold the session in the state the round assumes: open it again."""

    reason: ResyncReason
    known_len: int = 0
    cause: Exception | None = field(default=None, compare=False)  # for the worker's log; not serialised


@static_frozen_dataclass(frozen=True, slots=True)
class Timing:
    """A worker's time on one task, in microseconds."""

    queue_us: int = 0
    step_us: int = 0
    residence_us: int = 0
    cache_load_us: int | None = None  # set in a lease's first round on a verifier
    image_us: int = 0  # likewise: how long it waited for the vision tower


@dataclass(frozen=True, slots=True)
class SessionOpen:
    """The state that a worker needs to take over a session at any point."""

    session_id: str
    lease_epoch: int
    router_id: str
    tokens: tuple[int, ...]  # prompt and committed
    prompt_len: int
    sampling: SamplingParams
    choice: int = 0
    tenant: str = ""
    request_id: str = ""
    drafter: str = ""
    numerics_class: str = ""
    trace: Trace = NO_TRACE
    continuations: bool = True  # see SpeculationParams
    history_owner: str = ""  # see ``Request``; set only with ``continuations``
    tokenizer_fingerprint: str = ""  # identifies the target's tokenizer
    prediction: tuple[int, ...] = ()  # the expected output, for draft workers only; see PREDICTION_SEPARATOR
    defer_prefill: bool = False  # a draft model must not prefill before a task asks for drafts
    cache_salt: str = ""  # see ``digest_cache_salt``
    rewritten_prompt: tuple[int, ...] = ()  # parts of it as a tool call would quote them, for draft workers only
    has_fixed_k: bool = False  # a verifier's head drafts for it whatever that costs
    images: tuple[ImageSpan, ...] = ()  # in the order of the prompt

    @property
    def cache_tokens(self) -> Sequence[int]:
        """What identifies its tokens in a prefix cache."""
        return with_image_digests(self.tokens, self.images)

    @property
    def cache_scope(self) -> str:
        return cache_scope(self.tenant, self.cache_salt)


@static_frozen_dataclass(frozen=True, slots=True)
class VerifierLoad:
    """The load on a session's verifier, against which a draft model weighs its prefill."""

    batch_size: int  # including requests that are still prefilling
    plain_token_us: int  # time per committed token of that batch without drafts; 0 = unknown
    shares_processor: bool = False  # the draft model may prefill only while a round waits
    prefill_wait_us: int = 0  # how long this round may wait for that, in addition to its deadline

    @property
    def plain_token_s(self) -> float:
        return self.plain_token_us / 1e6

    @property
    def prefill_wait_s(self) -> float:
        return self.prefill_wait_us / 1e6


@static_frozen_dataclass(frozen=True, slots=True)
class DraftTask:
    """Asks a draft worker for at most ``max_draft_tokens`` tokens after ``fence.base_len``."""

    fence: Fence
    appended: tuple[int, ...]  # committed tokens from append_from up to base_len
    append_from: int
    max_draft_tokens: int
    deadline_us: int = 0  # time budget from arrival; 0 = no limit
    token_us: int = 0  # time per committed token; 0 = unknown
    row_us: int = 0  # step time added by each verified token
    trace: Trace = NO_TRACE
    rows_us: tuple[int, ...] = ()  # row_us for each successive draft token; the last one repeats
    proposer_limits: tuple[tuple[str, int], ...] = ()  # guardrail limits within `auto`, as (model id, draft tokens)
    max_lookup_tokens: int = 0  # if greater than max_draft_tokens, the limit for the confident lookups of `auto`
    load: VerifierLoad | None = None  # None = prefill whatever it costs
    tree_interval_us: int = 0  # if set, draft ahead instead of proposing, for steps of about this duration


@dataclass(frozen=True, slots=True)
class SparseDistribution:
    """The distribution that a draft token was sampled from: float32 probabilities of distinct tokens.

    Sampling uses this serialised form, so it counts as normalised regardless of rounding.
    """

    ids: tuple[int, ...]
    probabilities: tuple[float, ...]

    def __post_init__(self) -> None:
        assert len(self.ids) == len(self.probabilities) > 0, (len(self.ids), len(self.probabilities))


class Draft(NamedTuple):
    """A draft token for the target to judge, and what it was drawn from (rejection mode)."""

    token: int
    distribution: SparseDistribution | None = None


@dataclass(frozen=True, slots=True)
class TokenLogprobs:
    """The target's log probabilities at one position, before temperature and every option."""

    logprob: float  # of the token itself
    rank: int  # 1 is the most likely token
    top_ids: tuple[int, ...] = ()  # likeliest first
    top_logprobs: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        assert len(self.top_ids) == len(self.top_logprobs), self


@static_frozen_dataclass(frozen=True, slots=True)
class Proposal:
    """Draft tokens for the positions after the fence's base_len."""

    tokens: tuple[int, ...]
    drafter: str = ""
    proposer_model_id: str = ""
    confidence: tuple[float, ...] = ()  # estimated conditional acceptance, per token, or empty
    distributions: tuple[SparseDistribution, ...] = ()  # rejection mode: what each token was drawn from

    def __post_init__(self) -> None:
        assert not self.distributions or len(self.distributions) == len(self.tokens)
        assert not self.confidence or len(self.confidence) == len(self.tokens)

    def prefix(self, length: int) -> Proposal:
        tokens = self.tokens[:length]
        confidence = self.confidence[:length]
        distributions = self.distributions[:length]
        return Proposal(tokens, self.drafter, self.proposer_model_id, confidence, distributions)


EMPTY_PROPOSAL = Proposal(())


class Proposer(NamedTuple):
    drafter: str
    model_id: str  # to which its drafts are attributed


NO_PROPOSER = Proposer("", "")

GRAMMAR = "grammar"  # drafter and proposer name for tokens that a grammar forces
PREDICTION = "prediction"  # the same for tokens from a request's predicted output
HEAD = "head"  # the name of the drafter inside a verifier's engine
NGRAM = "ngram"  # drafter and proposer name for lookups in a request's own text


@static_frozen_dataclass(frozen=True, slots=True)
class DraftResult:
    fence: Fence
    outcome: Proposal | Resync
    timing: Timing = Timing()
    prefill_us: int = 0  # time that the task's batch waited for prefills
    prefill_deferred: bool = False  # the draft model took no part, because it has not prefilled the session


@static_frozen_dataclass(frozen=True, slots=True)
class VerifyTask:
    """Asks a target to verify a proposal (possibly empty) and commit at least one token."""

    fence: Fence
    proposal: Proposal = EMPTY_PROPOSAL
    trace: Trace = NO_TRACE
    feed: Feed | None = None  # destination of the context features, if the drafter needs them
    features_later: bool = False  # no draft request follows this round, so features can be deferred
    trimmable: bool = False  # the verifier may verify only a prefix, chosen by the proposal's confidences
    credit: int = 1  # rounds that the verifier may run without another task, starting with the fence's
    is_update: bool = False  # that round has been started; this only brings new credit or a new feed
    round_spans: bool = False  # ``trace`` is the span of this round alone; see ``round_trace``
    max_head_drafts: int = 0  # from the verifier's head, in each credited round that has no other drafts
    max_lookup_drafts: int = 0  # from the session's own text, after the head's drafts


@static_frozen_dataclass(frozen=True, slots=True)
class Verdict:
    """What one round committed.

    Invariant: sources reads ACCEPTED* then at most one of CORRECTED | BONUS | TARGET_ONLY, which is missing only
    when a stop or the length limit ended the output inside the accepted run, the options leave no token after it, or
    a lookup continued a head's drafts. Its drafts are then the next round, whose ``drafter`` is NGRAM.
    """

    tokens: tuple[int, ...]
    sources: tuple[TokenSource, ...]
    verify_len: int  # draft tokens verified
    accepted: int  # draft tokens that the target accepted, including any after a stop condition
    text: str = ""  # text that became final in this round
    finish: Finish | None = None
    verifier_model_id: str = ""
    logprobs: tuple[TokenLogprobs, ...] = ()  # one for each committed token, if asked for
    prompt_logprobs: Sequence[TokenLogprobs] = ()  # from the second prompt token on; sent with the first output
    lossy: bool = False  # relaxed acceptance committed a draft token that is not the target's own sample
    drafter: str = ""  # set if the verifier drafted; otherwise see the proposal
    cached: int = 0  # prompt tokens served from the prefix cache; set with the first output
    tree_id: int = 0  # set if the drafts came from a tree
    proposer: Proposer = NO_PROPOSER  # of the drafts from a tree
    confidences: bytes = b""  # the tree's packed fraction for each verified token


@lru_cache(maxsize=4096)
def token_sources(verify_len: int, accepted: int) -> tuple[TokenSource, ...]:
    """Return the sources of a round that commits its accepted drafts and one more token."""
    if not verify_len:
        return (TokenSource.TARGET_ONLY,)
    last = TokenSource.BONUS if accepted == verify_len else TokenSource.CORRECTED
    return (*(TokenSource.ACCEPTED,) * accepted, last)


def are_valid_sources(sources: Sequence[int]) -> bool:
    return set(sources[:-1]) <= {TokenSource.ACCEPTED}


@static_frozen_dataclass(frozen=True, slots=True)
class VerifyResult:
    fence: Fence
    outcome: Verdict | Resync
    timing: Timing = Timing()
    continues: bool = False  # the verifier has begun the next round on credit


@static_frozen_dataclass(frozen=True, slots=True)
class StepReport:
    """The step that produced a batch of results."""

    step_id: int = 0
    sessions: int = 0
    tokens: int = 0  # rows of the forward pass that carried a token
    duration_us: int = 0
    waiting: int = 0  # sessions that wait for KV space
    preemptions: int = 0  # since the verifier started
    recomputed_tokens: int = 0  # due to preemption, since the verifier started
    ended_us: int = 0  # this and the next: see ``speculation.tree_timing``
    draft_round_trip_us: int = 0
    cost_curve: tuple[tuple[int, float], ...] = ()  # (rows, seconds) as learned so far; only some steps have it


@dataclass(slots=True)
class RoundStats:
    """Totals of one request, see docs/design/architecture.md. Only rounds whose verdict arrived count."""

    rounds: int = 0
    drafted: int = 0
    missed_drafts: int = 0
    per_round_verified: list[int] = field(default_factory=list)  # rounds with verify length >= 1
    per_round_accepted: list[int] = field(default_factory=list)  # parallel to per_round_verified
    by_source: dict[TokenSource, int] = field(default_factory=lambda: dict.fromkeys(TokenSource, 0))
    speculative_commits: int = 0  # tokens committed by rounds with verify length >= 1
    lossy: bool = False  # true if any verdict was lossy
    cached: int = 0  # prompt tokens served from the prefix cache

    def add(self, verdict: Verdict, drafted: int, missed: bool) -> None:
        """Count a verdict: ``drafted`` tokens were proposed, or the draft was requested and ``missed``."""
        self.drafted += drafted
        self.missed_drafts += missed
        self.lossy |= verdict.lossy
        self.cached += verdict.cached
        for source in verdict.sources:
            self.by_source[source] += 1
        if verdict.verify_len:
            self.speculative_commits += len(verdict.tokens)
        if verdict.drafter == NGRAM and self.per_round_verified:  # the same step as its head's round
            self.per_round_verified[-1] += verdict.verify_len
            self.per_round_accepted[-1] += verdict.accepted
            return
        self.rounds += 1
        if verdict.verify_len:
            self.per_round_verified.append(verdict.verify_len)
            self.per_round_accepted.append(verdict.accepted)

    @property
    def committed(self) -> int:
        return sum(self.by_source.values())

    @property
    def verified(self) -> int:
        return sum(self.per_round_verified)

    @property
    def accepted(self) -> int:
        return sum(self.per_round_accepted)

    @property
    def tau(self) -> float | None:
        """Accepted length τ: committed tokens per round over rounds with verify length ≥ 1; None without any."""
        rounds = len(self.per_round_verified)
        return self.speculative_commits / rounds if rounds else None

    @property
    def acceptance_rate(self) -> float | None:
        """Accepted over verified draft tokens; None when nothing was verified."""
        return self.accepted / self.verified if self.verified else None


def round_trace(trace: Trace, round_id: int) -> Trace:
    """Return the trace context of a round's span, a child of the request's span.

    The id is derived from the parent and the round, so the span can be created after the round ends, and not at all
    for unsampled requests. Given a round's context and 1, this returns the next round's.
    """
    if not trace.is_sampled:
        return trace
    version, trace_id, parent, flags = trace.traceparent.split("-")
    span = (int(parent, 16) + round_id * 0x9E3779B97F4A7C15) & (2**64 - 1) or 1
    return Trace(f"{version}-{trace_id}-{span:016x}-{flags}", trace.tracestate)
