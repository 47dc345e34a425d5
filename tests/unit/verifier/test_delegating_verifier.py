"""The delegating verifier and the start-up probe, on a scripted round engine. tests/vllm runs them on vLLM."""

import random
from dataclasses import dataclass, field, replace

import pytest
from paceline.engine import round_probe
from paceline.engine.interface import Scores
from paceline.engine.round_engine import BatchResult, EngineFailed, RoundResult, StepFeatures
from paceline.speculation.draft_scheduler import DraftOffer
from paceline.types.features import FeatureWant, Feed
from paceline.types.messages import ResyncReason, TokenLogprobs
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.common_pb2 import ReleaseRequest
from paceline.verifier.delegating.features import FeatureCache
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.service import VerifierService
from paceline.verifier.sessions import PREEMPT_IDLE_S, VerifierLimits

from tests.unit.verifier.verifier_kit import ScriptedEngine, Words, next_token, opening, plain, task
from tests.waiting import bounded, until

FEED = Feed("draft:1", "draft-1", 1, "projector")


@dataclass
class ScriptedRoundEngine:
    """Holds at most ``slots`` requests. A position's features are its token, as one byte."""

    slots: int = 8
    max_draft_tokens: int = 4
    ignores_drafts: bool = False
    rounding: float = 0.0  # added to logprobs per row of the step
    broken: bool = False
    computed: dict = field(default_factory=dict)
    info = ScriptedEngine(features={"projector": 1}).info

    def check(self):
        if self.broken:
            raise EngineFailed("a worker died")

    def step(self, batch):
        self.check()
        counts = batch.select([DraftOffer(len(item.drafts), item.confidence) for item in batch.rounds], ())
        for request_id in batch.closed:
            self.computed.pop(request_id, None)
        results = [
            self._verify(index, item._replace(drafts=item.drafts[: counts[index]]))
            for index, item in enumerate(batch.rounds)
            if item.request_id in self.computed or len(self.computed) < self.slots
        ]
        num_blocked, num_rows = len(batch.rounds) - len(results), sum(result.num_rows for result in results)
        return BatchResult(results, 0.01, num_blocked, sum(self.computed.values()), num_decode_rows=num_rows)

    def _verify(self, index, item):
        session = item.opening
        start = self.computed.get(item.request_id, 0)
        drafts = list(item.drafts) if start else []
        tokens = list(item.tokens)
        for draft in (*drafts, None):
            position = len(tokens) - session.prompt_len
            tokens.append(next_token(tuple(tokens[-3:]), session.sampling, position, session.choice))
            if tokens[-1] != draft or self.ignores_drafts:
                break
        self.computed[item.request_id] = len(tokens) - 1
        rows = bytes([*item.tokens[start:], *drafts])
        sampled = tokens[len(item.tokens) :]
        logprobs = tuple(TokenLogprobs(-token - self.rounding * len(rows), 1) for token in sampled)
        scores = Scores(samples=logprobs if session.sampling.logprobs else ())
        features = StepFeatures(start, {"projector": memoryview(rows)})
        return RoundResult(index, len(rows), len(drafts), sampled, scores=scores, features=features)


def make_verifier(head=None, **options):
    engine = ScriptedRoundEngine(**options)
    info = replace(engine.info, head=head)
    return DelegatingVerifier(info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=Words), engine


def step(verifier, engine, now=0.0, meanwhile=lambda: None):
    plan = verifier.plan(now)
    result = engine.step(plan)
    meanwhile()
    outputs = verifier.complete(plan, result, now)
    verifier.check_integrity()
    return {item.fence.session_id: item.outcome for item in outputs.results}


def start(verifier, name, now=0.0, **options):
    source = opening(name, **options)
    verifier.open(source, now)
    verifier.submit("r1", task(source), now)
    return source


def test_a_blocked_round_is_retried_after_a_pause_and_then_preempts_the_idle_session():
    verifier, engine = make_verifier(slots=1)
    idle = start(verifier, "idle")
    first = step(verifier, engine)["idle"].tokens
    late = start(verifier, "late", tokens=(4, 5))
    assert step(verifier, engine) == {}
    assert verifier.plan(0.0) is None, "planning again at once would spin"
    assert verifier.num_waiting_rounds == 1
    assert step(verifier, engine, PREEMPT_IDLE_S)["late"].tokens == plain(late)[0][:1]
    verifier.release("late", 1)
    verifier.submit("r1", task(idle, first, round_id=2), PREEMPT_IDLE_S)
    assert step(verifier, engine, PREEMPT_IDLE_S)["idle"].tokens == plain(idle)[0][1:2]


def test_a_round_that_arrives_during_a_step_that_runs_nothing_is_planned_at_once():
    verifier, engine = make_verifier(slots=1)
    running = start(verifier, "running")
    first = step(verifier, engine)["running"].tokens
    start(verifier, "blocked")
    step(verifier, engine, meanwhile=lambda: verifier.submit("r1", task(running, first, round_id=2), 0.0))
    assert step(verifier, engine).keys() == {"running"}


def test_a_lease_replaced_during_its_step_gets_a_new_request_and_no_stale_tokens():
    verifier, engine = make_verifier()
    start(verifier, "s")
    assert step(verifier, engine, meanwhile=lambda: start(verifier, "s", tokens=(7, 8), lease_epoch=2)) == {}
    assert step(verifier, engine)["s"].tokens == plain(opening(tokens=(7, 8)))[0][:1]
    assert list(engine.computed.values()) == [2]


def test_a_newer_round_cannot_replace_one_that_the_engine_may_be_sampling():
    verifier, _ = make_verifier()
    source = start(verifier, "s")
    verifier.plan(0.0)
    assert verifier.submit("r1", task(source, round_id=2), 0.0).outcome.reason is ResyncReason.PREFIX_MISMATCH


def test_features_of_committed_positions_reach_the_draft_worker_without_rejected_drafts():
    verifier, engine = make_verifier()
    source = opening("s")
    verifier.open(source, 0.0)
    verifier.feeds.on_connect(FEED.address)
    expected = plain(source)[0]
    committed = ()
    for round_id, drafts in enumerate([(), (expected[1], (expected[2] + 1) % 11, 0), expected[3:5]], 1):
        verifier.submit("r1", replace(task(source, committed, drafts, round_id=round_id), feed=FEED), 0.0)
        if round_id == 1:
            verifier.feeds.on_credit(FEED.address, 1000, [FeatureWant("s", 1, 0)])
        committed += step(verifier, engine)["s"].tokens
    sent = b"".join(chunk.data for chunk in verifier.feeds.pop_outgoing(FEED.address))
    assert sent == bytes([*source.tokens, *expected[:5]])


def test_the_feature_cache_returns_any_range_and_shares_full_pages_within_a_tenant():
    rng = random.Random(0)
    tokens = rng.choices(range(256), k=70)
    data = bytes(byte for token in tokens for byte in (token, 255 - token))
    cache = FeatureCache(row_bytes=2, capacity_tokens=64)
    first = cache.new_session("a")
    for start_row, end in ((0, 5), (5, 37), (16, 40), (40, 70)):  # the third was recomputed after a preemption
        cache.extend(first, tokens, start_row, memoryview(data)[2 * start_row : 2 * end])
    for _ in range(200):
        begin, end = sorted(rng.sample(range(71), 2))
        assert cache.read(first, begin, end) == data[2 * begin : 2 * end]
    assert cache.read(first, 60, 71) is None

    def after_cached_prefix(tenant):
        session = cache.new_session(tenant)
        cache.extend(session, tokens, 48, memoryview(data)[96:])
        return cache.read(session, 0, 70)

    assert after_cached_prefix("a") == data
    assert after_cached_prefix("b") is None
    cache.extend(cache.new_session("c"), tokens, 0, memoryview(data))  # evicts the pages of "a"
    assert after_cached_prefix("a") is None
    assert cache.read(first, 0, 70) == data


async def test_the_service_closes_released_requests_and_fails_with_its_engine():
    verifier, engine = make_verifier()
    service = VerifierService(verifier, engine, pb.VerifierDescription(), {})
    start(verifier, "s")
    service.start()
    try:
        await until(lambda: verifier.num_used_kv_tokens, "the first step")
        await service.Release(ReleaseRequest(session_id="s", lease_epoch=1), None)
        await until(lambda: not engine.computed, "the request to be closed without another round")
        engine.broken = True
        start(verifier, "next")
        await service.Release(ReleaseRequest(session_id="unknown"), None)  # wakes the loop
        await bounded(service.failed.wait())
    finally:
        await service.stop()


def test_the_probe_fails_if_correct_drafts_are_not_accepted():
    with pytest.raises(EngineFailed, match="accepted 0 of 4 correct drafts"):
        round_probe.probe(ScriptedRoundEngine(ignores_drafts=True))


@pytest.mark.parametrize(("rounding", "invariant"), [(0.0, True), (1e-9, False)])
def test_the_probe_notices_when_a_row_depends_on_the_others(rounding, invariant):
    engine = ScriptedRoundEngine(rounding=rounding)
    assert round_probe.probe(engine) is invariant
    assert not engine.computed


class StaleStateEngine(ScriptedRoundEngine):
    """Its logprobs are wrong in a step without drafts that follows one with drafts."""

    had_drafts = False

    def step(self, batch):
        has_drafts = any(item.drafts for item in batch.rounds)
        self.rounding = float(self.had_drafts and not has_drafts)
        self.had_drafts = has_drafts
        return super().step(batch)


def test_the_probe_tells_a_stale_recurrent_state_from_rounding():
    round_probe.check_state_after_drafts(ScriptedRoundEngine(rounding=0.2))
    with pytest.raises(EngineFailed, match="the step after 4 accepted drafts"):
        round_probe.check_state_after_drafts(StaleStateEngine())


def test_costs_are_measured_for_the_batch_sizes_that_fit():
    engine = ScriptedRoundEngine(slots=8)
    assert round_probe.measure_costs(engine, budget_s=float("inf")) == ((1, 0.01), (5, 0.01), (20, 0.01))
    assert not engine.computed
