"""Routers share guardrail state through a real Redis, keep it over a restart, and survive an invalid rules file."""

import asyncio
import json
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import test_utils, web
from paceline.cli.operations.status import guardrail_lines
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed
from paceline.router.serve.checks import check_config
from paceline.router.state_stores import redis_stores
from paceline.speculation.guardrails.rules import describe_refusal, read_rules

from tests.support.redis_servers import redis_client, run_command, state_server
from tests.support.waiting import FOREVER_S, until
from tests.unit.router.router_kit import ask, cluster, collect
from tests.unit.router.router_workers import DraftScript, ScriptedDraft, ScriptedVerifier

RULE = {"name": "floor", "signal": "acceptance", "limit": 0.1, "window": 10, "reprobe_s": FOREVER_S, "action": "off"}
RULES = {"version": "a", "rules": [RULE], "canaries": [{"candidate": "new", "incumbent": "guess"}]}
TYPO = {"version": "b", "rules": [RULE | {"signal": "acceptanse"}]}


@pytest.fixture
def write(tmp_path):
    return lambda rules, **fields: (tmp_path / "rules").write_text(json.dumps(rules | fields))


@pytest.fixture
def start(tmp_path):
    """Start a router whose drafts are all wrong, with the state folder of the named machine."""

    def start(machine, redis="", **files):
        files |= {"guardrails_file": str(tmp_path / "rules"), "guardrails_state_folder": str(tmp_path / machine)}
        return cluster([ScriptedVerifier()], [ScriptedDraft(DraftScript(wrong_every=1))], state_redis=redis, **files)

    return start


@asynccontextmanager
async def webhook():
    alerts = []

    async def hook(request):
        alerts.append(await request.json())
        return web.Response()

    async with test_utils.RawTestServer(hook) as server:
        yield str(server.make_url("/SECRET")), alerts


async def num_drafted(router):
    events = await collect(router, ask(30, speculation=SpeculationParams(SpeculationMode.FIXED, 4)))
    return sum(event.drafted for event in events if isinstance(event, Committed))


def status(router):
    return router.snapshot().guardrails


async def test_a_rule_that_fires_on_one_router_acts_on_the_others_and_on_their_successors(start, write):
    async with state_server() as redis, webhook() as (url, alerts), redis_client(redis.url) as client:
        write(RULES, webhook=url)
        async with start("a", redis.url) as first, start("b", redis.url) as second:
            assert await num_drafted(first) > 0
            await until(lambda: status(second).fired and alerts)
            assert await num_drafted(second) == 0
            label = status(first).version
        (key,) = await run_command(client, "KEYS", "paceline-guardrails:" + "?" * 16)
        assert "SECRET" not in repr(await run_command(client, "HGETALL", key))
        write(TYPO, webhook=url)
        async with start("c", redis.url) as successor:
            assert await num_drafted(successor) == 0
            await until(lambda: len(alerts) == 2)
            lines = list(guardrail_lines({"stats": json.loads(json.dumps(successor.stats()))}))
    assert [alert["event"] for alert in alerts] == ["fired", "refused"]
    assert lines[0] == f"guardrails: {label}; 1 fired; shared through Redis"
    assert lines[1].startswith("  the rules file is REFUSED: rules.0.signal: expected")
    assert lines[2].startswith("  rule floor fired for drafter guess, model ")
    assert lines[3].startswith("  canary new running, 10% of sessions against guess")


async def test_the_previous_token_carries_a_fired_rule_over_to_a_new_one(start, write, tmp_path):
    write(RULES)
    old, new = tmp_path / "old", tmp_path / "new"
    for path in (old, new):
        path.touch(0o600)
        path.write_text(path.name * 8)
    async with state_server() as redis:
        async with start("a", redis.url, cluster_token_file=str(old)) as router:
            await num_drafted(router)
        for machine, previous, num_fired in (("b", "", 0), ("c", str(old), 1), ("d", "", 1)):
            tokens = {"cluster_token_file": str(new), "previous_cluster_token_file": previous}
            async with start(machine, redis.url, **tokens) as router:
                assert len(status(router).fired) == num_fired


async def test_a_router_acts_alone_during_a_redis_outage_and_then_fills_the_empty_server(start, write):
    write(RULES)
    async with state_server() as redis, start("a", redis.url) as first, start("b", redis.url) as second:
        redis.kill_now()
        await redis.ended()
        await until(lambda: status(first).unavailable == ("redis",))
        assert (await num_drafted(first) > 0, await num_drafted(first), status(second).fired) == (True, 0, ())
        await asyncio.to_thread(Path(redis.url.removeprefix("unix://")).parent.mkdir, exist_ok=True)
        await redis.launch()
        await until(lambda: status(second).fired)


async def test_without_redis_the_last_valid_rules_and_their_state_survive_a_restart(start, write, tmp_path):
    config = RouterConfig(
        verifiers=("127.0.0.1:1",), guardrails_file=str(tmp_path / "rules"), guardrails_state_folder=str(tmp_path / "a")
    )
    write(TYPO)
    with pytest.raises(InvalidRequest, match="acceptanse"):  # there is nothing to fall back on yet
        check_config(config)
    async with webhook() as (url, alerts):
        write(RULES, webhook=url)
        async with start("a") as router:
            await num_drafted(router)
            await until(lambda: alerts)
        (tmp_path / "rules").write_text("rules: [")
        check_config(config)
        async with start("a") as router:
            assert await num_drafted(router) == 0
            await until(lambda: len(alerts) == 2)
            assert "valid YAML" in status(router).refusal in alerts[1]["text"]
            write(RULES, webhook=url)
            await until(lambda: not status(router).refusal)
            assert status(router).fired


async def test_a_rule_that_is_removed_and_added_again_starts_afresh(start, write):
    for rules, fired_at_start in ((RULES, False), (RULES, True), ({"version": "none"}, False), (RULES, False)):
        write(rules)
        async with start("a") as router:
            assert bool(status(router).fired) == fired_at_start
            await num_drafted(router)


async def test_damaged_or_unwritable_state_does_not_stop_a_router(start, write, tmp_path):
    write(RULES)
    async with start("a"):
        pass
    for entry in (tmp_path / "a").iterdir():
        entry.write_bytes(b'{"monitors": [\xff')
    for machine, unavailable in (("a", ()), ("rules/not-a-folder", ("folder",))):
        async with start(machine) as router:
            assert (await num_drafted(router) > 0, await num_drafted(router)) == (True, 0)
            assert status(router).unavailable == unavailable


@pytest.mark.parametrize(
    "rules", [{"webhook": "hooks.example/SECRET"}, {"webhook": "https://h/SECRET", "rules": [RULE]}]
)
async def test_a_refusal_does_not_quote_the_webhook(rules, tmp_path, write):
    write(rules)
    with pytest.raises(InvalidRequest) as refused:
        read_rules(str(tmp_path / "rules"))
    assert "SECRET" not in describe_refusal(refused.value)


async def test_redis_entries_need_a_signature_and_one_replica_sends_each_alert():
    async with state_server() as redis, redis_client(redis.url) as client:
        (store,) = redis_stores(RouterConfig(state_redis=redis.url), "guardrails")
        await store.client.start()
        await until(lambda: store.write({"good": b"{}"}, ()))
        (key,) = await run_command(client, "KEYS", "*")
        await run_command(client, "HSET", key, "copied", await run_command(client, "HGET", key, "good"))
        assert await store.read(["good", "copied", "missing"]) == {"good": b"{}"}
        assert [await store.claim("fired", replica) for replica in "aba"] == [True, False, True]
        await store.client.close()
