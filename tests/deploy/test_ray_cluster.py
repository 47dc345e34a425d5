"""``serve deploy`` of the shipped configuration on three Ray nodes, all started on this machine."""

import asyncio
import json
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import psutil
import pytest
import yaml
from paceline_client import AsyncClient

from tests.deploy.helm import DEPLOY
from tests.deploy.pods import Pod
from tests.support.redis_servers import state_server
from tests.support.waiting import PATIENCE_S, until, until_blocking
from tests.unit.router.ingress_kit import counting_verifier

pytestmark = [pytest.mark.e2e, pytest.mark.fleet]

HOSTS = ("127.15.0.1", "127.15.0.2", "127.15.0.3")
KEY = "a-key-of-a-client"
RAY_ENV = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32), "RAY_USAGE_STATS_ENABLED": "0"}
RAY_ENV |= {"RAY_SERVE_REPLICA_AUTOSCALING_METRIC_PUSH_INTERVAL_S": "1"}


@pytest.fixture
async def state_url():
    async with state_server() as server:
        yield server.url


@pytest.fixture
def nodes(tmp_path: Path, state_url: str) -> Iterator[None]:
    (tmp_path / "keys").write_text(f"{KEY}: somebody")
    with ExitStack() as stack:
        short_dir = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))  # for socket paths
        for number, host in enumerate(HOSTS):
            node = Pod(tmp_path / host, host, {})
            stack.callback(node.stop, 20)
            role = f"--address={HOSTS[0]}:16379" if number else f"--head --port=16379 --temp-dir={short_dir}"
            options = "--block --num-cpus=1 --object-store-memory=100000000 --dashboard-agent-listen-port=0"
            ports = f"--min-worker-port={21000 + 100 * number} --max-worker-port={21099 + 100 * number}"
            node_env = {
                "NODE_IP": host,
                "API_KEYS_FILE": str(tmp_path / "keys"),
                "REDIS_URL": "",
                "STATE_REDIS_URL": state_url,
                "PYTHONUNBUFFERED": "1",
            }
            node.start(f"ray start {role} {options} {ports} --node-ip-address={host}".split(), RAY_ENV | node_env)
            until_blocking(lambda: node.assert_running() or "Ray runtime started" in node.log, host)  # type: ignore[func-returns-value]  # noqa: B023
        yield


async def router_pids() -> dict[str, int | None]:
    """Return the id of the process that listens on the gRPC port of each node."""
    await asyncio.sleep(0.5)
    listening = (conn for conn in psutil.net_connections("tcp") if conn.status == psutil.CONN_LISTEN)
    pids = {
        conn.laddr.ip.removeprefix("::ffff:"): conn.pid for conn in listening if conn.laddr and conn.laddr.port == 9000
    }
    return {host: pids[host] for host in HOSTS if host in pids}


async def wait_for_routers(count: int) -> dict[str, int | None]:
    async def reached() -> bool:
        return len(await router_pids()) == count

    await until(reached, f"{count} routers")
    return await router_pids()


@pytest.mark.usefixtures("nodes")
async def test_routers_are_spread_scaled_restarted_and_reconfigured(tmp_path: Path) -> None:
    config, shell = yaml.safe_load((DEPLOY / "ray/serve.yaml").read_text()), Pod(tmp_path / "shell", "", {})
    (deployment,) = config["applications"][0]["deployments"]
    quick = {"upscale_delay_s": 1, "downscale_delay_s": 3, "look_back_period_s": 3, "metrics_interval_s": 1}
    deployment["autoscaling_config"] |= {"min_replicas": 1, "max_replicas": 3, **quick}

    async def deploy(**settings: object) -> None:
        deployment["user_config"] |= settings
        (shell.folder / "serve.yaml").write_text(json.dumps(config))
        deploying = shell.start(["serve", "deploy", "serve.yaml"], RAY_ENV)
        assert await asyncio.to_thread(deploying.wait, PATIENCE_S) == 0, shell.log

    async with counting_verifier() as (address, _), AsyncClient([f"{h}:9000" for h in HOSTS], api_key=KEY) as client:
        await deploy(verifiers=[address], max_sessions=2)
        ((host, pid),) = (await wait_for_routers(1)).items()

        async with client.stream([0], max_tokens=100) as stream:
            await anext(stream)
            psutil.Process(pid).kill()
            response = await stream.result()
        assert (response.token_ids, response.resumes) == (tuple(range(1, 101)), 1)

        async with AsyncExitStack() as load:
            for _ in range(4):
                await load.enter_async_context(client.stream([0], max_tokens=60_000))
            scaled_up = await wait_for_routers(3)
        for host in scaled_up:
            async with AsyncClient(f"{host}:9000", api_key=KEY) as direct:
                assert (await direct.generate([0], max_tokens=2)).token_ids == (1, 2)
        scaled_down = await wait_for_routers(1)

        async def limited() -> bool:
            response = await client.generate([0], max_tokens=3)
            return len(response.token_ids) == 2

        await deploy(max_tokens_limit=2)
        await until(limited, "the new limit")
        assert scaled_down.items() <= (await router_pids()).items()
