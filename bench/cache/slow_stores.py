"""Are prefixes ever read where computing them is sooner? Redis and a disk that are slow on purpose.

An engine in this process, without a cluster around it, and the tiers below it. What reading takes is stretched to twice
what computing the same prompt took just before. The first prompt's first block teaches how slow a store is.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from paceline.cache.blocks import Buffer, Record
from paceline.cache.disk_store import DiskStore
from paceline.cache.memory import MemoryTier
from paceline.cache.redis_store import RedisStore
from paceline.cache.segment_folder import SegmentFolder
from paceline.cache.store import Store
from paceline.cache.tiers import TieredCache, WritePolicy
from paceline.engine.assembly import EngineSpec, LoadedEngine, load_engine
from paceline.redis_client.client import RedisClient
from paceline.runtime.compute import ComputeThread
from paceline.text.codec import TextCodec
from paceline.types.messages import (
    NO_TRACE,
    Fence,
    PrefixDigest,
    Proposal,
    SessionOpen,
    Verdict,
    VerifyTask,
)
from paceline.types.params import SamplingParams
from paceline.types.workers import CacheTier
from paceline.verifier.kv_connector import KvConnector
from paceline.verifier.sessions import VerifierLimits
from paceline.verifier.verifier import Verifier

from tests.waiting import until

SLOWER = 2.0  # than computing
BUDGET_BYTES = 4 << 30


class Slow:
    """A store whose records take a while: so many seconds a byte."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.byte_s = 0.0

    async def match_prefix(self, keys: Sequence[bytes]) -> int:
        return await self._store.match_prefix(keys)

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        records = await self._store.fetch(keys)
        await asyncio.sleep(self.byte_s * sum(len(record) for record in records if record is not None))
        return records

    async def put(self, key: bytes, record: Record, parent: bytes | None) -> bool:
        return await self._store.put(key, record, parent)

    async def delete(self, keys: Sequence[bytes]) -> None:
        await self._store.delete(keys)

    def state(self) -> CacheTier:
        return self._store.state()

    async def close(self) -> None:
        await self._store.close()


class Alone:
    """An engine and its verifier, for one answer at a time."""

    def __init__(self, thread: ComputeThread, loaded: LoadedEngine) -> None:
        self._thread, self._engine = thread, loaded.engine
        codec = TextCodec(loaded.tokenizer_files)
        self._verifier = Verifier(
            self._engine, self._engine.info, limits=VerifierLimits(), incarnation="alone",
            detokenizer=codec.detokenizer,
            cost_curve=self._engine.cost_curve(),
        )  # fmt: skip
        self._asked = 0

    def bytes_of(self, prompt: Sequence[int]) -> int:
        """What is kept of it."""
        blocks = self._engine.blocks
        return len(prompt) // blocks.tokens * sum(blocks.segments.values())

    async def ask(self, prompt: Sequence[int], tiers: TieredCache) -> tuple[float, tuple[int, ...]]:
        """Seconds to the first token, and that token. The engine forgets all of it again."""
        self._asked += 1
        name, woken, clock = f"s{self._asked}", asyncio.Event(), time.monotonic
        prefixes = KvConnector(self._verifier, self._engine.blocks, self._thread, tiers, wake=woken.set)
        sampling = SamplingParams(temperature=0.0, max_tokens=2, ignore_eos=True)
        began = clock()
        opening = SessionOpen(
            session_id=name, lease_epoch=1, router_id="bench", tokens=tuple(prompt), prompt_len=len(prompt),
            sampling=sampling,
        )  # fmt: skip
        self._verifier.open(opening, began)
        prefixes.start_load(opening)
        fence = Fence(name, "alone", 1, 1, len(prompt), PrefixDigest(prompt).value)
        self._verifier.submit("bench", VerifyTask(fence, Proposal((), "none"), NO_TRACE), began)
        while True:
            plan = self._verifier.plan(clock())
            if plan is None:
                await woken.wait()
                continue
            result = await self._thread.run(partial(self._engine.step, plan))
            served = self._verifier.complete(plan, result, clock())
            prefixes.save_new_blocks(plan)
            if served[0].result is not None:
                break
        took_s, outcome = clock() - began, served[0].result.outcome
        assert isinstance(outcome, Verdict), outcome
        await self._thread.run(int)  # what is to be kept is copied
        self._verifier.release(name, 1)
        assert self._engine.reserve("all", self._engine.info.kv_tokens), "somebody else is here"
        self._engine.free("all", keep=False)
        return took_s, outcome.tokens


async def measured(
    prompts: Sequence[Sequence[int]], model: str, *, threads: int, kv_tokens: int, url: str, folder: str
) -> dict[str, list[tuple[float, tuple[int, ...]]]]:
    """Seconds to the first token, and that token, of each prompt: computed, and with each of the slow stores."""
    thread = ComputeThread("engine")
    spec = EngineSpec(model=model, threads=threads, kv_tokens=kv_tokens)
    alone = await thread.run(lambda: Alone(thread, load_engine(spec)))
    stores: dict[str, Store] = {
        "redis": RedisStore(RedisClient(url)),
        "folder": DiskStore([SegmentFolder(Path(folder), budget_bytes=BUDGET_BYTES)]),
    }
    slow = {name: Slow(store) for name, store in stores.items()}
    below = {f"slow {name}": TieredCache(MemoryTier(1), {name: store}) for name, store in slow.items()}
    seen: dict[str, list[tuple[float, tuple[int, ...]]]] = {"computed": [], **{name: [] for name in below}}
    nothing = TieredCache(MemoryTier(1), {})
    await alone.ask(prompts[0][:64], nothing)
    for prompt in prompts:
        await written(alone, prompt, stores)
        computed = await alone.ask(prompt, nothing)
        seen["computed"].append(computed)
        for store in slow.values():
            store.byte_s = SLOWER * computed[0] / alone.bytes_of(prompt)
        for name, tiers in below.items():
            seen[name].append(await alone.ask(prompt, tiers))
    for name, tiers in below.items():
        counts = tiers.tiers[0].counts
        print(f"{name}: {counts.declined} blocks left where they were, {counts.late} given up, {counts.read} read")
    for each in stores.values():
        await each.close()
    thread.close()
    return seen


async def written(alone: Alone, prompt: Sequence[int], stores: Mapping[str, Store]) -> None:
    """Have a prompt in all stores."""
    tiers = TieredCache(MemoryTier(BUDGET_BYTES), stores, write=WritePolicy.THROUGH, max_queued_bytes=BUDGET_BYTES)
    writing = asyncio.create_task(tiers.run())
    await alone.ask(prompt, tiers)
    counts, kept = [tier.counts for tier in tiers.tiers], tiers.memory.counts.kept
    await until(lambda: all(each.written + each.refused == kept for each in counts), "all to be written")
    writing.cancel()
    with suppress(asyncio.CancelledError):
        await writing
