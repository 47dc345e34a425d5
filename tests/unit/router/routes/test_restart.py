"""A router that starts while the routes file is invalid uses the last valid routes."""

import json

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import InvalidRequest
from paceline.router.routes.archive import RouteArchive
from paceline.router.routes.classifier import LinearClassifier
from paceline.router.routes.loading import Routes
from paceline.router.routes.schema import RoutesConfig
from paceline.router.serve.checks import check_config

from tests.support.redis_servers import redis_client, run_command, state_server
from tests.support.waiting import PATIENCE_S, until
from tests.unit.router.routes.kit import complete, router, verifiers, write_routes
from tests.unit.router.routes.test_rules import CLASSIFIED

TYPO = {"modle": "big"}


def settings(folder, machine="a", redis=""):
    files = {"routes_file": str(folder / "routes.yaml"), "routes_state_folder": str(folder / machine)}
    return files | {"state_redis": redis}


def check(*arguments):
    check_config(RouterConfig(verifiers=("127.0.0.1:1",), **settings(*arguments)))


def status(served):
    return served.router.stats()["routes"]


async def test_a_first_start_with_an_invalid_file_fails_with_its_cause(tmp_path):
    write_routes(tmp_path / "routes.yaml", TYPO)
    async with verifiers() as workers, state_server() as redis:
        for url in ("", redis.url):
            with pytest.raises(InvalidRequest, match="modle"):
                check(tmp_path, "a", url)
            with pytest.raises(InvalidRequest, match="modle"):
                async with router(tmp_path, workers, **settings(tmp_path, "a", url)):
                    pass


async def test_a_restart_keeps_the_last_valid_routes_and_their_weights_until_the_file_is_mended(tmp_path, caplog):
    path, weights = tmp_path / "routes.yaml", tmp_path / "c.json"
    always_easy = LinearClassifier(classes=("easy", "hard"), bias=(9, 0), weights={7: (0.1, 0.2)})
    weights.write_text(always_easy.model_dump_json())
    write_routes(path, {"model": "big"})
    async with verifiers() as workers:
        async with router(tmp_path, workers, **settings(tmp_path)) as served:
            write_routes(path, CLASSIFIED, "v2", classifiers={"c": {"weights_file": "c.json", "timeout_s": PATIENCE_S}})
            await until(lambda: status(served)["version"].startswith("v2@"))
            version = status(served)["version"]
        for broken, cause in ((weights, "paceline routes train"), (path, "valid YAML")):
            broken.write_text("[")
            check(tmp_path)
            async with router(tmp_path, workers, **settings(tmp_path)) as served:
                assert (await complete(served)).json()["model"] == "small"
                assert status(served)["version"] == version
                assert cause in status(served)["refusal"] in caplog.text
        async with router(tmp_path, workers, **settings(tmp_path)) as served:
            write_routes(path, {"model": "big"}, "v3")
            await until(lambda: not status(served)["refusal"])
            assert (await complete(served)).json()["model"] == "big"


async def test_other_machines_take_the_newest_routes_from_redis_even_after_it_lost_them(tmp_path):
    path = tmp_path / "routes.yaml"
    async with verifiers() as workers, state_server() as redis, redis_client(redis.url) as client:
        write_routes(path, {"model": "big"})
        async with router(tmp_path, workers, **settings(tmp_path, "outdated")):
            pass
        write_routes(path, {"model": "small"}, "v2")
        async with router(tmp_path, workers, **settings(tmp_path, "a", redis.url)):
            write_routes(path, TYPO)
            await run_command(client, "FLUSHALL")
            await until(lambda: run_command(client, "DBSIZE"))
        for machine in ("new", "outdated"):
            check(tmp_path, machine, redis.url)
            async with router(tmp_path, workers, **settings(tmp_path, machine, redis.url)) as served:
                assert (await complete(served)).json()["model"] == "small"


async def test_a_plugins_options_stay_out_of_redis(tmp_path):
    secret = RoutesConfig(version="v2", classifiers={"c": {"plugin": "p", "options": {"key": "hunter2"}}})
    async with state_server() as redis, redis_client(redis.url) as client:
        archive = RouteArchive(RouterConfig(**settings(tmp_path, "a", redis.url)))
        await archive.start()
        for config in (RoutesConfig(version="v1"), secret):
            await archive.save(Routes(config, {}, config.version))
        await archive.close()
        (key,) = await run_command(client, "KEYS", "*")
        assert await run_command(client, "HKEYS", key) == [b"routes-time"]
    assert (tmp_path / "a" / "routes.json").stat().st_mode & 0o077 == 0


async def test_damaged_newer_or_unwritable_state_counts_as_none(tmp_path):
    (tmp_path / "file").touch()
    async with verifiers() as workers:
        write_routes(tmp_path / "routes.yaml", {"model": "big"})
        for machine in ("file", "a"):
            async with router(tmp_path, workers, **settings(tmp_path, machine)) as served:
                assert (await complete(served)).status_code == 200
    write_routes(tmp_path / "routes.yaml", TYPO)
    saved = tmp_path / "a" / "routes.json"
    for content in (json.dumps(json.loads(saved.read_text()) | {"format_version": 2}), "{"):
        saved.write_text(content)
        with pytest.raises(InvalidRequest, match="modle"):
            check(tmp_path)
