"""The asyncio router over real grpc.aio streams to scripted workers."""

import asyncio
from contextlib import aclosing
from dataclasses import replace

import psutil
import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import (
    DeadlineExceeded,
    InvalidRequest,
    NotFound,
    Overloaded,
    Unavailable,
    Unsupported,
)
from paceline.common.types.messages import FinishReason, TokenSource
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed, Request, SamplingRequest, Started
from paceline.router.router import Router
from paceline.text.encoding import COUNTED_EXCESS

from tests.support.waiting import until
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, completed, tokens_of
from tests.unit.router.router_workers import CONTEXT, FILES, ScriptedDraft, ScriptedVerifier, VerifierScript, plain


async def test_a_request_yields_started_committed_and_completed_with_the_targets_tokens() -> None:
    async with cluster([ScriptedVerifier()], [ScriptedDraft()]) as router:
        events = await collect(router, ask())
    started, end = events[0], completed(events)
    assert isinstance(started, Started)
    assert (started.model, started.numerics_class, started.seed) == ("scripted", "class-a", 1)
    assert started.prompt_tokens == PROMPT
    assert tokens_of(events) == plain(PROMPT, 40, 1)
    indices = [event.index for event in events if isinstance(event, Committed)]
    assert indices == sorted(indices)
    assert end.finish.reason is FinishReason.LENGTH
    assert (end.prompt_tokens, end.completion_tokens) == (3, 40)
    assert end.stats.committed == 40
    assert end.stats.by_source[TokenSource.ACCEPTED] > 20
    assert end.stats.rounds < 20
    assert end.waits.verify_us >= 0.99 * end.stats.rounds * 1e6 * VerifierScript().step_s
    assert end.waits.router_us > 0


async def test_each_models_chats_are_rendered_with_its_own_template() -> None:
    """The models share a tokenizer.json, and one has no chat template."""
    text = b"{{ messages[0].content }}"
    scripts = [
        VerifierScript(model_id=name, files={**FILES, "chat_template.jinja": template})
        for name, template in {"a": b"A" + text, "b": b"B" + text, "none": b""}.items()
    ]
    async with cluster([ScriptedVerifier(script) for script in scripts]) as router:
        for name, expected in (("a", b"Ahi"), ("b", b"Bhi")):
            started = (await collect(router, ask(1, model=name, tokens=None, messages=(("user", "hi"),))))[0]
            assert isinstance(started, Started)
            assert bytes(started.prompt_tokens) == expected
        with pytest.raises(Unsupported, match="no chat template"):
            await collect(router, ask(1, model="none", tokens=None, messages=(("user", "hi"),)))


async def test_sixteen_sessions_are_batched_at_least_eight_per_message() -> None:
    target, drafts = ScriptedVerifier(VerifierScript(step_s=0.01, sessions_first=16)), ScriptedDraft()
    async with cluster([target], [drafts], cohorts=0) as router:
        responses = await asyncio.gather(*(collect(router, ask(120, seed)) for seed in range(16)))
        snapshot = router.snapshot()
    for seed, events in enumerate(responses):
        assert tokens_of(events) == plain(PROMPT, 120, seed)
    assert snapshot.sessions_per_message is not None
    assert snapshot.sessions_per_message >= 8, router.stats()
    assert snapshot.messages_per_token is not None
    assert snapshot.messages_per_token < 0.25


async def test_closing_the_generator_releases_the_session_on_both_workers() -> None:
    target, drafts = ScriptedVerifier(VerifierScript(step_s=0.005)), ScriptedDraft()
    async with cluster([target], [drafts]) as router:
        stream = router.generate(ask(1000))
        async for event in stream:
            if isinstance(event, Committed) and event.drafted:
                break
        await stream.aclose()
        await until(lambda: not target.sessions and not drafts.sessions, "both sessions to be released")
        assert router.snapshot().under_way == 0
        assert target.released
        assert drafts.released


async def test_text_and_chat_are_tokenized_with_the_targets_tokenizer() -> None:
    async with cluster([ScriptedVerifier()]) as router:
        text = await collect(router, ask(3, tokens=None, text="hello"))
        chat = await collect(router, ask(3, tokens=None, messages=(("user", "hello"),)))
    assert isinstance(text[0], Started)
    assert text[0].prompt_tokens == tuple(b"hello")
    assert isinstance(chat[0], Started)
    assert len(chat[0].prompt_tokens) > 5


@pytest.mark.parametrize(
    ("request_", "error", "message"),
    [
        (ask(model="nobody"), NotFound, "scripted"),
        (ask(tokens=()), InvalidRequest, "prompt"),
        (ask(tokens=(1,) * CONTEXT), InvalidRequest, "context length"),
        (ask(tokens=(258,)), InvalidRequest, "token ids"),
        (ask(text="x"), InvalidRequest, "exactly one"),
        (ask(speculation=SpeculationParams(drafter="oracle")), InvalidRequest, "ngram"),
    ],
)
async def test_an_invalid_request_is_refused_by_name(request_: Request, error: type[Exception], message: str) -> None:
    async with cluster([ScriptedVerifier()], [ScriptedDraft()]) as router:
        with pytest.raises(error, match=message):
            await collect(router, request_)


async def test_max_tokens_is_cut_to_the_context() -> None:
    async with cluster([ScriptedVerifier()]) as router:
        prompt = (97,) * (CONTEXT - 5)
        events = await collect(router, ask(100, tokens=prompt))
    assert len(tokens_of(events)) == 5
    assert completed(events).finish.reason is FinishReason.LENGTH


async def test_beyond_the_waiting_queue_requests_are_refused_at_once() -> None:
    async with cluster([ScriptedVerifier(VerifierScript(step_s=0.01))], max_sessions=2, max_waiting=1) as router:
        tasks = [asyncio.create_task(collect(router, ask(30, seed))) for seed in range(4)]
        results = await asyncio.gather(*tasks, return_exceptions=True)
    refused = [result for result in results if isinstance(result, BaseException)]
    assert len(refused) == 1
    assert isinstance(refused[0], Overloaded)
    assert refused[0].retry_after_s > 0


async def test_an_overloaded_target_refuses_with_its_own_retry_after() -> None:
    async with cluster([ScriptedVerifier(VerifierScript(overloaded=True))]) as router:
        with pytest.raises(Overloaded) as caught:
            await collect(router, ask())
    assert caught.value.retry_after_s == 0.7


async def test_a_request_ends_at_its_deadline() -> None:
    async with cluster([ScriptedVerifier(VerifierScript(step_s=0.05))]) as router:
        with pytest.raises(DeadlineExceeded):
            await collect(router, ask(1000, timeout_s=0.3))


async def test_speculation_off_asks_no_draft_worker() -> None:
    drafts = ScriptedDraft()
    async with cluster([ScriptedVerifier()], [drafts]) as router:
        events = await collect(router, ask(speculation=SpeculationParams(SpeculationMode.OFF)))
    assert drafts.message_sizes == []
    assert completed(events).stats.by_source[TokenSource.TARGET_ONLY] == 40


async def test_connect_without_a_verifier_reports_the_cause(dead_address: str) -> None:
    with pytest.raises(Unavailable, match=dead_address):
        await Router.connect(RouterConfig(verifiers=(dead_address,)), timeout_s=0.3)


async def test_models_and_stats_report_what_is_served() -> None:
    async with cluster([ScriptedVerifier(), ScriptedVerifier()], [ScriptedDraft()]) as router:
        (model,) = router.models()
        await collect(router, ask())
        stats = router.stats()
    assert (model.model_id, model.verifiers, model.drafts, model.drafters) == ("scripted", 2, 1, ("model", "ngram"))
    assert stats["rounds"]["committed_tokens"] == 40
    assert 0 < stats["router_share"] < 1


async def test_a_long_text_is_tokenised_in_the_pool_only_after_admission() -> None:
    long = Request(text="x" * 10 * CONTEXT, sampling=SamplingRequest(max_tokens=2))
    async with cluster([ScriptedVerifier(VerifierScript(step_s=0.01))], max_sessions=1, max_waiting=0) as router:
        async with aclosing(router.generate(ask(1000))) as events:
            await anext(events)
            with pytest.raises(Overloaded):
                await collect(router, long)
            with pytest.raises(InvalidRequest, match=r"context length .* got a text of 200000 characters"):
                await collect(router, replace(long, text="x" * 200_000))
        assert not psutil.Process().children()
        with pytest.raises(InvalidRequest, match=rf"context length .* got more than {CONTEXT + COUNTED_EXCESS}"):
            await collect(router, long)
        assert psutil.Process().children()
        assert router.snapshot().under_way == 0
        assert completed(await collect(router, ask(2))).completion_tokens == 2
