"""A model with recurrent layers gives the same tokens across drafts, batches, preemption, cache tiers and failover."""

import random
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.tiers import TieredCache, WritePolicy
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.types.errors import Unsupported
from paceline.common.types.messages import Verdict
from paceline.draft.engines import load_draft_engine
from paceline.engine.kv_cache.states import StateCapacity
from paceline.verifier.sessions import VerifierLimits

from tests.models.engine_tiny import VOCAB, random_tokens, tiny_engine
from tests.models.hybrids import config_of, hybrid_model, save
from tests.support.waiting import bounded
from tests.unit.cache.prefixes.test_cache_tiers import DictStore
from tests.unit.verifier.test_verifier_prefixes import serve
from tests.unit.verifier.verifier_kit import opening, task

STEP_TOKENS = 96
ROOMY = {"kv_tokens": 8192, "states": StateCapacity(sessions=4, checkpoints=32)}


def node(family, store, write=WritePolicy.THROUGH, **options):
    return serving(tiny_engine(config_of(family).get_text_config(), **(ROOMY | options)), store, write)


@asynccontextmanager
async def serving(engine, store, write=WritePolicy.THROUGH, memory_bytes=64 << 20):
    """A verifier with its own memory tier, above a store that others may share."""
    tiers = TieredCache(MemoryTier(memory_bytes), {"store": store}, write=write)
    with serve(engine, tiers, VerifierLimits(step_tokens=STEP_TOKENS)) as served:
        yield served
        await bounded(served.connector._saver.wait_until_stored())


class Request:
    """Stands for the router and a drafter that knows the ``expected`` output, but makes mistakes."""

    def __init__(self, source, expected=(), rng=None):
        self.source, self.expected, self.rng = source, expected, rng
        self.output, self.rounds, self.accepted, self.cached = [], 0, 0, None

    @property
    def is_done(self):
        return len(self.output) == self.source.sampling.max_tokens

    def open_on(self, served):
        tokens = (*self.source.tokens[: self.source.prompt_len], *self.output)
        self.source = replace(self.source, tokens=tokens, lease_epoch=self.source.lease_epoch + 1)
        assert served.verifier.open(self.source, 0.0)
        served.connector.on_open(self.source)
        self.submit(served)

    def submit(self, served):
        count = self.rng.choice((0, 1, 3, 7, 20, 64)) if self.rng else 0
        right = self.expected[len(self.output) :][:count]
        drafts = [token if self.rng.random() < 0.93 else self.rng.randrange(VOCAB) for token in right]
        self.rounds += 1
        committed = self.output[len(self.source.tokens) - self.source.prompt_len :]
        assert served.verifier.submit("r1", task(self.source, committed, drafts, round_id=self.rounds), 0.0) is None


async def run(served, requests, max_steps=10**9):
    """Serve the unfinished requests, and return the number of preemptions."""
    running = {request.source.session_id: request for request in requests if not request.is_done}
    for request in running.values():
        request.open_on(served)
    preemptions = 0
    while running and (max_steps := max_steps - 1) >= 0:
        served.woken.clear()
        while (plan := served.verifier.plan(0.0)) is None:
            await bounded(served.woken.wait())
            served.woken.clear()
        for piece in plan.slices:
            request = running[piece.session_id]
            request.cached = piece.start if request.cached is None else request.cached
        outputs = await served.step(plan)
        preemptions = served.verifier.report(plan, 0.0).preemptions
        for result in outputs.results:
            request, verdict = running[result.fence.session_id], result.outcome
            assert isinstance(verdict, Verdict), verdict
            request.output += verdict.tokens
            request.accepted += verdict.accepted
            if request.is_done:
                served.verifier.release(request.source.session_id, request.source.lease_epoch)
                del running[request.source.session_id]
            else:
                request.submit(served)
    return preemptions


def source(name, prompt, max_tokens):
    return opening(name, prompt, max_tokens=max_tokens, temperature=1.0, seed=len(prompt), tenant="a")


async def alone(family, sources):
    """Return each output of plain decoding, computed from scratch."""
    requests = [Request(replace(each, tenant=each.session_id)) for each in sources]
    async with node(family, DictStore()) as served:
        for request in requests:
            await run(served, [request])
    return [request.output for request in requests]


@pytest.mark.parametrize(("family", "seed"), [("qwen3_5", 0), ("lfm2", 1)])
async def test_long_outputs_survive_drafts_preemption_and_killed_verifiers(family, seed):
    rng, shared = random.Random(seed), random_tokens(seed, 100)
    lengths = (2100, 400, 400, 300, 200)
    sources = [
        source(f"s{i}", shared + random_tokens(i, rng.randint(1, 200)), count) for i, count in enumerate(lengths)
    ]
    expected = await alone(family, sources)
    requests, store = [Request(*pair, rng) for pair in zip(sources, expected, strict=True)], DictStore()
    preemptions = failovers = 0
    while not all(request.is_done for request in requests):
        states = StateCapacity(sessions=rng.choice((3, 5)), checkpoints=rng.choice((0, 2, 16)))
        kv_tokens = -(-max(len(each.tokens) + each.sampling.max_tokens for each in sources) // 16) * 16 + 16
        async with node(family, store, rng.choice(list(WritePolicy)), kv_tokens=kv_tokens, states=states) as served:
            assert served.engine.reserve("ballast", 1100) if failovers < 2 else True
            preemptions += await run(served, requests, max_steps=rng.randint(60, 90))
            if rng.randrange(2):
                await served.connector.flush()
        failovers += 1
    assert [request.output for request in requests] == expected
    assert failovers > 3
    assert preemptions > 0
    assert all(request.accepted for request in requests)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_chat_that_drops_its_reasoning_reuses_the_unchanged_prefix(restarts):
    store, history, shares = DictStore(), random_tokens(0, 300), []
    async with node("qwen3_5", store) as first:
        for turn in range(5):
            unchanged, history = len(history), history + random_tokens(turn, 40)
            request = Request(source(f"turn {turn}", (*history, 5, 6), 80))  # the template opens the reasoning
            async with node("qwen3_5", store) as fresh:
                await run(fresh if restarts else first, [request])
            assert [request.output] == await alone("qwen3_5", [source("alone", (*history, 5, 6), 80)])
            shares.append(request.cached / (unchanged - 20))  # the last answer is new to the prompt
            history += tuple(request.output[-20:])
    assert min(shares[1:]) >= 0.9


async def test_a_drained_request_continues_from_its_latest_page():
    store, request = DictStore(), Request(source("s", random_tokens(0, 50), 200))
    async with node("qwen3_5", store, WritePolicy.SELECTIVE) as served:
        await run(served, [request], max_steps=100)
        await served.connector.flush()
    request.cached = None
    async with node("qwen3_5", store) as served:
        await run(served, [request])
    assert request.cached == 144
    assert [request.output] == await alone("qwen3_5", [source("s", random_tokens(0, 50), 200)])


async def test_pages_without_their_state_are_computed_again():
    store, requests = DictStore(), [Request(source(name, random_tokens(0, 100), 5)) for name in "ab"]
    async with node("qwen3_5", store, states=StateCapacity(sessions=1, checkpoints=0)) as served:
        await run(served, requests[:1])
    async with node("qwen3_5", store) as served:
        await run(served, requests[1:])
    assert (requests[1].cached, requests[1].output) == (0, requests[0].output)


def test_a_draft_model_with_recurrent_layers_is_refused(tmp_path):
    config = DraftConfig(engine=EngineConfig(model=str(save(hybrid_model("lfm2"), tmp_path)), kv_tokens=512))
    with pytest.raises(Unsupported, match="a draft model with recurrent layers"):
        load_draft_engine(config, lambda _: None)
