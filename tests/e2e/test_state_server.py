"""With default settings, the routers of `serve` behave as one, also over a crash of their state's server."""

import psutil
import pytest
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from redis.asyncio import Redis
from redis.exceptions import RedisError

from tests.support.http_clients import plain_http_client
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.e2e

KEYS = "key-of-ada: {tenant: ada, requests_per_minute: 1}\nkey-of-bob: {tenant: bob, responses_per_month: 3}\n"


async def test_two_routers_keep_one_rate_limit_and_budget_in_a_server_that_outlives_a_crash(tmp_path):
    (keys := tmp_path / "keys.yaml").touch(0o600)
    keys.write_text(KEYS)
    settings = (
        f"router.api_keys_file={keys}",
        f"router.budget_state_folder={tmp_path / 'budgets'}",
        f"router.rate_limit_timeout_s={PATIENCE_S}",
    )
    spec = ClusterSpec(model="fake:", routers=2, drafts=0, cache="own", settings=(*settings, "cache.folder="))
    async with LocalCluster(spec) as cluster:

        async def num_served(tenant):
            statuses = []
            for _ in range(20):
                async with plain_http_client(cluster.http_url) as http:  # a new connection can reach either router
                    headers = {"authorization": f"Bearer key-of-{tenant}"}
                    body = {"prompt": [5, 6], "max_tokens": 1}
                    statuses.append((await http.post("/v1/completions", json=body, headers=headers)).status_code)
            assert set(statuses) <= {200, 429}
            return statuses.count(200)

        assert (await num_served("ada"), await num_served("bob")) == (1, 3)
        async with Redis.from_url(cluster.state_redis_url, protocol=2) as state:

            async def has_rates():
                try:
                    return bool(await state.keys("paceline-rates:*"))
                except RedisError:
                    return False

            server = psutil.Process((await state.info())["process_id"])
            server.kill()
            await until(lambda: not server.is_running(), "the server to exit")
            await until(has_rates, "the server to load its file")
        async with Redis.from_url(cluster.redis_url, protocol=2) as cache:
            assert await cache.keys("paceline-[br]*") == []
