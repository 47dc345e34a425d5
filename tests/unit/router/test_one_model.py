"""A response has one model, also while verifiers with different weights or tokenizers serve one model id."""

import asyncio
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

import pytest
from paceline.common.types.errors import Unavailable
from paceline.common.types.requests import Committed, Resume, Started
from paceline_client import AsyncClient, ConnectionLostError, RetryPolicy

from tests.support.scripted_model import frontend
from tests.support.waiting import PATIENT_ROUTER, until
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import FILES, ScriptedVerifier, VerifierScript, plain
from tests.unit.router.routes import kit

REPLACED = "only with other weights or another tokenizer"
NEW_WEIGHTS = {"fingerprint": "e" * 64, "numerics_class": "class-b"}
NEW_TOKENIZER = {"tokenizer_fingerprint": "other", "files": {**FILES, "tokenizer.json": FILES["tokenizer.json"] + b" "}}
NEW_ROUNDING = {"numerics_class": "class-b"}
NO_GRACE = {"reconnect_max_s": 0.05}  # a response waits twice this long for a verifier
CHANGES = pytest.mark.parametrize("change", [NEW_WEIGHTS, NEW_TOKENIZER], ids=["weights", "tokenizer"])
TARGETS = pytest.mark.parametrize("targets", [{}, {"target_ttft_ms": 60_000}], ids=["direct", "queued"])


def verifier(**script):
    return ScriptedVerifier(VerifierScript(**script))


def num_up(router):
    return sum(worker.up for worker in router.snapshot().workers)


async def begin_on(router, first, *others):
    """Return the task of a request that has tokens from ``first``, which is paused. The others joined afterwards."""
    await asyncio.gather(*(other.kill() for other in others))
    await until(lambda: num_up(router) == 1)
    events = router.generate(ask(200))
    begun = [await anext(events), await anext(events)]
    first.script.pause = True
    await asyncio.gather(*(other.start(int(other.address.rpartition(":")[2])) for other in others))
    await until(lambda: num_up(router) == 1 + len(others))

    async def finish():
        return tokens_of([*begun, *[event async for event in events]])

    return asyncio.create_task(finish())


async def begun_elsewhere():
    """Return a request that resumes three tokens from a router and a verifier that are gone."""
    async with cluster([verifier()]) as router:
        events = await collect(router, ask(3))
    started = events[0]
    resume = Resume(PROMPT, tokens_of(events), started.seed, started.numerics_class, 1, started.session_id)
    return replace(ask(20), tokens=None, resume=replace(resume, model_digest=started.model_digest))


def without_digest(request):
    return replace(request, resume=replace(request.resume, model_digest=""))


@asynccontextmanager
async def serving(*verifiers, **settings):
    for one in verifiers:
        await one.start()
    try:
        async with frontend({**PATIENT_ROUTER, "verifiers": [one.address for one in verifiers], **settings}) as served:
            await until(lambda: num_up(served.router) == len(verifiers))
            yield served
    finally:
        for one in verifiers:
            await one.kill()


@CHANGES
@TARGETS
async def test_a_failover_to_another_model_fails_the_response_but_not_the_next(change, targets):
    old, new = verifier(), verifier(**change)
    async with cluster([old, new], **NO_GRACE, **targets) as router:
        response = await begin_on(router, old, new)
        await old.kill()
        with pytest.raises(Unavailable, match=REPLACED):
            await response
        assert new.opened == 0
        assert tokens_of(await collect(router, ask(5))) == plain(PROMPT, 5, 1)


@CHANGES
async def test_a_failover_passes_over_another_model_for_other_rounding(change):
    old, new, same = verifier(), verifier(**change), verifier(numerics_class="class-c")
    async with cluster([old, new, same], **NO_GRACE) as router:
        response = await begin_on(router, old, new, same)
        await old.kill()
        assert await response == plain(PROMPT, 200, 1)
    assert (new.opened, same.opened) == (0, 1)


@CHANGES
async def test_a_response_finishes_on_its_draining_verifier(change):
    old, new = verifier(), verifier(**change)
    async with cluster([old, new], **NO_GRACE) as router:
        response = await begin_on(router, old, new)
        old.leaving, old.script.pause = True, False
        assert await response == plain(PROMPT, 200, 1)
    assert new.opened == 0


@CHANGES
async def test_both_versions_take_new_requests(change):
    old, new = verifier(pause=True), verifier(pause=True, **change)
    async with (
        cluster([old, new]) as router,
        aclosing(router.generate(ask())) as first,
        aclosing(router.generate(ask())) as second,
    ):
        assert len({(await anext(events)).model_digest for events in (first, second)}) == 2


@CHANGES
@TARGETS
async def test_a_resume_on_another_model_is_refused(change, targets):
    request, new = await begun_elsewhere(), verifier(**change)
    async with cluster([new], **NO_GRACE, **targets) as router:
        with pytest.raises(Unavailable, match=REPLACED):
            await collect(router, request)
    assert new.opened == 0


@CHANGES
async def test_a_resume_finds_its_model_in_another_numerics_class(change):
    request, new = await begun_elsewhere(), verifier(**change)
    async with cluster([new, verifier(numerics_class="class-c")]) as router:
        events = await collect(router, request)
    assert (events[0].class_changed, new.opened) == (True, 0)
    assert tokens_of(events) == plain(PROMPT, 20, 1)[3:]


async def test_a_resume_without_a_digest_changes_class_only_if_the_router_knows_the_weights():
    request = without_digest(await begun_elsewhere())
    async with cluster([verifier(**NEW_ROUNDING)], **NO_GRACE) as router:
        with pytest.raises(Unavailable, match=REPLACED):
            await collect(router, request)
    old = verifier()
    async with cluster([old, verifier(**NEW_ROUNDING)]) as router:
        await old.kill()
        await until(lambda: num_up(router) == 1)
        events = await collect(router, request)
    assert [type(event) for event in events[:2]] == [Started, Committed]
    assert tokens_of(events) == plain(PROMPT, 20, 1)[3:]


@pytest.mark.parametrize(("change", "continues"), [(NEW_ROUNDING, True), (NEW_WEIGHTS, False), (NEW_TOKENIZER, False)])
async def test_the_sdk_resumes_on_another_router_only_with_the_same_model(change, continues):
    async with (
        serving(verifier()) as first,
        serving(verifier(**change), **NO_GRACE) as second,
        AsyncClient([first.address, second.address], retry=RetryPolicy(max_total_retries=3)) as client,
        client.stream("abc", max_tokens=200, seed=1) as stream,
    ):
        await anext(stream)
        await first.router.close()
        if continues:
            assert len((await stream.result()).tokens) == 200
        else:
            with pytest.raises(ConnectionLostError, match=REPLACED):
                await stream.result()


@pytest.mark.parametrize("fields", [{"prompt": "abc", "n": 4}, {"prompt": ["ab", "cd", "ef", "gh"]}])
async def test_all_choices_have_the_same_weights(fields):
    old, new = verifier(), verifier(**NEW_WEIGHTS)
    async with serving(old, new) as served:
        response = await served.http.post("/v1/completions", json={"max_tokens": 40, **fields})
    assert response.status_code == 200
    assert sorted([old.opened, new.opened]) == [0, 4]


async def test_choices_wait_for_the_model_of_the_first_instead_of_falling_back(tmp_path):
    big, small = verifier(model_id="big", max_sessions=1), verifier(model_id="small")
    await asyncio.gather(big.start(), small.start())
    try:
        async with kit.router(tmp_path, (big, small), kit.WITH_FALLBACK) as served:
            response = await kit.complete(served, n=3, max_tokens=20)
            assert (response.json()["model"], big.opened, small.opened) == ("big", 3, 0)
            big.script.overloaded = True
            response = await kit.complete(served, n=3)
            assert (response.json()["model"], big.opened, small.opened) == ("small", 3, 3)
            assert response.headers["x-paceline-fallback"] == "overloaded"
    finally:
        await asyncio.gather(big.kill(), small.kill())
