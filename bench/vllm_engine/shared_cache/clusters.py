"""Starts clusters whose KV entries have a given size."""

import asyncio
from argparse import Namespace
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path

from paceline.common.redis_client.local_server import LocalRedisServer
from paceline.local.cluster import ClusterSpec, LocalCluster
from redis.asyncio import Redis

from bench.vllm_engine import pace, servers
from bench.vllm_engine.timed_device import Panel, StepTimes

CONTEXT = 8192
NUM_STREAMS = 64
FILLER = bytes(1 << 20)  # about a block
NO_TIERS = "verifier.cache.memory_bytes=0"


def kv_shape(kv_kib: int) -> dict[str, int]:
    """An attention head has float32 keys and values of 128 numbers, in the model's layer and in the EAGLE-3 head's."""
    return {"num_attention_heads": kv_kib // 2, "head_dim": 128, "hidden_size": 2 * kv_kib}


@asynccontextmanager
async def full_redis(max_bytes: int) -> AsyncIterator[str]:
    """Yield the setting for a Redis that already evicts. On a virtual machine, new memory costs more than a write."""
    async with await LocalRedisServer.start(max_bytes=max_bytes) as server, Redis.from_url(server.url) as redis:
        for index in range(max_bytes // len(FILLER)):
            await redis.set(f"filler {index}", FILLER)
        yield f"cache.redis={server.url}"


def cluster_of(
    arguments: Namespace, name: str, model: Path, args: Sequence[str], settings: Sequence[str], *, verifiers: int = 1
) -> LocalCluster:
    spec = ClusterSpec(
        model=str(model),
        engine="vllm",
        verifiers=verifiers,
        engine_args=(*arguments.vllm_arg, *args),
        settings=(f"verifier.engine.model_id={servers.MODEL_NAME}", *settings, *arguments.set),
        log_dir=arguments.logs / name,
    )
    return LocalCluster(spec)


@asynccontextmanager
async def together[T](*contexts: AbstractAsyncContextManager[T]) -> AsyncIterator[list[T]]:
    """Enter them concurrently, since each start keeps only one core busy."""
    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as group:
            starts = [group.create_task(stack.enter_async_context(context)) for context in contexts]
        yield [start.result() for start in starts]


class Clusters:
    """Starts clusters of one verifier, whose text is random."""

    def __init__(self, arguments: Namespace, folder: Path, kv_kib: int, kv_tokens: int) -> None:
        self.small_memory = f"verifier.cache.memory_bytes={kv_kib << 20}"  # 1,024 tokens, so that a store is read
        self._arguments = arguments
        self._kv_tokens = kv_tokens
        self._model = folder / "model"
        pace.save_model(self._model, None, max_position_embeddings=CONTEXT, **kv_shape(kv_kib))
        self._args = (*pace.VLLM_ARGS, *pace.save_head(folder / "head", self._model))

    @asynccontextmanager
    async def start(self, name: str, settings: Sequence[str], step_times: StepTimes) -> AsyncIterator[pace.Server]:
        panel = Panel.create(self._arguments.logs / f"{name}.panel", step_times)
        args = (*self._args, *pace.device_args(panel, self._kv_tokens, CONTEXT))
        async with cluster_of(self._arguments, name, self._model, args, settings) as cluster:
            yield pace.Server(cluster.http_url, panel)
