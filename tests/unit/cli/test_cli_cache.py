"""``paceline cache``: statistics, maintenance of segment folders, capacity plans and warming."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner, Result
from paceline.cache.prefixes.blocks import make_key
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import SUFFIX, SegmentFolder
from paceline.cli.main import paceline
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceServicer, add_VerifierServiceServicer_to_server

from tests.unit.cli.cli_scripted import Scripted

KEYS = [make_key(bytes([number]) * 32, b"layout") for number in range(40)]
BUDGET = 1 << 20


def run(*arguments: object) -> Result:
    return CliRunner().invoke(paceline, ["cache", *map(str, arguments)])


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A segment folder with one record per key. The first record has been read."""
    folder = SegmentFolder(tmp_path / "kept", budget_bytes=BUDGET)
    for key in KEYS:
        assert folder.append(Record.of(key, b"state of " + key))
    place, _ = next(folder.frames())
    assert folder.read(KEYS[0], place)
    folder.scan()
    folder.close()
    return folder.path


def test_folder_statistics_are_printed(folder: Path) -> None:
    facts = json.loads(run("stats", folder, "--json").stdout)
    assert (facts["records"], facts["used"]) == (40, 1)
    assert run("stats", folder).stdout.startswith("records    40, 1 of them read since they were written\nsize ")
    lines = run("ls", folder).stdout.splitlines()
    assert [line.split()[0] for line in lines] == [key.hex()[:16] for key in KEYS]
    assert [line.split()[-1] for line in lines] == ["used", *["-"] * 39]
    listed = [json.loads(line) for line in run("ls", folder, "--json").stdout.splitlines()]
    assert [entry["key"] for entry in listed] == [key.hex() for key in KEYS]
    assert sum(entry["size"] for entry in listed) == facts["size"]


class Verifier(VerifierServiceServicer):
    """A verifier that reports some cache usage."""

    def DescribeCache(  # noqa: N802  # the wire's name
        self, request: pb.DescribeCacheRequest, context: Any
    ) -> pb.CacheDescription:
        return pb.CacheDescription(
            tiers=[pb.CacheTierCounters(name="memory", counters={"bytes": 3_000_000, "hits": 7})],
            tenants=[pb.TenantUsage(tenant="ann", bytes=2_000_000, hits=5)],
            usage=pb.CacheUsage(
                capacities=[pb.TierCapacity(tier="memory", tokens=7000)], prompt_tokens={"computed": 10, "memory": 30}
            ),
        )


def test_verifier_usage_is_printed_by_tier_and_tenant() -> None:
    server = grpc.server(ThreadPoolExecutor(2))
    add_VerifierServiceServicer_to_server(Verifier(), server)  # type: ignore[no-untyped-call]
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        facts = json.loads(run("stats", "--verifier", address, "--json").stdout)
        lines = run("stats", "--verifier", address).stdout.splitlines()
    finally:
        server.stop(None).wait()
    assert facts == {
        "tiers": {"memory": {"bytes": 3_000_000, "hits": 7}},
        "tenants": {"ann": {"bytes": 2_000_000, "hits": 5}},
        "capacity_tokens": {"memory": 7000},
        "prompt_tokens": {"computed": 10, "memory": 30},
    }
    assert lines[:2] == ["cache capacity in tokens: memory 7,000", "prompt tokens: 40; memory 75.0 %, computed 25.0 %"]
    assert lines[2:] == ["memory     3 MB, 7 hits", "tenant ann: 2 MB in memory, 5 block hits"]
    assert "expected either a folder or --verifier" in run("stats", "/", "--verifier", address).stderr


def test_damaged_records_are_named_and_dropped(folder: Path) -> None:
    assert run("verify", folder).exit_code == 0
    segment = min(folder.glob(f"*{SUFFIX}"))
    segment.write_bytes(segment.read_bytes().replace(b"state of " + KEYS[3], b"stale of " + KEYS[3]))
    result = run("verify", folder)
    assert result.exit_code == 1
    assert result.stdout.startswith(f"{KEYS[3].hex()[:16]} in segment ")
    assert "1 of 40 records were corrupt" in result.stderr
    assert json.loads(run("verify", folder, "--json").stdout)["damaged"] == []


def test_records_over_the_budget_are_deleted(folder: Path) -> None:
    result = run("gc", folder, "--budget-bytes", BUDGET // 8, "--json")
    assert result.exit_code == 0, result.output
    facts = json.loads(result.stdout)
    assert facts["before"]["records"] == 40
    assert 0 < facts["after"]["records"] < 40
    assert "removed    0 records" in run("gc", folder, "--ttl", 1000).stdout


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["gc", "FOLDER"], "--budget-bytes: expected a size limit, or an age limit with --ttl"),
        (["gc", "FOLDER", "--budget-bytes", "5"], "budget_bytes: expected 131072 or more for this folder, got 5"),
        (["stats", "typo"], "folder: expected a folder of cache segments, got 'typo'"),
        (["plan", "--tokens", "5", "--model", "nobody/knows"], "or give --token-bytes"),
        (["plan", "--nodes", "2"], "use `paceline dataset plan`"),
    ],
)
def test_invalid_input_is_reported_by_name(folder: Path, arguments: list[str], message: str) -> None:
    result = run(*(folder if entry == "FOLDER" else entry for entry in arguments))
    assert result.exit_code == 2
    assert message in result.stderr
    assert len(result.stderr.splitlines()) == 1


def test_a_plan_follows_from_the_model(tmp_path: Path) -> None:
    """38 TB on 16 nodes, as docs/design/caching.md works it through."""
    config = {"num_hidden_layers": 36, "hidden_size": 2560, "num_attention_heads": 32, "num_key_value_heads": 8}
    (tmp_path / "config.json").write_text(json.dumps({**config, "head_dim": 128}))
    wanted = ["--tokens", 257_700_000, "--nodes", 16]
    read, known = (run("plan", "--model", model, *wanted, "--json") for model in (tmp_path, "Qwen/Qwen3-4B"))
    facts = json.loads(read.stdout)
    assert facts == json.loads(known.stdout)
    assert (facts["token_bytes"], facts["block_tokens"]) == (2 * 2 * 36 * 8 * 128, 16)
    assert facts["total_bytes"] == pytest.approx(38e12, rel=1e-3)
    assert facts["index_bytes"] == 128 * facts["blocks"]
    assert "38 TB in 16,106,250 blocks" in run("plan", "--model", "Qwen/Qwen3-4B", *wanted).stdout
    small = json.loads(run("plan", "--tokens", 1, "--json").stdout)
    assert small["total_bytes"] == small["block_bytes"] <= 2 << 20


def test_prompts_are_sent_twice_for_one_token(tmp_path: Path) -> None:
    (tmp_path / "p.jsonl").write_text("\n".join(json.dumps({"turns": [text, "more"]}) for text in "abc"))
    with Scripted() as server:
        result = run("warm", tmp_path, "--address", server.address, "--concurrency", 2)
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith("3 prompts in ")
    assert sorted(entry.chat.messages[0].content for entry in server.requests) == list("aabbcc")
    assert {entry.sampling.max_tokens for entry in server.requests} == {1}
