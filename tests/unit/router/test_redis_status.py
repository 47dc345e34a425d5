"""The router's status shows the state of Redis for the registry, affinity and continuations."""

from paceline.common.config.draft import ContinuationConfig, DraftConfig
from paceline.common.config.router import RouterRegistry
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.types.workers import Member, Side
from paceline.discovery.heartbeats import HeartbeatRegistry
from paceline.draft import assembly
from paceline.draft.service import SERVICE_NAME, DraftService, add_to
from paceline.draft.worker import DraftWorker

from bench.lib.small_cluster import serving
from tests.support.redis_servers import redis_client, redis_server
from tests.support.waiting import FOREVER_S, until
from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedVerifier


def draft_worker(url: str):
    config = DraftConfig(engine=None, drafters=("continuation",), continuation=ContinuationConfig(redis=url))
    offered = assembly.assemble(config, lambda _: None)
    service = DraftService(
        DraftWorker([entry.drafter for entry in offered], "continuation", incarnation="d"),
        assembly.describe(config, offered, "d"),
        background_tasks=assembly.background_tasks_of(offered),
        redis_state=assembly.redis_state_of(offered),
    )
    return serving(WorkerServer("127.0.0.1", 0, services=(SERVICE_NAME,), add=add_to(service)), service)


async def test_an_outage_is_shown_for_every_user_until_it_ends(tmp_path_factory) -> None:
    link = tmp_path_factory.mktemp("r") / "s"
    url = f"unix://{link}"
    async with (
        redis_server() as server,
        redis_client(server.url) as client,
        draft_worker(url) as draft,
        cluster([ScriptedVerifier()], registry=RouterRegistry(redis=server.url), affinity_redis=url) as router,
    ):

        async def until_troubled(**expected: bool) -> None:
            def shown() -> dict[str, bool]:
                return {user["name"]: bool(user["trouble"]) for user in router.stats()["redis"]}

            await until(lambda: shown().items() >= expected.items(), str(expected), lambda: str(shown()))

        await HeartbeatRegistry(client, "default", OPEN).put(Member(Side.DRAFT, draft), {}, FOREVER_S)
        await until_troubled(registry=False, affinity=True, continuations=True)
        link.symlink_to(server.url.removeprefix("unix://"))
        await until_troubled(registry=False, affinity=False, continuations=False)
        await server.stop()
        await until_troubled(registry=True)
