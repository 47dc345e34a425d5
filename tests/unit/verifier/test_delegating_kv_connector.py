"""The KV connector of a delegating verifier, on an engine whose cache is a dict. tests/vllm runs it on vLLM."""

import asyncio
import threading
import time
from collections import deque
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from itertools import takewhile
from tempfile import NamedTemporaryFile
from weakref import WeakSet

import numpy as np
import pytest
from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.blocks import HEADER_BYTES
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import Link
from paceline.cache.prefixes.tiers import TieredCache, WritePolicy
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.types import wire
from paceline.common.types.messages import ResyncReason
from paceline.common.types.wire.columns import to_verdicts
from paceline.engine.kv_cache.block_cache import CacheDescription
from paceline.engine.kv_cache.block_layout import PIECE_BYTES, Block, BlockLayout, LayerGroup, Part, piece_sizes
from paceline.v1.verifier_pb2 import VerdictColumns
from paceline.verifier.delegating.executor import DelegatingExecutor
from paceline.verifier.delegating.result_loop import ResultLoop
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.ledger import SessionLedger
from paceline.verifier.sessions import VerifierLimits
from paceline.verifier.tiers.chain import Chain
from paceline.verifier.tiers.engine_cache import BlockRecords
from paceline.verifier.tiers.loader import WRITE_BYTES

from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.cache.prefixes.test_cache_tiers import DictStore
from tests.unit.verifier.round_engine_kit import ScriptedRoundEngine, in_thread
from tests.unit.verifier.verifier_kit import Words, opening, task

PROMPT = (1, 2, 3, 4, 5, 6, 7, 1, 2, 3, 4)  # five blocks and one token

ARENA_BYTES = 512 << 20


def layout_of(*groups, lookahead=0):
    sizes = [piece_sizes(group.block_bytes) for group in groups]
    parts = tuple(tuple(Part(f"{i} {j}", size) for j, size in enumerate(own)) for i, own in enumerate(sizes))
    return BlockLayout(groups, parts, alignment=2, hash_tokens=1, lookahead=lookahead)


PLAIN = layout_of(LayerGroup(2, 64))
WINDOWED = layout_of(LayerGroup(2, 64), LayerGroup(1, 64, reach=3), lookahead=2)
RECURRENT = layout_of(LayerGroup(2, 64), LayerGroup(2, 2 * PIECE_BYTES + 1, reach=1), lookahead=1)
ONLY_WINDOWS = layout_of(LayerGroup(2, 64, reach=3))


@dataclass
class Engine(ScriptedRoundEngine):
    """A round engine and its block cache. A block's bytes repeat the group and the tokens that it depends on."""

    layout: BlockLayout = PLAIN
    blocks: dict = field(default_factory=dict)
    transfers: list = field(default_factory=list)  # blocks in each
    loaded: list = field(default_factory=list)
    prefixes: WeakSet = field(default_factory=WeakSet)
    max_writes: int = 100
    num_held: int = 0
    breaks: bool = False  # in the next step that runs a request
    fails_requests: bool = False  # after it has cached their blocks
    prefill_token_s: float = PATIENCE_S
    copies: deque = field(default_factory=deque)  # the number of each that has not been awaited
    may_publish: threading.Event = field(default_factory=threading.Event)
    arena = description = None

    def __post_init__(self):
        super().__post_init__()
        self.may_publish.set()

    def cost_curve(self):
        return ((1, self.prefill_token_s),)

    def step(self, wait):
        running = list(self.requests.runnable)
        for request in running:
            end = (len(request.tokens) - max(1, self.layout.lookahead)) // 2 * 2
            prefix = Prefix(self, request.tokens)
            for block in (*self.layout.full_blocks(0, end), *self.layout.checkpoint(end)):
                self.blocks[prefix.name(block)] = b"garbage" if self.breaks else prefix.name(block)
            if self.fails_requests:
                self.requests.fail(request, FloatingPointError("NaN"))
        self.broken = self.breaks and bool(running)
        return super().step()

    def new_prefix(self, tenant, tokens, images):
        self.prefixes.add(prefix := Prefix(self, list(tokens)))
        return prefix

    def start_copies(self):
        pass

    def queue_copy(self, num_blocks):
        self.transfers.append(num_blocks)
        self.copies.append(len(self.transfers))

    def wait_for_copy(self):
        if self.copies.popleft() > self.max_writes:
            raise RuntimeError("out of memory")
        return 0.0

    def checkpoint_requests(self):
        pass


def names(tokens):
    return [bytes([0, *tokens[:end]]) for end in range(2, len(tokens) + 1, 2)]


@dataclass(eq=False)
class Prefix:
    engine: Engine
    tokens: list
    loading: list = None
    written: list = field(default_factory=list)

    def name(self, block):
        return bytes([block.group, *self.tokens[: block.end + self.engine.layout.lookahead]])

    def has(self, blocks):
        return all(self.name(block) in self.engine.blocks for block in blocks)

    def in_arena(self, blocks, offsets):
        """Yield each block with the views of its parts."""
        offsets = iter(offsets)
        for block in blocks:
            parts = self.engine.layout.parts[block.group]
            yield block, [self.engine.arena[next(offsets) :][: part.num_bytes] for part in parts]

    def extend(self, tokens):
        self.tokens += tokens

    def count_resident(self, limit):
        return max(end for end in range(0, limit + 1, 2) if self.has(self.engine.layout.full_blocks(0, end)))

    def count_resumable(self, limit):
        ends = range(0, self.count_resident(limit) + 1, 2)
        return max(end for end in ends if self.has(self.engine.layout.checkpoint(end)))

    def count_in_use(self, limit):
        return 0

    def read(self, blocks, offsets):
        present = list(takewhile(lambda block: self.has([block]), blocks))
        for block, parts in self.in_arena(present, offsets):
            for index, part in enumerate(parts):
                part[:] = repeated(self.engine.blocks[self.name(block)] + bytes([index]), len(part))
        if present:
            self.engine.queue_copy(len(present))
            self.engine.num_held += 1
        return len(present)

    def finish_read(self):
        self.engine.num_held -= 1

    def begin_load(self, blocks):
        self.loading, self.written = blocks, []
        self.engine.num_held += 1

    def write(self, count, offsets):
        self.engine.queue_copy(count)
        for block, parts in self.in_arena(self.loading[len(self.written) :][:count], offsets):
            expected = (repeated(self.name(block) + bytes([index]), len(part)) for index, part in enumerate(parts))
            self.written.append(self.name(block) if all(map(np.array_equal, parts, expected)) else b"wrong")
        return count

    def finish_load(self, num_written):
        assert self.engine.may_publish.wait(PATIENCE_S)
        if self.loading is not None:
            self.engine.num_held -= 1
            self.engine.loaded += self.written[:num_written]
            self.engine.blocks |= {name: name for name in self.written[:num_written]}
            self.loading = None


def repeated(name, size):
    return np.frombuffer(name * (size // len(name) + 1), np.uint8)[:size]


class Store(DictStore):
    def __init__(self, *, refuses=False):
        super().__init__()
        self.refuses = refuses
        self.responding = asyncio.Event()
        self.responding.set()

    async def fetch(self, records):
        await self.responding.wait()
        return await super().fetch(records)

    async def put(self, records):
        return [False] * len(records) if self.refuses else await super().put(records)


class Rig:
    def __init__(self, store, engine, remote, memory_bytes, **cache_options):
        self.engine = engine
        self.results = asyncio.Queue()
        memory = MemoryTier(memory_bytes, Arena.shared(engine.description.arena_path, populate=False))
        self.tiers = TieredCache(memory, {"store": store}, **cache_options)
        self.verifier = DelegatingVerifier(engine.info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=Words)
        self.executor = DelegatingExecutor(
            self.verifier, remote, connect=OPEN.channel, tiers=self.tiers, wake=self._wake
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

    async def finish(self, session_id, tokens):
        """Serve a request of one token, which closes it."""
        await self.prefill(opening(session_id, tokens, max_tokens=1))

    def _wake(self):
        self.loop.wake()

    def _deliver(self, results, report):
        for result in results["r1"]:
            self.results.put_nowait(result)


@contextmanager
def remote_engine(engine):
    with NamedTemporaryFile() as file:
        engine.arena = np.asarray(np.memmap(file.name, np.uint8, "w+", shape=(ARENA_BYTES,)))
        engine.description = CacheDescription(engine.layout, arena_path=file.name)
        with in_thread(engine, engine) as remote:
            yield remote


@asynccontextmanager
async def running(store, engine=None, write=WritePolicy.THROUGH, memory_bytes=1, **cache_options):
    engine = engine or Engine()
    with remote_engine(engine) as remote:
        rig = Rig(store, engine, remote, memory_bytes, write=write, **cache_options)
        tasks = [asyncio.create_task(runner.run()) for runner in (*rig.executor.runners, rig.loop)]
        try:
            yield rig
        finally:
            for background in tasks:
                background.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            rig.connector.close()


@pytest.fixture
async def store():
    store = Store()
    async with running(store) as first:
        await first.prefill(opening("first", PROMPT))
        await until(lambda: len(store.records) == 5)
    assert first.engine.transfers == [5]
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
        assert rig.engine.loaded == names(PROMPT)


async def test_a_salted_session_stores_blocks_of_its_own(store):
    async with running(store) as rig:
        await rig.prefill(replace(opening("salted", PROMPT), cache_salt="x"))
        await until(lambda: len(store.records) == 10)


async def test_a_failed_copy_keeps_the_earlier_blocks_and_resumes_the_session():
    store, layout, prompt = Store(), layout_of(LayerGroup(2, WRITE_BYTES // 2)), PROMPT[:7]
    async with running(store, Engine(layout=layout)) as first:
        await first.prefill(opening("s1", prompt))
        await until(lambda: len(store.records) == 3 * len(layout.parts[0]))
    async with running(store, Engine(layout=layout, max_writes=1)) as rig:
        await rig.prefill(opening("s1", prompt))
        assert (rig.engine.loaded, rig.engine.num_held) == (names(prompt)[:2], 0)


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


async def test_the_blocks_of_a_failed_request_are_not_saved_even_at_a_drain():
    store = Store()
    async with running(store, Engine(fails_requests=True)) as rig:
        assert (await rig.prefill(opening("failed", PROMPT))).outcome.reason is ResyncReason.FAILED
        rig.engine.fails_requests = False
        await rig.finish("sound", (7, 7, 7))
        await rig.executor.save_recent_prompts()
        await until(lambda: store.records)
    assert len(store.records) == 1


async def test_blocks_are_not_copied_again_for_a_store_that_has_them_or_refuses_them():
    for store in (Store(), Store(refuses=True)):
        async with running(store, write=WritePolicy.SELECTIVE) as rig:
            await rig.prefill(opening("s1", PROMPT))
            await rig.connector.flush(PATIENCE_S)
            await rig.connector.flush(PATIENCE_S)
        assert rig.engine.transfers == [5]


async def test_a_verifier_does_not_copy_what_another_has_stored(store):
    async with running(store, Engine(blocks={name: name for name in names(PROMPT)})) as rig:
        await rig.prefill(opening("s1", PROMPT))
        await rig.connector.flush(PATIENCE_S)
    assert rig.engine.transfers == []


async def test_a_hot_prefix_returns_to_a_store_that_lost_it():
    store = Store()
    async with running(store, write=WritePolicy.SELECTIVE) as rig:
        await rig.finish("s0", PROMPT)
        for use in ("s1", "s2"):
            store.records.clear()
            await rig.finish(use, PROMPT)
            await until(lambda: len(store.records) == 5)


async def test_a_short_prompt_is_stored_on_its_second_use_even_if_the_engine_has_lost_it():
    store = Store()
    async with running(store, write=WritePolicy.SELECTIVE) as rig:
        await rig.finish("first", PROMPT)
        await rig.connector._saver.wait_until_stored()
        assert rig.engine.transfers == []
        rig.engine.blocks.clear()
        await rig.finish("second", PROMPT)
        await until(lambda: len(store.records) == 5)


@pytest.mark.parametrize(("tracked_blocks", "num_stored"), [(5, 0), (10, 5)])
async def test_a_first_use_is_remembered_for_the_configured_number_of_blocks(tracked_blocks, num_stored):
    store = Store()
    async with running(store, write=WritePolicy.SELECTIVE, max_tracked_keys=tracked_blocks) as rig:
        for session_id, tokens in (("first", PROMPT), ("other", PROMPT[::-1]), ("second", PROMPT)):
            await rig.finish(session_id, tokens)
            await rig.connector._saver.wait_until_stored()
            rig.engine.blocks.clear()
        assert len(store.records) == num_stored


@pytest.mark.parametrize("memory_bytes", [1, 1 << 20])
async def test_a_load_waits_until_its_prompt_fits_and_reads_ahead_if_memory_has_room(store, memory_bytes):
    engine = Engine()
    engine.info = replace(engine.info, kv_tokens=len(PROMPT) + 3)
    async with running(store, engine, memory_bytes=memory_bytes) as rig:
        rig.verifier.open(first := opening("first", (7,) * 4, max_tokens=2), 0.0)
        rig.executor.on_open(first)
        await until(lambda: rig.connector._prefilling)
        rig.open(opening("second", PROMPT, max_tokens=2))
        await until(lambda: rig.verifier.num_waiting_rounds == 1)
        if memory_bytes > 1:
            await until(lambda: len(list(rig.tiers.memory.keys())) == 5)
            store.responding.clear()
        assert rig.engine.loaded == []
        rig.verifier.submit("r1", task(first), 0.0)
        rig.loop.wake()
        assert [(await rig.next_result()).fence.session_id for _ in range(2)] == ["first", "second"]
        assert rig.engine.loaded == names(PROMPT)
        assert rig.tiers.counters()["store"]["read"] == 5


async def test_a_prefix_in_memory_takes_one_copy_and_no_copy_keeps_pages_or_memory():
    prompt = [1, 2, 3, 4, 5, 6, 7] * 8
    async with running(Store(), write=WritePolicy.BACK, memory_bytes=1 << 20) as rig:
        await rig.finish("first", prompt)
        await rig.connector._saver.wait_until_stored()
        rig.engine.blocks.clear()
        await rig.finish("second", prompt)
        await rig.connector._saver.wait_until_stored()
        assert (rig.engine.transfers, rig.engine.loaded) == ([27, 27], names(prompt[:-1]))
        await until(lambda: not rig.engine.num_held)
        rig.tiers.memory.delete(list(rig.tiers.memory.keys()))
        assert rig.tiers.memory.allocate(Link(b"all", None, ARENA_BYTES - 4096)) is not None


async def test_sessions_with_one_prefix_load_it_once_although_a_step_delays_its_publication(store):
    engine = Engine()
    store.responding.clear()
    async with running(store, engine) as rig:
        for name in "abc":
            rig.verifier.open(source := opening(name, PROMPT), 0.0)
            rig.executor.on_open(source)
        await until(lambda: engine.num_held)
        engine.may_publish.clear()
        store.responding.set()
        await until(lambda: len(rig.connector._loads) < 3)
        await rig.connector._engine.new_prefix(next(iter(rig.connector._sessions.values())).prefix.chain).look_up()
        engine.may_publish.set()
        await until(lambda: not rig.connector._loads)
    assert (engine.loaded, rig.tiers.counters()["store"]["read"]) == (names(PROMPT), 5)


async def test_a_store_that_is_slower_than_the_prefill_is_not_waited_for(store):
    store.responding.clear()
    async with running(store, Engine(prefill_token_s=1e-9)) as rig:
        rig.tiers.tiers[0].speed.record_lookup(1.0)
        await rig.prefill(opening("s1", PROMPT))
        assert (rig.engine.loaded, rig.tiers.counters()["store"]["declined"]) == ([], 5)


async def test_routers_are_told_what_a_read_costs_against_the_prefill():
    async with running(Store(), Engine(prefill_token_s=320e-9)) as rig:  # a token has 32 bytes
        costs = [rig.executor.read_cost("store")]
        for seconds in (5.0, 50.0):
            rig.tiers.tiers[0].speed.record_probe(10**9, seconds)
            costs.append(rig.executor.read_cost("store"))
    assert costs == [0.1, 0.5, 1.0]


async def test_full_blocks_are_not_loaded_without_a_checkpoint_after_them():
    store = Store()
    async with running(store, Engine(layout=RECURRENT)) as first:
        await first.prefill(opening("s1", PROMPT))
        await first.connector.flush(PATIENCE_S)
    async with running(store, Engine(layout=RECURRENT)) as rig:
        await rig.prefill(opening("s1", (*PROMPT[:7], 7, 7, 7)))
        assert (rig.engine.loaded, rig.tiers.counters()["store"]["read"]) == ([], 0)


@pytest.mark.parametrize("layout", [WINDOWED, RECURRENT, ONLY_WINDOWS], ids=["windows", "states", "only_windows"])
@pytest.mark.parametrize(("num_shared", "position"), [(22, 18), (17, 10), (9, 0)])
async def test_a_session_resumes_from_the_last_whole_checkpoint_that_it_shares(layout, num_shared, position):
    text, store = [1, 2, 3, 4, 5, 6, 7] * 4, Store()
    for length in (12, 20):
        async with running(store, Engine(layout=layout)) as first:
            await first.prefill(opening("s1", text[:length]))
            await first.connector.flush(PATIENCE_S)
    prompt = [*text[:num_shared], *[1] * 30]
    async with running(store, engine := Engine(layout=layout)) as rig:
        await rig.prefill(opening("s1", prompt))
    loaded = Prefix(Engine(layout=layout, blocks=dict.fromkeys(engine.loaded)), prompt)
    assert (loaded.count_resumable(40), b"wrong" in engine.loaded) == (position, False)
    assert max(map(len, store.records.values())) <= HEADER_BYTES + PIECE_BYTES


async def test_the_engine_extends_a_prefix_across_both_sockets_and_forgets_it_with_the_verifier():
    engine = Engine(blocks={name: name for name in names(PROMPT)})
    async with running(Store(), engine) as rig:
        cache = rig.connector._engine

        def new_prefix(tokens):
            chain = Chain(PLAIN, SessionLedger(opening(tokens=tokens)))
            chain.update()
            return cache.new_prefix(chain)

        prefix = new_prefix(PROMPT[:5])
        assert await prefix.look_up() == (4, 4, 0)
        prefix.chain.ledger.tokens += PROMPT[5:9]
        prefix.chain.update()
        blocks = [BlockRecords(Block(0, end), [rig.tiers.memory.allocate(Link(b"", None, 64))]) for end in (4, 8)]
        assert (await prefix.read(blocks)).num_blocks == 2
        assert bytes(blocks[1].records[0].payload[:9]) == names(PROMPT)[3]
        assert await prefix.look_up() == (8, 8, 0)
        del prefix

        async def is_forgotten():
            await new_prefix(PROMPT[:3]).look_up()
            return [item.tokens for item in engine.prefixes] == [list(PROMPT[:3])]

        await until(is_forgotten)
