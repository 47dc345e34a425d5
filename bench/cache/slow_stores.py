"""The ``slow`` part of ``bench prefixes``: a prefix must be recomputed when loading it would take longer.

An engine runs in this process, without a cluster, above a Redis store and a disk store. Their reads are delayed so that
loading a prompt takes twice as long as computing it did just before. The cache learns each store's speed from the first
block of the first prompt.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import compress
from pathlib import Path
from typing import NamedTuple

from paceline.cache.prefixes.disk_store import DiskStore
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.redis_store import RedisBlockStore
from paceline.cache.prefixes.segment_folder import SegmentFolder
from paceline.cache.prefixes.store import Store
from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.redis_client.client import RedisClient
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.types.messages import NO_TRACE, Fence, PrefixDigest, Proposal, SessionOpen, Verdict, VerifyTask
from paceline.common.types.params import SamplingParams
from paceline.common.types.workers import CacheTier
from paceline.engine.assembly import EngineSpec, LoadedEngine, load_engine
from paceline.text.codec import TextCodec
from paceline.verifier.native.block_cache import NativeBlockCache
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits
from paceline.verifier.tiers.connector import KvConnector

from bench.lib.polling import TIMEOUT_S
from bench.lib.progress import progress

SLOWDOWN = 2.0  # load time over compute time
BUDGET_BYTES = 4 << 30
INCARNATION = "standalone"


class TimedOutput(NamedTuple):
    wait_s: float  # for the first token, or for the next one after a failure
    tokens: tuple[int, ...]


class SlowStore:
    """Wraps a store and delays each fetch by ``delay_per_byte_s`` for every byte returned."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._link = asyncio.Lock()  # or more reads in flight would make it fast
        self.delay_per_byte_s = 0.0

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return await self._store.contains(keys)

    async def fetch(self, records: Sequence[Record]) -> list[bool]:
        is_found = await self._store.fetch(records)
        num_bytes = sum(len(record.data) for record in compress(records, is_found))
        async with self._link:
            await asyncio.sleep(self.delay_per_byte_s * num_bytes)
        return is_found

    async def put(self, records: Sequence[Record]) -> list[bool]:
        return await self._store.put(records)

    async def delete(self, keys: Sequence[bytes]) -> None:
        await self._store.delete(keys)

    def state(self) -> CacheTier:
        return self._store.state()

    async def close(self) -> None:
        await self._store.close()


class StandaloneVerifier:
    """An engine and its verifier, serving one request at a time."""

    def __init__(self, thread: ComputeThread, loaded: LoadedEngine) -> None:
        self._thread = thread
        self._engine = loaded.engine
        self._verifier = NativeVerifier(
            self._engine,
            self._engine.info,
            limits=VerifierLimits(),
            incarnation=INCARNATION,
            detokenizer=TextCodec(loaded.tokenizer_files).detokenizer,
            cost_curve=self._engine.cost_curve(),
        )
        self._num_requests = 0

    def cached_bytes(self, prompt: Sequence[int]) -> int:
        """Return the size of a prompt's full blocks."""
        blocks = self._engine.blocks
        return len(prompt) // blocks.tokens * sum(blocks.segments.values())

    async def first_token(self, prompt: Sequence[int], tiers: TieredCache, *, store: bool = False) -> TimedOutput:
        """Time the first token, then clear the engine's KV cache. ``store`` first writes the prompt to the stores."""
        self._num_requests += 1
        session_id = f"s{self._num_requests}"
        load_finished = asyncio.Event()
        cache = NativeBlockCache(self._engine.blocks, self._thread)
        connector = KvConnector(
            self._verifier, cache, tiers, token_s=self._verifier.prefill_token_s, wake=load_finished.set
        )
        sampling = SamplingParams(temperature=0.0, max_tokens=2, ignore_eos=True)
        started = time.monotonic()
        opening = SessionOpen(
            session_id=session_id,
            lease_epoch=1,
            router_id="bench",
            tokens=tuple(prompt),
            prompt_len=len(prompt),
            sampling=sampling,
        )
        self._verifier.open(opening, started)
        connector.on_open(opening)
        fence = Fence(session_id, INCARNATION, 1, 1, len(prompt), PrefixDigest(prompt).value)
        self._verifier.submit("bench", VerifyTask(fence, Proposal((), "none"), NO_TRACE), started)
        while True:
            plan = self._verifier.plan(time.monotonic())
            if plan is None:
                await load_finished.wait()
                continue
            result = await self._thread.run(partial(self._engine.step, plan))
            served = self._verifier.complete(plan, result, time.monotonic())
            if served.results:
                break
        ttft_s = time.monotonic() - started
        outcome = served.results[0].outcome
        assert isinstance(outcome, Verdict), outcome
        if store:
            await connector.flush(TIMEOUT_S)
        self._verifier.release(session_id, 1)
        # Reserving every page evicts the cached ones.
        assert self._engine.reserve("all", self._engine.info.kv_tokens), "another session still holds KV pages"
        self._engine.free("all", keep=False)
        return TimedOutput(ttft_s, outcome.tokens)


async def measure(
    prompts: Sequence[Sequence[int]], model: str, *, threads: int, kv_tokens: int, url: str, folder: str
) -> dict[str, list[TimedOutput]]:
    """Time each prompt's first token without a cache (under the key "computed") and above each slow store."""
    thread = ComputeThread("engine")
    spec = EngineSpec(model=model, threads=threads, kv_tokens=kv_tokens)
    verifier = await thread.run(lambda: StandaloneVerifier(thread, load_engine(spec)))
    client = RedisClient(url, budget_s=TIMEOUT_S)
    await client.start()
    stores: dict[str, Store] = {
        "redis": RedisBlockStore(client),
        "folder": DiskStore([SegmentFolder(Path(folder), budget_bytes=BUDGET_BYTES)]),
    }
    slow_stores = {name: SlowStore(store) for name, store in stores.items()}
    caches = {f"slow {name}": TieredCache(MemoryTier(1), {name: store}) for name, store in slow_stores.items()}
    outputs: dict[str, list[TimedOutput]] = {name: [] for name in ("computed", *caches)}
    no_cache = TieredCache(MemoryTier(1), {})
    await verifier.first_token(prompts[0][:64], no_cache)  # warm-up
    with progress("slow: prefills", len(prompts) * (1 + len(outputs))) as step:
        for prompt in prompts:
            await fill_stores(verifier, prompt, stores)
            step()
            computed = await verifier.first_token(prompt, no_cache)
            outputs["computed"].append(computed)
            step()
            for slow_store in slow_stores.values():
                slow_store.delay_per_byte_s = SLOWDOWN * computed.wait_s / verifier.cached_bytes(prompt)
            for name, cache in caches.items():
                outputs[name].append(await verifier.first_token(prompt, cache))
                step()
    for name, cache in caches.items():
        counts = cache.tiers[0].counts
        print(f"{name}: {counts.declined} blocks recomputed instead, {counts.late} timed out, {counts.read} read")
    for store in stores.values():
        await store.close()
    thread.close()
    return outputs


async def fill_stores(verifier: StandaloneVerifier, prompt: Sequence[int], stores: Mapping[str, Store]) -> None:
    """Compute a prompt and write its blocks to every store."""
    cache = TieredCache(MemoryTier(1), stores)
    await verifier.first_token(prompt, cache, store=True)
    assert all(tier.counts.written and not tier.counts.refused for tier in cache.tiers), cache.counters()
