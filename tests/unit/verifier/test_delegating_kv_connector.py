"""The KV connector of a delegating verifier, on an engine whose cache is a dict. tests/vllm runs it on vLLM."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import pytest
from paceline.engine.round_engine import BatchResult, EngineFailed, RoundResult
from paceline.prefix_cache.memory import MemoryTier
from paceline.prefix_cache.tiers import TieredCache, WritePolicy
from paceline.runtime.rpc.trust import OPEN
from paceline.runtime.threads.compute import ComputeThread
from paceline.types import wire
from paceline.types.wire.columns import to_verdicts
from paceline.v1.verifier_pb2 import VerdictColumns
from paceline.verifier.delegating.executor import DelegatingExecutor
from paceline.verifier.delegating.kv_connector import LOAD_BYTES, DelegatingKvConnector
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.unit.verifier.verifier_kit import ScriptedEngine, Words, opening, task
from tests.waiting import PATIENCE_S, bounded, until

PROMPT = (1, 2, 3, 4, 5, 6, 7, 1, 2, 3, 4)  # five blocks and one token


@dataclass
class Engine:
    """A round engine and its block cache. A block's bytes are the tokens up to its end."""

    blocks: dict = field(default_factory=dict)
    transfers: list = field(default_factory=list)  # blocks in each
    max_writes: int = 100
    num_held: int = 0
    broken: bool = False
    info = ScriptedEngine().info
    unsupported = ""
    block_tokens = 2
    block_bytes = LOAD_BYTES // 2
    facts = ()

    def step(self, batch):
        for item in batch.rounds:
            self.blocks |= {name: b"garbage" if self.broken else name for name in names(item.tokens)}
        if self.broken:
            raise EngineFailed("a worker died")
        return BatchResult([RoundResult(index, 1, tokens=[1]) for index in range(len(batch.rounds))], 0.01)

    def new_prefix(self, tenant, tokens):
        return Prefix(self, list(tokens))


def names(tokens):
    return [bytes(tokens[:end]) for end in range(2, len(tokens) + 1, 2)]


@dataclass
class Prefix:
    engine: Engine
    tokens: list
    start: int = 0
    written: list = field(default_factory=list)

    def extend(self, tokens):
        self.tokens += tokens

    def count_resident(self):
        return sum(name in self.engine.blocks for name in names(self.tokens))

    def read(self, indices):
        self.engine.transfers.append(len(indices))
        wanted = [names(self.tokens)[index] for index in indices]
        return [[memoryview(self.engine.blocks[name])] for name in wanted if name in self.engine.blocks]

    def begin_load(self, start, end):
        self.start = start
        self.engine.num_held += 1
        return True

    def write(self, payloads):
        if len(self.engine.transfers) == self.engine.max_writes:
            raise RuntimeError("out of memory")
        self.engine.transfers.append(len(payloads))
        self.written += map(bytes, payloads)

    def finish_load(self):
        self.engine.num_held -= 1
        self.engine.blocks |= zip(names(self.tokens)[self.start :], self.written, strict=False)


@dataclass
class Store:
    records: dict = field(default_factory=dict)
    refuses: bool = False
    responding: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self):
        self.responding.set()

    async def match_prefix(self, keys):
        return sum(key in self.records for key in keys)

    async def fetch(self, keys):
        await self.responding.wait()
        return [self.records.get(key) for key in keys]

    async def put(self, key, record, parent):
        if not self.refuses:
            self.records[key] = b"".join(record)
        return not self.refuses


class Rig:
    def __init__(self, store, engine, write):
        self.engine = engine
        self.woken = asyncio.Event()
        self.thread = ComputeThread("engine")
        self.tiers = TieredCache(MemoryTier(1), {"store": store}, write=write)
        self.verifier = DelegatingVerifier(engine.info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=Words)
        costs = [(1, PATIENCE_S)]
        self.connector = DelegatingKvConnector(
            self.verifier, engine.info, engine, self.thread, self.tiers, cost_curve=costs, wake=self.woken.set
        )
        self.executor = DelegatingExecutor(self.verifier, engine, connect=OPEN.channel, kv_connector=self.connector)

    def open(self, source):
        self.woken.clear()
        self.verifier.open(source, 0.0)
        self.executor.on_open(source)
        self.verifier.submit("r1", task(source), 0.0)
        self.verifier.check_integrity()

    async def step(self):
        """Return the ids of the sessions that ran."""
        plan = self.verifier.plan(0.0)
        self.executor.complete(plan, await self.thread.run(self.executor.prepare(plan)), 0.0)
        self.verifier.check_integrity()
        return [item.opening.session_id for item in plan.rounds]

    async def prefill(self, source):
        self.open(source)
        await bounded(self.woken.wait())
        await self.step()


@asynccontextmanager
async def running(store, engine=None, write=WritePolicy.THROUGH):
    rig = Rig(store, engine or Engine(), write)
    background = asyncio.create_task(rig.connector.run())
    try:
        yield rig
    finally:
        background.cancel()
        rig.connector.close()
        rig.thread.close()


@pytest.fixture
async def store():
    store = Store()
    async with running(store) as first:
        await first.prefill(opening("first", PROMPT))
        await until(lambda: len(store.records) == 5)
    assert first.engine.transfers == [1] * 5
    return store


async def test_the_first_result_tells_the_router_how_long_the_load_took(store):
    async with running(store) as rig:
        rig.open(opening("loading", PROMPT))
        await bounded(rig.woken.wait())
        plan = rig.verifier.plan(0.0)
        output, _ = rig.executor.complete(plan, await rig.thread.run(rig.executor.prepare(plan)), 0.0)
    (full_record,) = to_verdicts(output.results, VerdictColumns())
    assert wire.from_verify_result(wire.to_verify_result(full_record)).timing.cache_load_us > 0


async def test_only_the_loading_session_waits_for_a_slow_store_and_it_resumes_at_once(store):
    store.responding.clear()
    async with running(store) as rig:
        rig.open(opening("loading", PROMPT))
        assert (rig.verifier.plan(0.0), rig.verifier.num_waiting_rounds) == (None, 0)
        rig.open(opening("other", (7, 7)))
        await bounded(rig.woken.wait())
        assert await rig.step() == ["other"]
        rig.woken.clear()
        store.responding.set()
        await bounded(rig.woken.wait())
        assert all(rig.engine.blocks[name] == name for name in names(PROMPT))
        assert max(rig.engine.transfers) == 2
        assert await rig.step() == ["loading"]


async def test_a_salted_session_stores_blocks_of_its_own(store):
    async with running(store) as rig:
        await rig.prefill(replace(opening("salted", PROMPT), cache_salt="x"))
        await until(lambda: len(store.records) == 10)


async def test_a_failed_copy_keeps_the_earlier_blocks_and_resumes_the_session(store):
    async with running(store, Engine(max_writes=1)) as rig:
        rig.open(opening("s1", PROMPT))
        await bounded(rig.woken.wait())
        assert (list(rig.engine.blocks), rig.engine.num_held) == (names(PROMPT)[:2], 0)
        assert await rig.step() == ["s1"]


async def test_a_load_that_a_new_lease_replaces_frees_its_pages(store):
    store.responding.clear()
    async with running(store) as rig:
        rig.open(opening("s1", PROMPT))
        await until(lambda: rig.engine.num_held)
        await rig.prefill(opening("s1", (7, 7), lease_epoch=2))
        await until(lambda: not rig.engine.num_held)


async def test_the_pages_of_a_failed_step_are_never_stored():
    store = Store()
    async with running(store, write=WritePolicy.SELECTIVE) as rig:
        await rig.prefill(opening("s1", PROMPT))
        rig.engine.broken = True
        rig.open(opening("s2", (7, 7)))
        await bounded(rig.woken.wait())
        with pytest.raises(EngineFailed):
            await rig.step()
        await rig.executor.flush()
    assert (store.records, rig.engine.transfers) == ({}, [])


async def test_blocks_are_not_copied_again_for_a_store_that_has_them_or_refuses_them():
    for store, transfers in ((Store(), [1] * 5), (Store(refuses=True), [1])):
        async with running(store, write=WritePolicy.SELECTIVE) as rig:
            await rig.prefill(opening("s1", PROMPT))
            await rig.connector.flush(PATIENCE_S)
            await rig.connector.flush(PATIENCE_S)
        assert rig.engine.transfers == transfers
