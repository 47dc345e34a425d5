"""A verifier finds out how many tokens its stores hold."""

from contextlib import closing

from paceline.cache.prefixes.segment_folder import SegmentFolder
from paceline.cache.prefixes.usage_report import total_capacities
from paceline.common.config.verifier import CacheConfig
from paceline.verifier.cache_capacity import CapacityMeter

from tests.support.redis_deployments import cluster, free_endpoints
from tests.support.redis_servers import redis_server
from tests.support.waiting import PATIENCE_S

MIB = 1 << 20


async def capacities(**settings):
    meter = CapacityMeter(CacheConfig(**settings), memory_bytes=MIB, token_bytes=1024)
    await meter.measure(PATIENCE_S)
    return meter.capacities


async def test_redis_holds_its_maxmemory_and_is_left_out_without_one():
    async with redis_server(max_bytes=32 * MIB) as limited, redis_server(max_bytes=0) as unlimited:
        both = [*await capacities(redis=limited.url), *await capacities(redis=limited.url)]
        assert total_capacities(both) == {"memory": 2048, "redis": 32768}
        assert total_capacities(await capacities(redis=unlimited.url)) == {"memory": 1024}
    for url in (limited.url, "not a URL"):
        assert total_capacities(await capacities(redis=url)) == {"memory": 1024}


async def test_a_cluster_holds_as_much_as_all_its_primaries():
    async with cluster(free_endpoints(6), "--maxmemory", str(32 * MIB)) as nodes:
        found = await capacities(redis=f"redis://{nodes[-1].host}:{nodes[-1].port}")
    assert total_capacities(found)["redis"] == 3 * 32768


async def test_a_folder_counts_once_under_any_path(tmp_path):
    for name in ("shared", "own"):
        with closing(SegmentFolder(tmp_path / name, budget_bytes=16 * MIB)) as folder:
            folder.scan()
    (tmp_path / "mount").symlink_to(tmp_path / "shared")
    one = await capacities(folder=str(tmp_path / "shared"), folder_bytes=16 * MIB)
    other = await capacities(
        folder=str(tmp_path / "mount"), more_folders=(str(tmp_path / "own"),), folder_bytes=16 * MIB
    )
    assert total_capacities([*one, *other]) == {"memory": 2048, "folder": 2 * 16384}
