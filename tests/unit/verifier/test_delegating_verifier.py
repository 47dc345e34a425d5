"""The delegating verifier and the start-up probe, on a scripted round engine. tests/vllm runs them on vLLM."""

import random
import threading
from concurrent.futures import Future
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from paceline.common.types.features import FeatureWant, Feed
from paceline.common.types.messages import ResyncReason
from paceline.engine import round_probe, round_timing
from paceline.engine.round_engine import EngineFailed
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.common_pb2 import ReleaseRequest
from paceline.verifier.delegating.features import FeatureCache
from paceline.verifier.service import VerifierService
from paceline.verifier.sessions import PREEMPT_IDLE_S

from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.verifier.round_engine_kit import (
    ScriptedRoundEngine,
    in_thread,
    make_verifier,
    run_step,
    send_update,
    step,
)
from tests.unit.verifier.test_verifier_credit import update
from tests.unit.verifier.test_verifier_grammars import REGEX, Anything
from tests.unit.verifier.verifier_kit import opening, plain, task

FEED = Feed("draft:1", "draft-1", 1, "projector")


def start(verifier, name, now=0.0, **options):
    source = opening(name, **options)
    verifier.open(source, now)
    verifier.submit("r1", task(source), now)
    return source


def test_a_blocked_round_preempts_the_session_that_has_been_idle_for_a_while():
    verifier, engine = make_verifier(slots=1)
    idle = start(verifier, "idle")
    first = step(verifier, engine)["idle"].tokens
    late = start(verifier, "late", tokens=(4, 5))
    assert step(verifier, engine) == {}
    assert verifier.take_update(PREEMPT_IDLE_S / 2) is None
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


def test_a_newer_round_takes_the_output_of_the_one_that_it_replaces():
    verifier, engine = make_verifier()
    source = start(verifier, "s")
    [result], _ = run_step(verifier, engine, meanwhile=lambda: verifier.submit("r1", task(source, round_id=2), 0.0))
    assert (result.fence.round_id, result.outcome.tokens) == (2, plain(source)[0][:1])
    assert step(verifier, engine) == {}


def on_credit(verifier, credit, **options):
    source = opening("s1", max_tokens=40)
    source = replace(source, sampling=replace(source.sampling, **options))
    verifier.open(source, 0.0, Anything() if "grammar" in options else None)
    verifier.submit("r1", replace(task(source), credit=credit), 0.0)
    return source


def test_the_engine_uses_up_the_credit_without_a_further_message():
    verifier, engine = make_verifier()
    source = on_credit(verifier, 5)
    send_update(verifier, engine)
    results = [engine.step() for _ in range(5)]
    assert engine.is_idle
    verdicts = [verifier.complete(result, 0.0)[0].results[0].outcome for result in results]
    assert [verdict.tokens[0] for verdict in verdicts] == list(plain(source)[0][:5])
    assert verifier.take_update(0.0) is None


def test_outputs_beyond_a_recall_serve_the_next_rounds_without_a_step():
    verifier, engine = make_verifier()
    source = on_credit(verifier, 8)
    expected = plain(source)[0]
    send_update(verifier, engine)
    results = [engine.step() for _ in range(3)]
    verifier.submit("r1", replace(update(1), fence=task(source).fence), 0.0)
    assert [len(verifier.complete(result, 0.0)[0].results) for result in results] == [1, 0, 0]
    verifier.submit("r1", replace(task(source, expected[:1], round_id=2), credit=3), 0.0)
    assert [verifier.complete(None, 0.0)[0].results[0].outcome.tokens for _ in range(2)] == [
        expected[1:2],
        expected[2:3],
    ]
    assert not verifier.has_answerable_rounds
    assert step(verifier, engine)["s1"].tokens == expected[3:4]
    assert engine.is_idle


def test_the_engine_stops_at_a_stop_token_before_it_is_told():
    verifier, engine = make_verifier()
    first = plain(opening("s1", max_tokens=40))[0][0]
    on_credit(verifier, 8, stop_token_ids=(first,))
    send_update(verifier, engine)
    assert engine.step().tokens == [(first,)]
    assert engine.is_idle


@pytest.mark.parametrize("compiles", [True, False])
def test_only_its_own_request_waits_for_a_grammar_or_fails_with_it(compiles):
    verifier, engine = make_verifier(grammar=Future())
    on_credit(verifier, 1, grammar=REGEX, ignore_eos=False)
    start(verifier, "other")
    assert step(verifier, engine).keys() == {"other"}
    if compiles:
        engine.grammar.set_result(Anything())
        assert step(verifier, engine)["s1"].tokens
    else:
        engine.grammar.set_exception(ValueError("too complex"))
        resync = step(verifier, engine)["s1"]
        assert (resync.reason, verifier.sessions) == (ResyncReason.FAILED, 1)
        assert "too complex" in str(resync.cause)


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


@asynccontextmanager
async def serving(verifier, engine, **options):
    with in_thread(engine) as remote:
        service = VerifierService(verifier, remote, pb.VerifierDescription(), {}, **options)
        service.start()
        try:
            yield service
        finally:
            await service.stop()


async def test_the_service_closes_released_requests_and_fails_with_its_idle_engine():
    verifier, engine = make_verifier()
    start(verifier, "s")
    async with serving(verifier, engine) as service:
        await until(lambda: verifier.num_used_kv_tokens, "the first step")
        await service.Release(ReleaseRequest(session_id="s", lease_epoch=1), None)
        await until(lambda: not verifier.num_used_kv_tokens, "the request to be closed without another round")
        assert not service.failed.is_set()
        engine.broken = True
        await bounded(service.failed.wait())


@pytest.mark.parametrize("timeout", ["step_timeout_s", "stall_timeout_s"])
async def test_the_service_fails_if_a_step_never_ends(caplog, timeout):
    class Hanging(ScriptedRoundEngine):
        def step(self, wait):
            assert released.wait(PATIENCE_S)
            return super().step()

    released = threading.Event()
    verifier, _ = make_verifier()
    start(verifier, "s")
    runs = []
    async with serving(verifier, Hanging(), observe=runs.append, **{timeout: 0.01}) as service:
        await bounded(service.failed.wait())
        released.set()
    if timeout == "stall_timeout_s":  # its sessions move when its streams end
        assert "the engine is frozen or deadlocked" in caplog.text
        return
    assert verifier.sessions == 0
    assert runs[0].error == "EngineFailed"
    assert "has finished no step" in caplog.text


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

    def step(self, select=None):
        has_drafts = any(request.grant.drafts for request in self.requests.runnable)
        self.rounding = float(self.had_drafts and not has_drafts)
        self.had_drafts = has_drafts
        return super().step()


def test_the_probe_tells_a_stale_recurrent_state_from_rounding():
    round_probe.check_state_after_drafts(ScriptedRoundEngine(rounding=0.2))
    with pytest.raises(EngineFailed, match="the step after 4 accepted drafts"):
        round_probe.check_state_after_drafts(StaleStateEngine())


def test_costs_are_measured_for_the_batch_sizes_that_fit():
    engine = ScriptedRoundEngine(slots=8)
    assert round_timing.measure_profile(engine, budget_s=float("inf")).points == tuple(
        (n, 0.01) for n in (1, 5, 20, 40)
    )
    assert not engine.computed
