"""Worker failures, restarts and resumed requests never change the output tokens."""

import asyncio
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from paceline.common.types.errors import InvalidRequest, NotFound, StaleLease, Unavailable
from paceline.common.types.messages import DraftResult
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed, Event, Request, Resume, SamplingRequest, Started

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, completed, tokens_of
from tests.unit.router.router_workers import (
    HEARTBEAT_S,
    DraftScript,
    Scripted,
    ScriptedDraft,
    ScriptedVerifier,
    VerifierScript,
    plain,
)


async def test_a_draft_worker_killed_mid_stream_changes_no_token_and_no_deadline_is_waited_out() -> None:
    drafts = ScriptedDraft()
    async with cluster(
        [ScriptedVerifier(VerifierScript(step_s=0.005))], [drafts], draft_deadline_ms=1e3 * FOREVER_S
    ) as router:
        events: list[Event] = []
        async with asyncio.timeout(PATIENCE_S):
            async for event in router.generate(ask(200)):
                events.append(event)
                if len(events) == 8:
                    await drafts.kill()
    assert tokens_of(events) == plain(PROMPT, 200, 1)
    assert completed(events).stats.missed_drafts <= 1


async def test_a_silent_draft_worker_costs_a_session_one_deadline_then_its_breaker_opens() -> None:
    async with cluster([ScriptedVerifier()], [ScriptedDraft(DraftScript(silent=True))], draft_deadline_ms=50) as router:
        events = await collect(router, ask(60))
        (worker,) = [worker for worker in router.snapshot().workers if worker.side == "draft"]
    assert tokens_of(events) == plain(PROMPT, 60, 1)
    assert completed(events).stats.missed_drafts == 1
    assert worker.breaker in {"open", "half_open"}


async def test_a_session_moves_to_another_draft_worker_when_its_own_dies() -> None:
    workers = [ScriptedDraft(incarnation="d-1"), ScriptedDraft(incarnation="d-2")]
    async with cluster([ScriptedVerifier(VerifierScript(step_s=0.005))], workers) as router:
        drafted_after = 0
        killed = False
        async with aclosing(router.generate(ask(4000))) as events:
            async for event in events:
                if isinstance(event, Committed):
                    drafted_after += event.drafted if killed else 0
                    if event.index > 30 and not killed:
                        killed = True
                        await next(worker for worker in workers if worker.sessions).kill()
                if drafted_after > 50:
                    return
    pytest.fail(f"{drafted_after} tokens were drafted after the kill")


async def test_a_verifier_killed_mid_stream_changes_no_token() -> None:
    targets = [ScriptedVerifier(VerifierScript(step_s=0.005), incarnation=f"t-{i}") for i in range(2)]
    async with cluster(targets, [ScriptedDraft()]) as router:
        tokens: list[int] = []
        epochs: list[int] = []
        killed = False
        async for event in router.generate(ask(200)):
            if isinstance(event, Committed):
                tokens.extend(event.verdict.tokens)
                epochs.append(event.lease_epoch)
                if len(tokens) > 40 and not killed:
                    killed = True
                    await next(target for target in targets if target.sessions).kill()
    assert tuple(tokens) == plain(PROMPT, 200, 1)
    assert epochs[-1] > epochs[0]


async def test_a_session_migrates_off_draining_workers_and_loses_no_round() -> None:
    targets = [ScriptedVerifier(VerifierScript(step_s=0.005), incarnation=f"t-{i}") for i in range(2)]
    drafts = [ScriptedDraft(incarnation=f"d-{i}") for i in range(2)]
    workers: list[Scripted] = [*targets, *drafts]
    async with cluster(targets, drafts) as router:
        events: list[Event] = []
        async for event in router.generate(ask(400, speculation=SpeculationParams(SpeculationMode.FIXED, 4))):
            events.append(event)
            if sum(bool(worker.sessions) for worker in workers) == 2 and not any(entry.leaving for entry in workers):
                for worker in workers:
                    worker.leaving = bool(worker.sessions)
        stats = router.snapshot()
    assert tokens_of(events) == plain(PROMPT, 400, 1)
    assert {entry.address: entry.leaving for entry in stats.workers} == {
        entry.address: entry.leaving for entry in workers
    }
    assert (stats.rounds.verifier_opens, stats.rounds.draft_opens) == (2, 2)
    assert stats.rounds.verifier_resyncs + stats.rounds.draft_resyncs + stats.rounds.verifiers_lost == 0


async def test_a_migration_to_another_numerics_class_sends_a_second_started() -> None:
    scripts = [VerifierScript(step_s=0.005, numerics_class=name) for name in ("class-a", "class-b")]
    targets = [ScriptedVerifier(script) for script in scripts]
    async with cluster(targets) as router:
        starts: list[Started] = []
        async for event in router.generate(ask(60)):
            if isinstance(event, Started):
                starts.append(event)
            elif isinstance(event, Committed) and event.index == 20:
                await next(target for target in targets if target.sessions).kill()
    assert [start.class_changed for start in starts] == [False, True]
    assert starts[0].numerics_class != starts[1].numerics_class
    assert starts[1].lease_epoch > starts[0].lease_epoch


async def test_losing_the_last_verifier_fails_the_request_after_the_grace_period() -> None:
    target = ScriptedVerifier(VerifierScript(step_s=0.005))
    async with cluster([target], reconnect_max_s=0.1) as router:
        stream = router.generate(ask(500))
        async for event in stream:
            if isinstance(event, Committed) and event.index == 10:
                await target.kill()
                break
        with pytest.raises(Unavailable) as ended:
            async for _ in stream:
                pass
        with pytest.raises(Unavailable, match="no verifier of model 'scripted' is up") as refused:
            await collect(router, ask(5))
    for error in (ended, refused):
        assert "127.0.0.1" not in str(error.value), "where workers are is nobody's business"


async def test_a_verifier_lost_during_open_is_reported() -> None:
    target, asked = ScriptedVerifier(), asyncio.Event()

    async def hang(request: Any, context: Any) -> Any:
        asked.set()
        await asyncio.sleep(FOREVER_S)

    target.Open = hang  # type: ignore[method-assign]
    async with cluster([target], reconnect_max_s=0.1) as router:
        pending = asyncio.create_task(collect(router, ask(5)))
        await asked.wait()
        await target.kill()
        with pytest.raises(Unavailable) as caught:
            await pending
    assert "CANCELLED" not in str(caught.value)


async def test_a_verifier_that_returns_in_time_continues_the_request() -> None:
    target = ScriptedVerifier(VerifierScript(step_s=0.005), incarnation="t-1")
    async with cluster([target]) as router:
        tokens: list[int] = []
        async for event in router.generate(ask(100)):
            if isinstance(event, Committed):
                tokens.extend(event.verdict.tokens)
                if event.index == 30:
                    port = int(target.address.rpartition(":")[2])
                    await target.kill()
                    target.incarnation = "t-2"
                    await target.start(port)
    assert tuple(tokens) == plain(PROMPT, 100, 1)


async def test_sessions_of_a_silent_verifier_migrate_to_a_live_one() -> None:
    silent, other = workers = [ScriptedVerifier(VerifierScript(silent=True)), ScriptedVerifier()]
    async with cluster(workers, heartbeat_timeout_ms=4e3 * HEARTBEAT_S) as router:
        responses = await asyncio.gather(*(collect(router, ask(20, seed)) for seed in range(4)))
    for seed, events in enumerate(responses):
        assert tokens_of(events) == plain(PROMPT, 20, seed)
    assert (silent.opened, other.opened) == (2, 4)


async def test_a_resync_of_the_draft_worker_costs_one_round_without_drafts() -> None:
    """Rounds do not wait for a new lease, so the verifier is paused to make one step outlast its opening."""
    resync_round = 5
    target = ScriptedVerifier(VerifierScript(pause=True))

    class ForgetfulDraft(ScriptedDraft):
        def propose(self, task: Any) -> DraftResult:
            if task.fence.round_id == resync_round:
                self.script.resync_once.add(task.fence.session_id)
                target.script.pause = True
            return super().propose(task)

    def is_open(lease_number: int) -> bool:
        leases = [session.draft for session in router._rounds._state.sessions.values()]
        if router.snapshot().rounds.draft_resyncs:
            assert all(leases), "the new lease must be requested at once"
        return drafts.opened == lease_number and any(lease and lease.incarnation for lease in leases)

    drafts = ForgetfulDraft()
    async with cluster([target], [drafts]) as router:
        response = asyncio.create_task(
            collect(router, ask(60, speculation=SpeculationParams(SpeculationMode.FIXED, 2)))
        )
        for lease_number in (1, 2):
            await until(partial(is_open, lease_number), f"draft lease {lease_number}")
            target.script.pause = False
        events = await bounded(response)
        assert router.snapshot().rounds.draft_resyncs == 1
    assert tokens_of(events) == plain(PROMPT, 60, 1)
    _prefill, *rounds, _last = (event for event in events if isinstance(event, Committed))
    assert [event.round_id for event in rounds if not event.drafted] == [resync_round]


async def test_a_resumed_request_continues_with_the_same_text() -> None:
    whole = plain(PROMPT, 50, 9)
    resume = Resume(PROMPT, whole[:20], seed=9, numerics_class="class-a", lease_epoch=3, session_id="s-lost")
    request = Request(resume=resume, sampling=SamplingRequest(max_tokens=50))
    async with cluster([ScriptedVerifier()], [ScriptedDraft()]) as router:
        events = await collect(router, request)
    started = events[0]
    assert isinstance(started, Started)
    assert (started.session_id, started.class_changed) == ("s-lost", False)
    assert started.lease_epoch > 3
    first = events[1]
    assert isinstance(first, Committed)
    assert first.index == 20
    assert tokens_of(events) == whole[20:]
    assert completed(events).completion_tokens == 50


async def test_a_resumed_request_that_had_finished_completes_immediately() -> None:
    resume = Resume(PROMPT, (97, 257), seed=9, numerics_class="class-a", lease_epoch=3, session_id="s-lost")
    async with cluster([ScriptedVerifier()]) as router:
        events = await collect(router, Request(resume=resume, sampling=SamplingRequest(max_tokens=50)))
    assert len(events) == 2
    assert completed(events).finish.stop_token_id == 257


async def test_a_resume_takes_over_from_a_stream_whose_loss_was_undetected() -> None:
    target = ScriptedVerifier()
    async with cluster([target], [ScriptedDraft()]) as router:
        lost = router.generate(ask(80, 3))
        started, first = await anext(lost), await anext(lost)
        target.script.pause = True
        assert isinstance(started, Started)
        assert isinstance(first, Committed)
        resume = Resume(PROMPT, first.verdict.tokens, 3, started.numerics_class, first.lease_epoch, started.session_id)
        request = Request(resume=resume, sampling=SamplingRequest(max_tokens=80))
        with pytest.raises(NotFound):
            await collect(router, replace(request, tenant="somebody else"))
        taking_over = asyncio.create_task(collect(router, request))
        with pytest.raises(StaleLease):
            async for _ in lost:
                pass
        target.script.pause = False
        events = await taking_over
    assert first.verdict.tokens + tokens_of(events) == plain(PROMPT, 80, 3)


@pytest.mark.parametrize(
    ("fields", "message"), [({"session_id": ""}, "session_id"), ({"lease_epoch": 2**63}, "lease_epoch")]
)
async def test_a_malformed_resume_is_refused_by_name(fields: dict[str, Any], message: str) -> None:
    resume = replace(Resume(PROMPT, (97,), 1, "class-a", 1, "s-1"), **fields)
    async with cluster([ScriptedVerifier()]) as router:
        with pytest.raises(InvalidRequest, match=message):
            await collect(router, Request(resume=resume))
