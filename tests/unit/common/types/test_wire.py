"""Every message type round-trips through protobuf, and invalid messages are rejected."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.common.types import wire
from paceline.common.types.capabilities import NATIVE, VLLM, Capabilities
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.features import FeatureChunk, FeatureWant, Feed
from paceline.common.types.messages import (
    DIGEST_BYTES,
    NO_PROPOSER,
    NO_TRACE,
    DraftResult,
    DraftTask,
    Fence,
    Finish,
    FinishReason,
    Proposal,
    Proposer,
    Resync,
    ResyncReason,
    SessionOpen,
    SparseDistribution,
    StepReport,
    Timing,
    TokenLogprobs,
    TokenSource,
    Trace,
    Verdict,
    VerifierLoad,
    VerifyResult,
    VerifyTask,
)
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.common.types.vocabulary import VocabularyDigest
from paceline.common.types.workers import CacheTier, CacheUsage, ComputeResources, TierCapacity
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import verifier_pb2 as verifier

names = st.text(max_size=12)
u32, u64 = st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1)
tokens = st.lists(u32, max_size=8).map(tuple)
# A trace state means nothing without a parent, so it is not sent alone.
traces = st.just(NO_TRACE) | st.builds(Trace, st.text(min_size=1, max_size=12), names)
timings = st.builds(Timing, u64, u64, u64)
steps = st.builds(
    StepReport,
    u64,
    u32,
    u32,
    u64,
    ended_us=u64,
    draft_round_trip_us=u32,
    cost_curve=st.lists(st.tuples(u32, st.floats(0, 10))).map(tuple),
)
resyncs = st.builds(Resync, st.sampled_from(ResyncReason), u32)
finishes = st.builds(Finish, st.sampled_from(FinishReason), st.none() | u32, st.none() | names)
fences = st.builds(
    Fence, st.text(min_size=1, max_size=12), names, u64, u64, u32, st.binary(min_size=DIGEST_BYTES, max_size=8)
)
samplings = st.builds(
    SamplingParams,
    temperature=st.floats(0, 100),
    top_k=st.integers(0, 2**31),
    top_p=st.floats(0, 1, exclude_min=True),
    min_p=st.floats(0, 1),
    seed=u64,
    max_tokens=st.integers(1, 2**31),
    stop=st.lists(st.text(min_size=1, max_size=5), max_size=3).map(tuple),
    stop_token_ids=tokens,
    ignore_eos=st.booleans(),
    repetition_penalty=st.floats(0.1, 10),
    presence_penalty=st.floats(-2, 2),
    frequency_penalty=st.floats(-2, 2),
    logit_bias=st.dictionaries(u32, st.floats(-100, 100), max_size=4).map(lambda map_: tuple(sorted(map_.items()))),
    min_tokens=st.integers(0, 1),
    bad_words=st.lists(st.lists(u32, min_size=1, max_size=4).map(tuple), max_size=3).map(tuple),
    logprobs=st.none() | st.integers(0, 20),
    prompt_logprobs=st.none() | st.integers(0, 20),
)


@st.composite
def openings(draw: st.DrawFn) -> SessionOpen:
    ids = draw(st.lists(u32, min_size=1, max_size=8).map(tuple))
    return SessionOpen(
        session_id=draw(st.text(min_size=1, max_size=12)),
        lease_epoch=draw(u64),
        router_id=draw(names),
        tokens=ids,
        prompt_len=draw(st.integers(1, len(ids))),
        sampling=draw(samplings),
        choice=draw(u32),
        tenant=draw(names),
        request_id=draw(names),
        drafter=draw(names),
        numerics_class=draw(names),
        trace=draw(traces),
    )


floats32 = st.floats(0, 1, width=32)  # the wire's precision


@st.composite
def distributions(draw: st.DrawFn, token: int) -> SparseDistribution:
    """Draw a uniform distribution over a few tokens that include ``token``."""
    ids = tuple(draw(st.sets(u32, max_size=3)) | {token})
    probability = float(np.float32(1 / len(ids)))
    return SparseDistribution(ids, (probability,) * len(ids))


@st.composite
def logprobs(draw: st.DrawFn) -> TokenLogprobs:
    top = draw(st.lists(st.tuples(u32, floats32), max_size=3))
    return TokenLogprobs(
        -draw(floats32), draw(u32), tuple(token for token, _ in top), tuple(-value for _, value in top)
    )


@st.composite
def proposals(draw: st.DrawFn) -> Proposal:
    ids = draw(tokens)
    has_confidence = draw(st.booleans())
    confidence = draw(st.lists(floats32, min_size=len(ids), max_size=len(ids)).map(tuple)) if has_confidence else ()
    drawn_from = tuple(draw(distributions(token)) for token in ids) if draw(st.booleans()) else ()
    return Proposal(ids, draw(names), draw(names), confidence, drawn_from)


@st.composite
def verdicts(draw: st.DrawFn) -> Verdict:
    ids = draw(tokens)
    sources = (TokenSource.ACCEPTED,) * (len(ids) - 1) + ((draw(st.sampled_from(TokenSource)),) if ids else ())
    verified = draw(u32)
    return Verdict(
        ids,
        sources,
        verified,
        draw(st.integers(0, verified)),
        draw(names),
        draw(st.none() | finishes),
        draw(names),
        tuple(draw(logprobs()) for _ in ids) if draw(st.booleans()) else (),
        tuple(draw(st.lists(logprobs(), max_size=3))),
        draw(st.booleans()),
        draw(names),
        tree_id=(tree_id := draw(u64)),
        proposer=Proposer(draw(names), draw(names)) if tree_id else NO_PROPOSER,
        confidences=draw(st.binary(max_size=4)),
    )


proposer_limits = st.lists(st.tuples(st.text(), u32)).map(tuple)
rows = st.lists(u64).map(tuple)
loads = st.none() | st.builds(VerifierLoad, u32, u64, st.booleans(), u64)
draft_tasks = st.builds(
    DraftTask,
    fences,
    tokens,
    u32,
    u32,
    u64,
    u64,
    u64,
    traces,
    rows,
    proposer_limits,
    u32,
    load=loads,
    tree_interval_us=u32,
)
draft_results = st.builds(DraftResult, fences, proposals() | resyncs, timings, u64, st.booleans())
# Confidences are sent to the verifier only if it may trim the proposal.
sent_proposals = proposals().map(lambda proposal: replace(proposal, confidence=()))
feeds = st.builds(Feed, st.text(min_size=1), names, u64, names)
wants = st.builds(FeatureWant, names, u64, u32, st.booleans())
caches = st.lists(st.builds(CacheTier, names, names, names)).map(tuple)
capacities = st.lists(st.builds(TierCapacity, names, names, u64)).map(tuple)
cache_usages = st.builds(CacheUsage, capacities, st.dictionaries(names, u64))
verify_tasks = st.builds(VerifyTask, fences, sent_proposals, traces, st.none() | feeds, st.booleans())
verify_tasks |= st.builds(
    VerifyTask, fences, proposals().filter(lambda proposal: proposal.confidence), trimmable=st.just(True)
)
verify_tasks |= st.builds(
    VerifyTask,
    fences,
    credit=st.integers(2, 999),
    is_update=st.booleans(),
    round_spans=st.booleans(),
)
resources = st.builds(ComputeResources, st.text(min_size=1), st.frozensets(u32), u32, st.frozensets(names))


@st.composite
def chunks(draw: st.DrawFn) -> FeatureChunk:
    data = draw(st.binary(max_size=40))
    count = draw(st.integers(1, 2**32 - 1)) if data else 0
    name = draw(st.text(min_size=1))
    return FeatureChunk(name, draw(u64), draw(names), draw(names), draw(u32), count, data, draw(names))


verify_results = st.builds(VerifyResult, fences, verdicts() | resyncs, timings)
plain_verdicts = st.builds(Verdict, st.tuples(u32), st.just((TokenSource.TARGET_ONLY,)), st.just(0), st.just(0), names)
continuing = st.builds(VerifyResult, fences, verdicts() | plain_verdicts, st.just(Timing()) | timings, st.just(True))
verify_results |= continuing

PAIRS: list[Any] = [
    pytest.param(samplings, wire.to_sampling, wire.from_sampling, id="sampling"),
    pytest.param(fences, wire.to_fence, wire.from_fence, id="fence"),
    pytest.param(openings(), wire.to_open, wire.from_open, id="open"),
    pytest.param(timings, wire.to_timing, wire.from_timing, id="timing"),
    pytest.param(resyncs, wire.to_resync, wire.from_resync, id="resync"),
    pytest.param(draft_tasks, wire.to_draft_task, wire.from_draft_task, id="draft_task"),
    pytest.param(draft_results, wire.to_draft_result, wire.from_draft_result, id="draft_result"),
    pytest.param(verify_tasks, wire.to_verify_task, wire.from_verify_task, id="verify_task"),
    pytest.param(finishes, wire.to_finish, wire.from_finish, id="finish"),
    pytest.param(verify_results, wire.to_verify_result, wire.from_verify_result, id="verify_result"),
    pytest.param(steps, wire.to_step, wire.from_step, id="step"),
    pytest.param(feeds, wire.to_feed, wire.from_feed, id="feed"),
    pytest.param(chunks(), wire.to_chunk, wire.from_chunk, id="chunk"),
    pytest.param(wants, wire.to_want, wire.from_want, id="want"),
    pytest.param(resources, wire.to_resources, wire.from_resources, id="resources"),
    pytest.param(caches, wire.to_cache, wire.from_cache, id="cache"),
    pytest.param(cache_usages, wire.to_cache_usage, wire.from_cache_usage, id="cache_usage"),
    pytest.param(
        st.dictionaries(st.integers(0, 99), st.text(), min_size=1).map(VocabularyDigest.of),
        wire.to_vocabulary,
        wire.from_vocabulary,
        id="vocabulary",
    ),
    pytest.param(
        st.builds(Capabilities, st.sampled_from([NATIVE, VLLM]), st.frozensets(names), *[st.booleans()] * 2),
        wire.to_capabilities,
        wire.from_capabilities,
        id="capabilities",
    ),
]


@pytest.mark.parametrize(("strategy", "encode", "decode"), PAIRS)
def test_round_trip[Value](
    strategy: st.SearchStrategy[Value], encode: Callable[[Value], Message], decode: Callable[[Any], Value]
) -> None:
    @settings(max_examples=100)
    @given(strategy)
    def round_trips(value: Value) -> None:
        message = encode(value)
        received = type(message).FromString(message.SerializeToString())
        assert decode(received) == value

    round_trips()


def test_every_converter_pair_is_tested() -> None:
    wire_names = vars(wire)
    pairs = {name[3:] for name in wire_names if name.startswith("to_")}
    pairs -= {"draft_batch", "verify_batch"}  # decoded task by task, so that an invalid task fails alone
    decode_only = {"verifier_description", "draft_description", "drafter"}  # workers write them, routers read them
    decode_only |= {"confidence"}  # a repeated field, which needs no encoder
    assert pairs == {name[5:] for name in wire_names if name.startswith("from_")} - decode_only
    nested = {"trace", "grammar", "distributions", "logprobs"}  # tested as parts of the others
    assert pairs - nested - {"verdicts", "trees", "commits"} == {str(pair.id) for pair in PAIRS}


@given(st.builds(Trace, st.text(min_size=1), names))
def test_trace_round_trip(trace: Trace) -> None:
    message = wire.to_trace(trace)
    assert message is not None
    assert wire.from_trace(common.TraceContext.FromString(message.SerializeToString())) == trace


def test_an_empty_trace_is_not_sent() -> None:
    assert wire.to_trace(NO_TRACE) is None
    assert wire.from_trace(common.TraceContext()) == NO_TRACE
    assert wire.to_trace(Trace("", "alone=1")) is None


def test_unset_sampling_fields_keep_their_defaults() -> None:
    assert wire.from_sampling(common.SamplingOptions()) == SamplingParams()
    assert wire.from_sampling(common.SamplingOptions(temperature=0)).greedy


FENCE = common.Fence(session_id="s", prefix_digest=b"12345678")


def verdict(**fields: Any) -> verifier.VerifyResult:
    return verifier.VerifyResult(fence=FENCE, verdict=verifier.Verdict(**fields))


@pytest.mark.parametrize(
    ("decode", "message", "field"),
    [
        (wire.from_fence, common.Fence(prefix_digest=b"12345678"), "fence.session_id"),
        (wire.from_fence, common.Fence(session_id="s", prefix_digest=b"short"), "fence.prefix_digest"),
        (wire.from_open, common.SessionOpen(tokens=[1], prompt_len=1), "session_id"),
        (wire.from_open, common.SessionOpen(session_id="s", tokens=[1]), "prompt_len"),
        (wire.from_open, common.SessionOpen(session_id="s", tokens=[1], prompt_len=2), "prompt_len"),
        (wire.from_resync, common.Resync(), "resync.reason"),
        (wire.from_resync, common.Resync(reason=99), "resync.reason"),  # type: ignore[arg-type]
        (wire.from_finish, common.Finish(), "finish.reason"),
        (wire.from_sampling, common.SamplingOptions(verification_mode=99), "verification_mode"),  # type: ignore[arg-type]
        (wire.from_sampling, common.SamplingOptions(temperature=float("nan")), "temperature"),
        (wire.from_draft_result, draft.DraftResult(fence=FENCE), "outcome"),
        (
            wire.from_draft_result,
            draft.DraftResult(fence=FENCE, proposal=draft.DraftProposal(tokens=[1, 2], confidence=[0.5])),
            "proposal.confidence",
        ),
        (
            wire.from_draft_result,
            draft.DraftResult(fence=FENCE, proposal=draft.DraftProposal(tokens=[1], confidence=[float("nan")])),
            "proposal.confidence",
        ),
        (wire.from_verify_result, verifier.VerifyResult(fence=FENCE), "outcome"),
        (wire.from_verify_result, verdict(tokens=[1, 2], sources=[1]), "verdict.sources"),
        (wire.from_verify_result, verdict(tokens=[1], sources=[0]), "verdict.sources"),
        (wire.from_verify_result, verdict(tokens=[1, 2], sources=[2, 1]), "verdict.sources"),
        (wire.from_verify_result, verdict(verify_len=1, accepted=2), "verdict.accepted"),
        (wire.from_commits, draft.Commits(session_ids=["s"]), "commits"),
        (wire.from_commits, draft.Commits(tokens=[1]), "commits.tokens"),
        (wire.from_draft_task, draft.DraftTask(), "fence.session_id"),
        (wire.from_verify_task, verifier.VerifyTask(), "fence.session_id"),
        (wire.from_chunk, draft.FeatureChunk(), "session_id"),
        (wire.from_chunk, draft.FeatureChunk(session_id="s", count=1), "data"),
        (wire.from_chunk, draft.FeatureChunk(session_id="s", data=b"12"), "data"),
    ],
)
def test_an_invalid_message_is_rejected_with_the_field_name(
    decode: Callable[[Any], Any], message: Message, field: str
) -> None:
    with pytest.raises(InvalidRequest) as caught:
        decode(message)
    assert caught.value.field == field


def test_the_default_verification_mode_is_agreement() -> None:
    assert wire.from_sampling(common.SamplingOptions()).verification_mode is VerificationMode.AGREEMENT
    rejection = common.SamplingOptions(verification_mode=common.VERIFICATION_MODE_REJECTION)
    assert wire.from_sampling(rejection).verification_mode is VerificationMode.REJECTION
