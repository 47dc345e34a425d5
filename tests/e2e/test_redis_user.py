"""The cache guide's ACL rule suffices for a cluster, whose hot prefixes return to a Redis that has lost them."""

import re

import httpx
import pytest
from paceline.common.redis_client.keyspace import RECORD_PREFIX
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from redis.asyncio import Redis

from bench.lib.machine import ROOT
from tests.e2e.hosting import PATIENT, log_tails
from tests.e2e.test_cache import BLOCK_TOKENS, MODEL, PROMPT
from tests.support.redis_servers import redis_server, state_server
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.e2e

RULE = re.search(r"ACL SETUSER paceline (.*?)\n```", (ROOT / "docs/guides/cache.md").read_text(), re.DOTALL)[1]
WORDS = RULE.replace("\\\n", " ").replace("'", "").split()
KEYS = "key-of-ada: {tenant: ada, tokens_per_day: 1000000, requests_per_minute: 100000}\n"
NUM_BLOCKS = (len(PROMPT) - 1) // BLOCK_TOKENS


def test_the_rule_has_every_command_and_key_prefix_in_the_source():
    sources = [path.read_text() for path in (ROOT / "services/paceline").rglob("*.py")]
    users = "\n".join(source for source in sources if "redis_client" in source)
    commands = set(re.findall(r'\(b?"([A-Z]{3,})"[,)]', users.replace('"FOLDER"', "")))
    for script in (ROOT / "services/paceline").rglob("*.lua"):
        commands |= set(re.findall(r"call\('([A-Z]+)'", script.read_text()))
    assert {"EXISTS", "HGETALL", "ZINCRBY", "ZMSCORE"} <= commands
    assert {command.lower() for command in commands} <= {word[1:].partition("|")[0] for word in WORDS}
    assert {f"~{prefix}*" for prefix in re.findall(r'b"(pl\w:)', "".join(sources))} == {
        word for word in WORDS if word[:3] == "~pl"
    }


async def test_a_restricted_user_is_refused_nothing_and_a_hot_prefix_returns(tmp_path):
    (tmp_path / "keys.yaml").write_text(KEYS)
    async with (
        redis_server("--user", "paceline", *WORDS) as server,
        state_server("--user", "paceline", *WORDS) as state,
        Redis.from_url(server.url, protocol=2) as admin,
        Redis.from_url(state.url, protocol=2) as state_admin,
    ):
        url, state_url = (one.url.replace("://", "://paceline:PASSWORD@") for one in (server, state))
        settings = (
            *PATIENT,
            f"cache.redis={url}",
            *(f"{service}.registry.redis={url}" for service in ("router", "verifier", "draft")),
            f"router.state_redis={state_url}",
            f"router.api_keys_file={tmp_path / 'keys.yaml'}",
            f"verifier.cache.redis_budget_ms={1e3 * PATIENCE_S}",
        )
        async with (
            LocalCluster(ClusterSpec(model=MODEL, settings=settings)) as cluster,
            httpx.AsyncClient(base_url=cluster.http_url, timeout=PATIENCE_S, trust_env=False) as http,
        ):

            async def use():
                body = {"prompt": PROMPT, "max_tokens": 4, "temperature": 0}
                (
                    await http.post("/v1/completions", json=body, headers={"authorization": "Bearer key-of-ada"})
                ).raise_for_status()

            async def is_stored():
                return len(await admin.keys(RECORD_PREFIX + b"*")) == NUM_BLOCKS

            async def is_stored_after_use():
                await use()
                return await is_stored()

            await until(is_stored_after_use, "the prefix to be stored", lambda: log_tails(cluster.log_dir))
            await until(lambda: state_admin.keys("paceline-budgets:*"), "the usage to be stored")
            headers = {"authorization": "Bearer key-of-ada", "idempotency-key": "job"}
            stored = await http.post("/v1/responses", json={"input": "Hi", "max_output_tokens": 1}, headers=headers)
            for method in ("GET", "DELETE"):
                (await http.request(method, f"/v1/responses/{stored.json()['id']}", headers=headers)).raise_for_status()
            refused = [*await admin.acl_log(), *await state_admin.acl_log()]
            assert {entry["object"] for entry in refused} <= {"config|get"}
            await admin.flushall()
            await use()
            await until(is_stored, "the prefix to return after one use", lambda: log_tails(cluster.log_dir))
