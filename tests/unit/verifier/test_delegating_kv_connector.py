"""The KV connector of a delegating verifier, on an engine whose cache is a dict. tests/vllm runs it on vLLM."""

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from weakref import WeakSet

import pytest
from paceline.prefix_cache.memory import MemoryTier
from paceline.prefix_cache.tiers import TieredCache, WritePolicy
from paceline.runtime.rpc.trust import OPEN
from paceline.runtime.threads.compute import ComputeThread
from paceline.types import wire
from paceline.types.messages import ResyncReason
from paceline.types.wire.columns import to_verdicts
from paceline.v1.verifier_pb2 import VerdictColumns
from paceline.verifier.delegating.executor import DelegatingExecutor
from paceline.verifier.delegating.kv_connector import LOAD_BYTES
from paceline.verifier.delegating.result_loop import ResultLoop
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.unit.verifier.round_engine_kit import ScriptedRoundEngine, in_thread
from tests.unit.verifier.verifier_kit import Words, opening, task
from tests.waiting import PATIENCE_S, bounded, until

PROMPT = (1, 2, 3, 4, 5, 6, 7, 1, 2, 3, 4)  # five blocks and one token


@dataclass
class Engine(ScriptedRoundEngine):
    """A round engine and its block cache. A block's bytes are the tokens up to its end."""

    blocks: dict = field(default_factory=dict)
    transfers: list = field(default_factory=list)  # blocks in each
    loaded: list = field(default_factory=list)
    prefixes: WeakSet = field(default_factory=WeakSet)
    max_writes: int = 100
    num_held: int = 0
    breaks: bool = False  # in the next step that runs a request
    unsupported = ""
    block_tokens = 2
    block_bytes = LOAD_BYTES // 2
    layout_digest = bytes(32)

    def cost_curve(self):
        return ((1, PATIENCE_S),)

    def step(self, wait):
        running = list(self.requests.runnable)
        for request in running:
            self.blocks |= {name: b"garbage" if self.breaks else name for name in names(request.tokens)}
        self.broken = self.breaks and bool(running)
        return super().step()

    def new_prefix(self, tenant, tokens):
        self.prefixes.add(prefix := Prefix(self, list(tokens)))
        return prefix


def names(tokens):
    return [bytes(tokens[:end]) for end in range(2, len(tokens) + 1, 2)]


@dataclass(eq=False)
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
        self.engine.loaded += self.written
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
    def __init__(self, store, engine, remote, write):
        self.engine = engine
        self.results = asyncio.Queue()
        self.thread = ComputeThread("engine")
        self.tiers = TieredCache(MemoryTier(1), {"store": store}, write=write)
        self.verifier = DelegatingVerifier(engine.info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=Words)
        self.executor = DelegatingExecutor(
            self.verifier, remote, self.thread, connect=OPEN.channel, tiers=self.tiers, wake=self._wake
        )
        self.connector = self.executor.runners[-1]
        self.loop = ResultLoop(
            self.executor, remote, deliver=self._deliver, observe=None, clock=time.monotonic, timeout_s=PATIENCE_S
        )

    def open(self, source):
        self.verifier.open(source, 0.0)
        self.executor.on_open(source)
        self.verifier.submit("r1", task(source), 0.0)
        self.verifier.check_integrity()
        self._wake()

    async def next_result(self):
        result = await bounded(self.results.get())
        self.verifier.check_integrity()
        return result

    async def prefill(self, source):
        self.open(source)
        result = await self.next_result()
        assert result.fence.session_id == source.session_id
        return result

    def _wake(self):
        self.loop.wake()

    def _deliver(self, results, report):
        for result in results["r1"]:
            self.results.put_nowait(result)


@asynccontextmanager
async def running(store, engine=None, write=WritePolicy.THROUGH):
    engine = engine or Engine()
    with in_thread(engine, engine) as remote:
        rig = Rig(store, engine, remote, write)
        tasks = [asyncio.create_task(runner.run()) for runner in (rig.connector, rig.loop)]
        try:
            yield rig
        finally:
            for background in tasks:
                background.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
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
        result = await rig.prefill(opening("loading", PROMPT))
    (full_record,) = to_verdicts([result], VerdictColumns())
    assert wire.from_verify_result(wire.to_verify_result(full_record)).timing.cache_load_us > 0


async def test_only_the_loading_session_waits_for_a_slow_store_and_it_resumes_at_once(store):
    store.responding.clear()
    async with running(store) as rig:
        rig.open(opening("loading", PROMPT))
        assert rig.verifier.num_waiting_rounds == 0
        await rig.prefill(opening("other", (7, 7)))
        store.responding.set()
        assert (await rig.next_result()).fence.session_id == "loading"
        assert (rig.engine.loaded, max(rig.engine.transfers)) == (names(PROMPT), 2)


async def test_a_salted_session_stores_blocks_of_its_own(store):
    async with running(store) as rig:
        await rig.prefill(replace(opening("salted", PROMPT), cache_salt="x"))
        await until(lambda: len(store.records) == 10)


async def test_a_failed_copy_keeps_the_earlier_blocks_and_resumes_the_session(store):
    async with running(store, Engine(max_writes=1)) as rig:
        await rig.prefill(opening("s1", PROMPT))
        assert (rig.engine.loaded, rig.engine.num_held) == (names(PROMPT)[:2], 0)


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
        rig.engine.breaks = True
        assert (await rig.prefill(opening("s2", (7, 7)))).outcome.reason is ResyncReason.UNKNOWN_SESSION
        await rig.executor.flush()
    assert (store.records, rig.engine.transfers) == ({}, [])


async def test_blocks_are_not_copied_again_for_a_store_that_has_them_or_refuses_them():
    for store, transfers in ((Store(), [1] * 5), (Store(refuses=True), [1])):
        async with running(store, write=WritePolicy.SELECTIVE) as rig:
            await rig.prefill(opening("s1", PROMPT))
            await rig.connector.flush(PATIENCE_S)
            await rig.connector.flush(PATIENCE_S)
        assert rig.engine.transfers == transfers


def test_the_engine_extends_a_prefix_across_both_sockets_and_forgets_it_with_the_verifier():
    engine = Engine(blocks={name: name for name in names(PROMPT)})
    with in_thread(engine, engine) as remote:
        prefix = remote.block_cache.new_prefix("", PROMPT[:4])
        assert prefix.count_resident() == 2
        prefix.extend(PROMPT[4:8])
        assert [bytes(part) for [part] in prefix.read([1, 3])] == names(PROMPT)[1:4:2]
        assert prefix.count_resident() == 4
        del prefix
        assert remote.block_cache.new_prefix("", PROMPT[:2]).count_resident() == 1
        assert [item.tokens for item in engine.prefixes] == [list(PROMPT[:2])]
