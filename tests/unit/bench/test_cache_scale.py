"""The bulk loaders of ``bench cache_scale`` store exactly what the product stores."""

import shutil
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest
from paceline.cache.prefixes.redis_store import RedisIndex
from paceline.cache.prefixes.segment_folder import METADATA_FILE, SegmentFolder
from paceline.cache.targets import TargetCache, TargetCacheWriter, seal

from bench.cache.scale.fill_folder import fill_folder, make_record
from bench.cache.scale.fill_index import FIRST_NUMBER, fill_index, location_of
from bench.cache.scale.fill_target_cache import SAMPLE_BYTES, SPEC, fill_target_cache, make_sample
from bench.cache.scale.keys import make_keys
from tests.support.redis_servers import program, redis_client


def contents(folder: Path, pattern: str = "*") -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.glob(pattern)}


def test_a_filled_folder_equals_a_written_one_and_is_full(tmp_path: Path) -> None:
    filled = fill_folder(tmp_path / "filled", 3, created_at=1.0)
    (written := tmp_path / "written").mkdir()
    shutil.copy(filled.path / METADATA_FILE, written)
    *keys, extra = make_keys(range(filled.num_records + 1))
    with closing(SegmentFolder(written, budget_bytes=filled.budget_bytes, clock=lambda: 1.0)) as folder:
        for key in keys:
            folder.append(make_record(key))
        assert contents(written) == contents(filled.path)
        folder.append(make_record(extra))
        assert keys[0] not in folder.locations


def test_a_filled_target_cache_equals_a_written_one(tmp_path: Path) -> None:
    filled, written = tmp_path / "filled", tmp_path / "written"
    fill_target_cache(filled, 10, shard_samples=4)
    with TargetCacheWriter(written, SPEC, shard_bytes=4 * SAMPLE_BYTES) as writer:
        for key in range(10):
            writer.write(make_sample(key))
    assert seal(filled) == seal(written)
    for pattern in ("*.bin", "*.journal", "samples.*", "manifest.json"):
        assert contents(filled, pattern) == contents(written, pattern) != {}
    assert [TargetCache.open(filled).shard_end(shard) / SAMPLE_BYTES for shard in range(3)] == [4, 4, 2]


@pytest.mark.e2e
async def test_a_filled_index_equals_a_published_one() -> None:
    program()
    keys = make_keys(range(FIRST_NUMBER, FIRST_NUMBER + 1000))
    async with AsyncExitStack() as stack:
        cluster = (await fill_index(stack, len(keys))).cluster

        async def take_entries() -> dict[bytes, bytes]:
            names = [(node, name) for node in cluster.nodes for name in await node.send("KEYS", "*")]
            return {name: await node.send("GETDEL", name) for node, name in names}

        filled = await take_entries()
        async with redis_client(cluster.url) as client:
            await RedisIndex(client).publish({key: location_of(key) for key in keys})
        assert await take_entries() == filled
