"""Serves a vLLM engine with cache tiers over gRPC, and makes it forget its KV cache between verifiers."""

import random
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, replace

import grpc
import torch
import transformers
from paceline.common.config.verifier import CacheConfig
from paceline.common.redis_client.keyspace import RECORD_PREFIX
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.types import wire
from paceline.common.types.messages import Verdict
from paceline.discovery.links import from_verify_results
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.round_engine import BatchUpdate
from paceline.speculation.step_shape import StepPrices, StepProfile
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub
from paceline.verifier.assembly import LoadedRoundEngine, build_target_tiers, build_verifier
from paceline.verifier.ledger import SessionLedger
from paceline.verifier.service import SERVICE_NAME, VerifierService, add_to
from paceline.verifier.tiers.chain import Chain
from paceline.vllm_adapter import loading

from tests.support.redis_servers import redis_client, run_command
from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.verifier.round_engine_kit import in_thread
from tests.unit.verifier.verifier_kit import opening, task
from tests.unit.verifier.verifier_service_kit import batch
from tests.vllm.kit import TINY, K, reference_tokens, save_tiny, verifier_config

ARGS = ("--block-size=32", "--kv-cache-memory-bytes=33554432")
WIDE = transformers.LlamaConfig(**{**TINY, "num_hidden_layers": 4, "num_key_value_heads": 4}, head_dim=128)


@dataclass
class Target:
    engine: object
    model: object  # transformers'
    folder: object

    def request(self, num_blocks=3, *, extra=5, max_tokens=4, **options):
        """Return a session whose prompt fills ``num_blocks``, and transformers' output."""
        length = (num_blocks and num_blocks * self.engine.block_cache.layout.alignment) + extra
        source = opening(tokens=random.Random(length).choices(range(256), k=length), max_tokens=max_tokens, **options)
        return source, reference_tokens(self.model, source.tokens, source.sampling)

    def forget(self):
        """Leave the engine as another verifier's would be, except that its pages hold garbage."""
        core = self.engine.block_cache.core
        self.engine.update(BatchUpdate(closed=list(self.engine._entries.by_id)))
        self.engine.step()
        assert core.reset_prefix_cache(), "pages have leaked"
        core.model_executor.collective_rpc(fill_with_garbage)


@torch.inference_mode()
def fill_with_garbage(worker):
    for cache in worker.model_runner.kv_caches:
        cache.view(torch.uint8).fill_(0x41)  # about 12 as a float of any size


@contextmanager
def start_target(folder, config, *args):
    with start_saved(folder, save_tiny(folder, config), *args) as target:
        yield target


@contextmanager
def start_saved(folder, model, *args):
    settings = verifier_config(folder, *ARGS, *args)
    with closing(loading.start(settings, LocalModel(folder, "tiny"))) as engine:
        engine.prices = StepPrices(StepProfile(((1, PATIENCE_S),)))  # so that loading always beats computing
        yield Target(engine, model, folder)


def tokens_of(verdicts):
    return [token for verdict in verdicts for token in verdict.tokens]


async def stored_records(url):
    """Return the records in Redis, by their names there."""
    async with redis_client(url) as client:
        names = await run_command(client, "KEYS", RECORD_PREFIX + b"*")
        return {name: await run_command(client, "GET", name) for name in names}


async def store_records(url, records):
    async with redis_client(url) as client:
        for name, record in records.items():
            assert await run_command(client, "SET", name, record)


@dataclass
class Client:
    stub: object
    service: object = None
    tiers: object = None

    def chain(self, source):
        chain = Chain(self.service._executor._kv_connector._engine.layout, SessionLedger(source))
        chain.update()
        return chain

    async def generate(self, source, expected, *, num_rounds=None):
        """Draft ``expected``, with the last draft wrong. Return the output and the number of cached prompt tokens."""

        def drafts_after(num_tokens):
            *correct, last = expected[num_tokens:][:K]
            return [*correct, last ^ 1]

        verdicts = await self.rounds(source, drafts_after, lambda verdicts: len(verdicts) == num_rounds)
        return tokens_of(verdicts), verdicts[0].cached

    async def rounds(self, source, drafts_after=lambda num_tokens: (), is_enough=lambda verdicts: False):
        """Run a session one round at a time. Without drafts, a head's are verified."""
        incarnation = (await self.stub.Open(wire.to_open(source), timeout=PATIENCE_S)).incarnation
        self.stream = self.stub.Rounds(timeout=PATIENCE_S)
        verdicts = []
        while not (verdicts and (verdicts[-1].finish or is_enough(verdicts))):
            tokens, round_id = tokens_of(verdicts), len(verdicts) + 1
            next_round = task(source, tokens, drafts_after(len(tokens)), round_id=round_id, incarnation=incarnation)
            next_round = replace(next_round, max_head_drafts=K)
            await self.stream.write(batch(next_round, router=source.router_id))
            while not (results := from_verify_results(await bounded(self.stream.read()), print)[0]):
                pass
            verdicts.append(results[0].outcome)
            assert isinstance(verdicts[-1], Verdict), verdicts[-1]
        return verdicts

    async def drain(self):
        await anext(self.service.drain())
        while not (await bounded(self.stream.read())).leaving:
            pass

    async def until_tiers_are_up(self):
        stream = self.stub.Rounds(timeout=PATIENCE_S)
        while not (tiers := (await bounded(stream.read())).cache) or any(tier.trouble for tier in tiers):
            pass
        stream.cancel()

    async def has_stored(self, keys):
        return len(await self.tiers.tiers[0].find(keys)) == len(keys)

    async def until_written(self, tier, num_blocks):
        counters = self.tiers.counters
        await until(lambda: counters()[tier]["written"] >= num_blocks, "blocks to be written", lambda: str(counters()))


@asynccontextmanager
async def new_verifier(target, *, progress=print, **cache):
    """A verifier that shares nothing with earlier ones but its stores."""
    target.forget()
    config = CacheConfig(**{"write": "through", "redis_budget_ms": 1e3 * PATIENCE_S, "folder_bytes": 1 << 27, **cache})
    with in_thread(target.engine, target.engine.block_cache, target.engine.images) as engine:
        loaded = LoadedRoundEngine(engine, fake_tokenizer_files())
        tiers = build_target_tiers(config, loaded, progress)
        verifier = build_verifier(verifier_config(target.folder), loaded, "inc-1")
        service = VerifierService(verifier, engine, pb.VerifierDescription(), {}, tiers=tiers)
        server = WorkerServer("127.0.0.1", 0, services=(SERVICE_NAME,), add=add_to(service))
        port = await server.start()
        service.start()
        try:
            if config.redis:
                await until(lambda: "discovery" not in tiers.states()[1].trouble, "Redis to be discovered")
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                yield Client(VerifierServiceStub(channel), service, tiers)
            if (connector := service._executor._kv_connector) is not None:  # the next verifier uses the same engine
                verifier.on_end = lambda session, failed: None
                await bounded(connector._saver.wait_until_stored())
            verifier.check_integrity()
            assert not service.failed.is_set()
        finally:
            await service.stop()
            await server.stop(0)
