"""A verifier uses the configured prefix cache tiers, and `paceline status` reports them."""

from functools import partial
from pathlib import Path

from paceline.cache.prefixes.blocks import KEY_BYTES
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import METADATA_FILE
from paceline.cache.prefixes.store import Store
from paceline.cli.operations.status import STATUS_PATH, format_cache_tiers, parse_cache_tiers
from paceline.common.config.verifier import CacheConfig, TargetEngineConfig, VerifierConfig
from paceline.verifier.assembly import build_cache_tiers

from bench.lib.small_cluster import small_cluster
from tests.support.redis_servers import redis_server
from tests.support.waiting import PATIENCE_S, until


async def test_status_lists_the_active_tiers_and_why_one_is_unavailable(tmp_path: Path) -> None:
    unreachable_url = "redis://:secret@127.0.0.1:1"
    cache = CacheConfig(redis=unreachable_url, folder=str(tmp_path / "kept"), folder_bytes=1 << 27)
    target = VerifierConfig(engine=TargetEngineConfig(model="fake"), cache=cache)
    async with small_cluster(target, "fake") as (http, _):
        line = ""

        async def reported() -> bool:
            nonlocal line
            line = format_cache_tiers(parse_cache_tiers((await http.get(STATUS_PATH)).json()) or ())
            return "127.0.0.1:1 unavailable: " in line and "discovery in progress" not in line

        await until(reported, "the verifier to report its cache tiers", lambda: line)
    assert line.startswith(f"cache: memory, folder {tmp_path / 'kept'}; redis 127.0.0.1:1 unavailable: ")
    assert "secret" not in line


async def test_all_folders_are_used_and_blocks_expire_on_disk_and_in_redis(tmp_path: Path) -> None:
    first, second = tmp_path / "one", tmp_path / "other"
    keys = [bytes([number]) * KEY_BYTES for number in range(1, 5)]
    async with redis_server() as server:
        config = CacheConfig(
            redis=server.url,
            redis_budget_ms=1e3 * PATIENCE_S,
            folder=str(first),
            more_folders=(str(second),),
            ttl_s=0.5,
        )
        tiers = build_cache_tiers(config)
        assert tiers is not None
        try:
            for store in (tier._store for tier in tiers.tiers):
                for key in keys:
                    await until(partial(is_stored, store, Record.of(key, b"state")), "a block to be stored")
                await until(partial(all_expired, store, keys), "all blocks to expire")
        finally:
            await tiers.close()
    assert [(folder / METADATA_FILE).exists() for folder in (first, second)] == [True, True]


async def all_expired(store: Store, keys: list[bytes]) -> bool:
    return not any(await store.fetch([Record(key, len(b"state")) for key in keys]))


async def is_stored(store: Store, record: Record) -> bool:
    return all(await store.put([record]))
