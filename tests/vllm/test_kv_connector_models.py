"""Cache tiers with tensor parallelism, and with a model whose KV cache cannot be copied."""

from tests.redis_servers import redis_server
from tests.vllm.cache_kit import WIDE, new_verifier, start_target
from tests.vllm.test_models import GATED_DELTA_NET


async def test_two_tensor_parallel_ranks_each_load_their_shard(tmp_path):
    with start_target(tmp_path, WIDE, "--tensor-parallel-size=2") as target:
        source, expected = target.request(3, max_tokens=3)
        cache = target.engine.block_cache
        cache.max_message_bytes = 2 * cache.block_bytes  # so that the load takes two messages
        async with redis_server() as redis:
            async with new_verifier(target, redis=redis.url) as first:
                assert await first.generate(source, expected) == (expected, 0)
                await first.until_written("redis", 3)
            async with new_verifier(target, redis=redis.url) as second:
                assert await second.generate(source, expected) == (expected, 3 * cache.block_tokens)


async def test_a_hybrid_model_serves_without_the_tiers_and_says_why(tmp_path):
    lines = []
    with start_target(tmp_path / "model", GATED_DELTA_NET) as target:
        source, expected = target.request(0, max_tokens=3)
        async with new_verifier(target, folder=str(tmp_path / "kv"), progress=lines.append) as verifier:
            assert await verifier.generate(source, expected) == (expected, 0)
            memory, folder = verifier.tiers.states()
    assert "one full-attention group" in memory.trouble
    assert "Mamba" in folder.trouble
    assert lines == [f"serving without cache tiers: {folder.trouble}"]
