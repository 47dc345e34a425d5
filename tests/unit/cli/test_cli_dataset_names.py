"""``paceline dataset register | find | ls``: shards on many machines, found by one name."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from paceline.cache.targets import TargetCacheWriter, seal
from paceline.cli.main import paceline

from tests.support.redis_servers import redis_server
from tests.unit.cache.targets.target_cache_kit import SPEC, sample

pytestmark = pytest.mark.e2e
LENGTHS = (5, 9, 2, 4)


def run(url: str, *arguments: object) -> Result:
    return CliRunner().invoke(paceline, ["dataset", *map(str, arguments)], env={"PACELINE_REDIS": url})


@pytest.fixture
def cache(tmp_path: Path) -> Path:
    """Four shards, every other one on another root."""
    main, other = tmp_path / "main", tmp_path / "other"
    with TargetCacheWriter(main, SPEC, shard_bytes=1, roots=[main, other]) as writer:
        for key, length in enumerate(LENGTHS):
            writer.write(sample(key, length))
    seal(main)
    return main


async def test_shards_on_many_machines_are_found_by_one_name(cache: Path) -> None:
    other = cache.with_name("other")
    async with redis_server() as server:
        for folder, host in ((other, "node-2"), (cache, "node-1"), (cache, "node-1")):
            done = run(server.url, "register", folder, "--name", "corpus", "--host", host)
            assert done.exit_code == 0, done.output
            assert "corpus: 2 shards, " in done.stdout
            assert "register again" in done.stderr, "this server makes room among all keys"
            if folder == other:
                assert "no folder with their manifest is registered" in run(server.url, "ls").stdout
        size = sum(LENGTHS) * SPEC.shape.token_bytes
        summary = {
            "name": "corpus", "caches": 1, "shards": 4, "wanted": 4, "tokens": sum(LENGTHS), "size": size, "machines": 2
        }  # fmt: skip
        assert json.loads(run(server.url, "ls", "--json").stdout) == summary
        found = json.loads(run(server.url, "find", "corpus", "--json").stdout)
        assert {(entry["host"], entry["folder"], *entry["shards"]) for entry in found.pop("folders")} == {
            ("node-1", str(cache), "shard-00000.bin", "shard-00002.bin"),
            ("node-2", str(other), "shard-00001.bin", "shard-00003.bin"),
        }
        assert found == summary
        assert f"node-2:{other}  2 shards, " in run(server.url, "find", "corpus").stdout


async def test_a_name_expires_after_its_ttl(cache: Path) -> None:
    async with redis_server() as server:
        assert run(server.url, "register", cache, "--name", "old", "--days", "1e-9").exit_code == 0
        assert run(server.url, "ls").stdout == ""
        assert run(server.url, "register", cache).exit_code == 0
        assert run(server.url, "ls").stdout.startswith("main: 2 of 4 shards, 20 tokens")


async def test_invalid_arguments_are_reported(cache: Path, tmp_path: Path) -> None:
    async with redis_server() as server:
        missing = run(server.url, "find", "nothing")
        assert missing.exit_code == 2
        assert (
            "expected a registered dataset (none; `paceline dataset register` adds one), got 'nothing'"
            in missing.stderr
        )
        shutil.rmtree(cache)
        for arguments, message in (
            ((cache,), "expected a folder of a target cache, with manifest.json or paceline-cache.json"),
            ((tmp_path, "--name", "a b"), "expected up to 128 letters"),
        ):
            wrong = run(server.url, "register", *arguments)
            assert (wrong.exit_code, message in wrong.stderr) == (2, True), wrong.stderr
    gone = run(server.url, "ls")
    assert gone.exit_code == 1
    assert "Error: " in gone.stderr
    assert run("http://there", "ls").exit_code == 2
