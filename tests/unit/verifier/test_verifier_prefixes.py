"""The KV connector: sessions load prefixes that another engine computed, with unchanged outputs."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import pytest
import torch
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.tiers import TieredCache, WritePolicy
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.types.messages import SessionOpen, Verdict
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.fake.features import HIDDEN_SIZE
from paceline.engine.interface import StepPlan
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers.projection import Projector
from paceline.text.codec import TextCodec
from paceline.verifier.ledger import SessionLedger
from paceline.verifier.native.executor import NativeExecutor
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits
from paceline.verifier.tiers.chain import Chain
from paceline.verifier.tiers.connector import KvConnector
from paceline.verifier.tiers.engine_cache import BlockRecords
from paceline.verifier.tiers.reuse import MIN_PROMPT_TOKENS
from paceline.verifier.verifier import StepOutput

from tests.support.waiting import PATIENCE_S, until
from tests.unit.cache.prefixes.test_cache_tiers import DictStore
from tests.unit.verifier.verifier_kit import opening, task

CODEC = TextCodec(fake_tokenizer_files())
PROMPT = tuple(b"what others have computed is read, and what nobody has is computed: the answer is the same. ")
BLOCK = 2 * PAGE
SLOW = ((1, 1.0), (16, 16.0))  # a step's cost: reading is always sooner


@dataclass
class Node:
    """A verifier whose cache tiers may be shared with others."""

    engine: FakeEngine
    verifier: NativeVerifier
    executor: NativeExecutor
    thread: ComputeThread
    woken: asyncio.Event

    @property
    def connector(self) -> KvConnector:
        return self.executor.runners[-1]

    async def step(self, plan: StepPlan) -> StepOutput:
        return self.executor.complete(plan, await self.thread.run(self.executor.prepare(plan)), 0.0)[0]

    async def first_round(self, source: SessionOpen, *, looks: bool = True) -> tuple[int, tuple[int, ...]]:
        """Return a session's cached token count and first committed tokens. ``looks`` enables the tiers."""
        self.woken.clear()
        assert self.verifier.open(source, 0.0)
        if looks:
            self.executor.on_open(source)
        assert self.verifier.submit("r1", task(source), 0.0) is None
        reused = None
        while True:
            plan = await self._plan()
            reused = plan.slices[0].start if reused is None else reused
            if results := (await self.step(plan)).results:
                verdict = results[0].outcome
                assert isinstance(verdict, Verdict)
                await self.thread.run(lambda: None)  # what was copied has been handed on
                self.engine.check_integrity()
                return reused, verdict.tokens

    async def _plan(self) -> StepPlan:
        plan = self.verifier.plan(0.0)
        if plan is None:  # its prefix is on its way
            async with asyncio.timeout(PATIENCE_S):
                await self.woken.wait()
            plan = self.verifier.plan(0.0)
        assert plan is not None
        return plan


class Late(DictStore):
    """Misses on the first lookup, as the Redis store does before it has discovered its servers."""

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return [is_present and self.num_lookups > 1 for is_present in await super().contains(keys)]


class Gate(DictStore):
    """A store that responds only while its gate is open."""

    def __init__(self) -> None:
        super().__init__()
        self.open, self.waiting = asyncio.Event(), 0
        self.open.set()

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        self.waiting += not self.open.is_set()
        await self.open.wait()
        return await super().contains(keys)


@pytest.fixture
def tiers() -> TieredCache:
    return TieredCache(MemoryTier(1 << 20), {})


def projector(fingerprint: str) -> Projector:
    weight = torch.arange(8.0 * HIDDEN_SIZE).view(4, 2 * HIDDEN_SIZE).sin()
    return Projector(fingerprint, (0, 2), weight, torch.ones(4), 1e-5)


@contextmanager
def serve(engine, tiers: TieredCache, limits: VerifierLimits) -> Iterator[Node]:
    thread, woken = ComputeThread("test"), asyncio.Event()
    verifier = NativeVerifier(
        engine, engine.info, limits=limits, incarnation="inc-1", detokenizer=CODEC.detokenizer, cost_curve=SLOW
    )
    executor = NativeExecutor(verifier, engine, thread, connect=OPEN.channel, tiers=tiers, wake=woken.set)
    served = Node(engine, verifier, executor, thread, woken)
    background = asyncio.create_task(served.connector.run())
    try:
        yield served
    finally:
        background.cancel()
        served.connector.close()
        thread.close()


def node(tiers: TieredCache, kv_tokens: int = 1024, *projectors: str, model: FakeOptions | None = None):
    engine = FakeEngine(model, kv_tokens=kv_tokens, sleep=None, projectors=list(map(projector, projectors)))
    return serve(engine, tiers, VerifierLimits())


async def test_a_session_starts_on_what_another_engine_computed(tiers: TieredCache) -> None:
    source = opening(tokens=PROMPT, tenant="a")
    with node(tiers) as first, node(tiers) as second:
        reused, tokens = await first.first_round(source)
        assert reused == 0
        assert await second.first_round(source) == (len(PROMPT) // BLOCK * BLOCK, tokens)


async def test_another_tenant_finds_nothing(tiers: TieredCache) -> None:
    with node(tiers) as first, node(tiers) as second:
        _, tokens = await first.first_round(opening(tokens=PROMPT, tenant="a"))
        assert await second.first_round(opening(tokens=PROMPT, tenant="b")) == (0, tokens)


async def test_a_salt_separates_blocks_that_count_against_one_tenant(tiers: TieredCache) -> None:
    hits = []
    for salt in ("", "x", "y", "x"):
        with node(tiers) as fresh:
            reused, _ = await fresh.first_round(replace(opening(tokens=PROMPT, tenant="a"), cache_salt=salt))
        hits.append(reused > 0)
    assert (hits, list(tiers.tenants())) == ([False, False, False, True], ["a"])


async def test_evicted_blocks_are_loaded_again(tiers: TieredCache) -> None:
    with node(tiers, kv_tokens=len(PROMPT) + PAGE) as only:
        _, tokens = await only.first_round(opening("s1", PROMPT, max_tokens=2))
        only.verifier.release("s1", 1)
        await only.first_round(opening("s2", PROMPT[::-1], max_tokens=2))
        only.verifier.release("s2", 1)
        assert await only.first_round(opening("s3", PROMPT, max_tokens=2)) == (len(PROMPT) // BLOCK * BLOCK, tokens)


async def test_a_shared_prefix_is_loaded_once(tiers: TieredCache) -> None:
    with node(tiers) as first, node(tiers) as second:
        await first.first_round(opening(tokens=PROMPT))
        hits = tiers.memory.counts.hits
        for name in ("s1", "s2", "s3"):
            source = opening(name, PROMPT)
            assert second.verifier.open(source, 0.0)
            second.connector.on_open(source)
        await until(lambda: not second.connector._loads, "all to go on")
        assert tiers.memory.counts.hits == hits + len(PROMPT) // BLOCK
        second.engine.check_integrity()
        assert (await second.first_round(opening("s4", PROMPT)))[0] == len(PROMPT) // BLOCK * BLOCK


async def test_a_session_that_is_opened_again_waits_for_its_own_blocks(tiers: TieredCache) -> None:
    with node(tiers) as first, node(tiers) as second:
        _, tokens = await first.first_round(opening(tokens=PROMPT))
        older = opening(tokens=PROMPT)
        assert second.verifier.open(older, 0.0)
        second.connector.on_open(older)
        await asyncio.sleep(0)  # its blocks are on their way
        found = await second.first_round(replace(older, lease_epoch=older.lease_epoch + 1))
        assert found == (len(PROMPT) // BLOCK * BLOCK, tokens)


@pytest.mark.parametrize("meanwhile", ["nothing", "evicted", "computed"])
async def test_page_changes_during_a_store_lookup_are_safe(meanwhile: str) -> None:
    shelf, prompt = Gate(), 2 * PROMPT
    full = TieredCache(MemoryTier(1 << 20), {"shelf": shelf}, write=WritePolicy.THROUGH)
    model = FakeOptions(row_ms=1e3)  # as it says, without taking that long
    with node(full, model=model) as first, node(TieredCache(MemoryTier(1), {"shelf": shelf}), model=model) as second:
        _, tokens = await first.first_round(opening(tokens=prompt))
        await until(lambda: len(shelf.records) == len(prompt) // BLOCK, "all to be written")
        await second.first_round(opening("s1", prompt[: BLOCK + 1], max_tokens=1), looks=False)
        second.verifier.release("s1", 1)
        shelf.open.clear()
        first_round = asyncio.create_task(second.first_round(opening("s2", prompt)))
        await until(lambda: shelf.waiting, "the store to be asked")
        if meanwhile == "evicted":
            assert second.engine.reserve("all", second.engine.info.kv_tokens)
            second.engine.free("all", keep=False)
        elif meanwhile == "computed":
            await second.first_round(opening("s3", prompt[: 3 * BLOCK + 1]), looks=False)
        shelf.open.set()
        reused, found = await first_round
        assert found == tokens
        assert reused == (0 if meanwhile == "evicted" else len(prompt) // BLOCK * BLOCK)
        second.engine.check_integrity()


async def test_a_replacement_process_loads_the_killed_ones_blocks() -> None:
    shelf = Late()
    before = TieredCache(MemoryTier(1 << 20), {"shelf": shelf}, write=WritePolicy.THROUGH)
    with node(before) as first:
        _, tokens = await first.first_round(opening(tokens=PROMPT))
        await until(lambda: len(shelf.records) == len(PROMPT) // BLOCK, "all to be written")
    shelf.num_lookups = 0  # as every new process finds it
    after = TieredCache(MemoryTier(1 << 20), {"shelf": shelf})
    with node(after) as second:
        await until(lambda: shelf.num_lookups, "the process to have started")
        resumed = replace(opening(tokens=PROMPT), tokens=(*PROMPT, *tokens))
        assert (await second.first_round(resumed))[0] == len(PROMPT) // BLOCK * BLOCK


async def test_a_cache_that_breaks_costs_neither_request_nor_step() -> None:
    class Broken(MemoryTier):
        def use(self, keys):
            raise RuntimeError("a bug")

        def put(self, link, record, owner, **options):
            raise RuntimeError("another bug")

    with node(TieredCache(Broken(1 << 20), {})) as broken, node(TieredCache(MemoryTier(1 << 20), {})) as whole:
        source = opening(tokens=PROMPT)
        assert await broken.first_round(source) == await whole.first_round(source)


async def test_a_damaged_block_is_computed_again_and_replaced() -> None:
    shelf, source, model = DictStore(), opening(tokens=PROMPT), FakeOptions(row_ms=1e3)
    for expected in (0, BLOCK, 2 * BLOCK):
        with node(TieredCache(MemoryTier(1), {"shelf": shelf}, write=WritePolicy.THROUGH), model=model) as fresh:
            assert (await fresh.first_round(source))[0] == expected
            await fresh.connector.save_recent_prompts(PATIENCE_S)
        if not expected:
            key = list(shelf.records)[1]
            shelf.records[key] = shelf.records[key][:-4] + b"torn"


async def test_a_session_released_while_loading_holds_no_pages(tiers: TieredCache) -> None:
    with node(tiers) as first, node(tiers) as second:
        await first.first_round(opening(tokens=PROMPT))
        source = opening(tokens=PROMPT)
        assert second.verifier.open(source, 0.0)
        second.connector.on_open(source)
        assert second.verifier.release(source.session_id, 1)
        await until(lambda: not second.connector._loads, "what came to be settled")
        second.engine.check_integrity()
        assert (await second.first_round(opening("s2", PROMPT)))[0] == len(PROMPT) // BLOCK * BLOCK


async def test_features_are_loaded_with_blocks_and_are_optional(tiers: TieredCache) -> None:
    end = len(PROMPT) // BLOCK * BLOCK
    with node(tiers, 1024, "old") as first, node(tiers, 1024, "old") as same, node(tiers, 1024, "new") as other:
        _, tokens = await first.first_round(opening(tokens=PROMPT))
        held = [first.engine.locate_features("s1", "old", 0, end)]
        assert await same.first_round(opening(tokens=PROMPT)) == (end, tokens)
        located = same.engine.locate_features("s1", "old", 0, end)
        assert same.engine.read_features([located]) == first.engine.read_features(held)
        assert not located.missing
        assert await other.first_round(opening(tokens=PROMPT)) == (end, tokens), "nothing is computed for their sake"
        assert other.engine.locate_features("s1", "new", 0, 1).missing
        assert not other.engine.locate_features("s1", "new", end, len(PROMPT)).missing


async def test_missing_features_are_not_saved(tiers: TieredCache) -> None:
    with node(tiers, 1024, "old") as first, node(tiers, len(PROMPT) + 2 * PAGE, "new") as other:
        await first.first_round(opening(tokens=PROMPT[: BLOCK + 1]))
        before = set(tiers.memory.keys())
        await other.first_round(opening(tokens=PROMPT))
        assert len(set(tiers.memory.keys()) - before) == 2 * (len(PROMPT) // BLOCK - 1), "of what it computed itself"


async def test_a_draining_verifier_flushes_unwritten_blocks() -> None:
    shelf, source = DictStore(), opening(tokens=PROMPT)
    mine, theirs = (TieredCache(MemoryTier(1 << 20), {"shelf": shelf}) for _ in range(2))
    with node(mine) as leaving, node(theirs) as staying:
        _, tokens = await leaving.first_round(source)
        assert mine.counters()["shelf"]["written"] == 0
        await leaving.connector.flush(PATIENCE_S)
        assert await staying.first_round(source) == (len(PROMPT) // BLOCK * BLOCK, tokens)


@pytest.mark.parametrize("memory_bytes", [1 << 20, 1], ids=["from memory", "from the engine"])
@pytest.mark.parametrize(
    ("write", "is_long", "stored_after"),
    [("selective", False, 2), ("selective", True, 1), ("through", False, 1), ("back", True, None)],
)
async def test_a_write_policy_stores_a_prompt_after_so_many_uses(memory_bytes, write, is_long, stored_after) -> None:
    shelf, prompt = DictStore(), (8 * PROMPT)[: MIN_PROMPT_TOKENS + (1 if is_long else -1)]
    if write == "back" and memory_bytes == 1:
        stored_after = 1  # it overflows at once
    num_blocks = (len(prompt) - 1) // BLOCK
    with node(TieredCache(MemoryTier(memory_bytes), {"shelf": shelf}, write=WritePolicy(write)), 2048) as first:
        for use in (1, 2):
            _, tokens = await first.first_round(opening(f"s{use}", prompt, max_tokens=1))
            await first.connector._saver.wait_until_stored()
            assert len(shelf.records) == (num_blocks if use >= (stored_after or 3) else 0)
    num_stored = len(shelf.records) * BLOCK
    with node(TieredCache(MemoryTier(1), {"shelf": shelf}), 2048, model=FakeOptions(row_ms=1e3)) as second:
        assert await second.first_round(opening("s3", prompt)) == (num_stored, tokens)


async def test_new_conversations_displace_ended_ones_from_a_full_memory_tier() -> None:
    prompts = [(number, *(8 * PROMPT)[:MIN_PROMPT_TOKENS]) for number in range(6)]
    tiers = TieredCache(MemoryTier(4 * MIN_PROMPT_TOKENS // BLOCK * 4096), {})
    with node(tiers, MIN_PROMPT_TOKENS + 2 * PAGE) as only:
        hits = []
        for turn, prompt in enumerate([*2 * prompts[:3], *2 * prompts[3:]]):
            hits.append((await only.first_round(opening(f"s{turn}", prompt, max_tokens=1)))[0])
            only.verifier.release(f"s{turn}", 1)
    assert hits == 2 * [0, 0, 0, *3 * [MIN_PROMPT_TOKENS]]


async def test_a_second_load_of_a_prefix_publishes_only_what_it_has_written(tiers: TieredCache) -> None:
    with node(tiers) as only:
        cache = only.connector._engine
        prefix = cache.new_prefix(Chain(cache.layout, SessionLedger(opening(tokens=PROMPT))))
        await prefix.look_up()
        blocks = prefix.chain.full_blocks(0, 2 * BLOCK)
        for written in (blocks, []):
            assert only.engine.reserve("all", only.engine.info.kv_tokens)
            only.engine.free("all", keep=False)
            prefix.begin_load([keyed.block for keyed in blocks])
            prefix.write([BlockRecords(one.block, [Record(one.last_key, one.num_bytes)]) for one in written])
            assert await prefix.finish_load() == len(written)
            assert (await prefix.look_up()).num_resident == len(written) * BLOCK


async def test_prompt_tokens_are_counted_by_where_they_came_from() -> None:
    shelf, prompt, model = DictStore(), 2 * PROMPT, FakeOptions(row_ms=1e3)
    with node(TieredCache(MemoryTier(1), {"shelf": shelf}, write=WritePolicy.THROUGH)) as first:
        await first.first_round(opening(tokens=prompt[: 2 * BLOCK + 1]))
        await until(lambda: len(shelf.records) == 2)
    tiers = TieredCache(MemoryTier(1 << 20), {"shelf": shelf})
    with node(tiers, model=model) as second, node(tiers, model=model) as third:
        await second.first_round(opening("from the store", prompt[: 3 * BLOCK + 1]))
        await third.first_round(opening("from memory", prompt[: 3 * BLOCK + 2]))
        await third.first_round(opening("from the engine", prompt[: BLOCK + 3]))
    assert tiers.prompt_tokens == {"shelf": 2 * BLOCK, "memory": 3 * BLOCK, "engine": BLOCK, "computed": BLOCK + 6}
