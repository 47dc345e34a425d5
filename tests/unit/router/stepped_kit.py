"""A router and a real verifier whose steps run when the test lets them, on an event loop that can skip time."""

import asyncio
import functools
import random
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

from paceline.cache.prefixes.blocks import make_key
from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.types.requests import Request, SamplingRequest
from paceline.engine.assembly import LoadedEngine
from paceline.engine.fake.engine import FakeEngine, FakeOptions, fake_tokenizer_files
from paceline.engine.kv_cache.prefix import hash_pages, make_salt
from paceline.router.router import Router
from paceline.verifier import assembly
from paceline.verifier.native.block_cache import block_layout
from paceline.verifier.service import SERVICE_NAME, VerifierService, add_to

from bench.lib.small_cluster import serving
from tests.support.skipping_loop import SkippingLoop
from tests.support.waiting import PATIENCE_S, until

STEP_TOKENS = 64
NEVER_S = 1e6


def in_skipping_time(test):
    """Run an asynchronous test on a ``SkippingLoop``."""

    @functools.wraps(test)
    def run(*arguments, **keywords):
        with asyncio.Runner(loop_factory=SkippingLoop) as runner:
            runner.run(test(*arguments, **keywords))

    return run


class SteppedEngine(FakeEngine):
    def __init__(self):
        super().__init__(FakeOptions(row_ms=1e3), sleep=None)  # so slow that loading a block always pays
        self.permits = threading.Semaphore(0)
        self.num_begun = 0
        self.num_rows = 0

    def step(self, plan):
        self.num_begun += 1
        assert self.permits.acquire(timeout=PATIENCE_S)
        self.num_rows += plan.rows
        return super().step(plan)

    def run_freely(self):
        self.permits.release(100_000)


@dataclass
class Stepped:
    router: Router
    engine: SteppedEngine
    service: VerifierService
    tiers: TieredCache
    num_permitted: int = 0

    async def wait_for_stored(self, request, num_tokens):
        """Wait until the store has the start of a prompt. A verifier writes and recovers it in the background."""
        (store,) = self.tiers.tiers
        layout = block_layout(self.engine.blocks)
        salt = make_salt(layout.numerics_class, request.tenant, page=layout.hash_tokens)
        hashes = list(hash_pages(salt, request.tokens[:num_tokens], page=layout.hash_tokens))
        stride = layout.alignment // layout.hash_tokens
        keys = [make_key(block_hash, layout.digest) for block_hash in hashes[stride - 1 :: stride]]

        async def has_all():
            return len(await store.find(keys)) == len(keys)

        await until(has_all, "the store to have the prompt")

    async def step_begun(self):
        await until(lambda: self.engine.num_begun > self.num_permitted, "a step to begin")

    async def step(self, count=1):
        for _ in range(count):
            await self.step_begun()
            self.num_permitted += 1
            self.engine.permits.release()

    async def skip(self, seconds):
        """Skip time, and wait for the heartbeat that this makes due."""
        link = self.router.snapshot().workers[0].link
        num_bytes = link.bytes_received
        asyncio.get_running_loop().skipped_s += seconds
        await until(lambda: link.bytes_received > num_bytes, "a heartbeat")

    async def slow_steps(self, count, seconds):
        for _ in range(count):
            await self.step_begun()
            await self.skip(seconds)
            await self.step()


@asynccontextmanager
async def stepped_cluster(cache=None, **settings):
    engine = SteppedEngine()
    loaded = LoadedEngine(engine, fake_tokenizer_files())
    config = VerifierConfig(engine=TargetEngineConfig(model="fake:"), step_tokens=STEP_TOKENS, cache=cache or {})
    verifier = assembly.build_verifier(config, loaded, "v-1")
    tiers = assembly.build_cache_tiers(config.cache)
    service = VerifierService(
        verifier,
        engine,
        assembly.describe(verifier, loaded),
        loaded.tokenizer_files,
        tiers=tiers,
        step_timeout_s=NEVER_S,
        stall_timeout_s=NEVER_S,  # the engine stands for one that computes while it waits
    )
    server = WorkerServer("127.0.0.1", 0, services=(SERVICE_NAME,), add=add_to(service))
    async with AsyncExitStack() as stack:
        address = await stack.enter_async_context(serving(server, service))
        stack.callback(engine.run_freely)
        router_config = RouterConfig(verifiers=(address,), heartbeat_timeout_ms=1e3 * NEVER_S, **settings)
        clock = asyncio.get_running_loop().time
        router = await Router.connect(router_config, clock=clock, rng=random.Random(7), timeout_s=PATIENCE_S)
        stack.push_async_callback(router.close)
        yield Stepped(router, engine, service, tiers)


def prompted(num_steps, max_tokens=1, seed=0, **fields):
    """Return a request whose prompt takes this many steps to prefill."""
    tokens = tuple(random.Random(seed).choices(range(97, 123), k=num_steps * STEP_TOKENS))
    return Request(tokens=tokens, sampling=SamplingRequest(max_tokens=max_tokens, seed=1, ignore_eos=True), **fields)
