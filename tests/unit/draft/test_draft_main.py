"""The draft worker process: its drafters, startup and shutdown."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import parse
from paceline.common.runtime.programs.process import parse_ready
from paceline.common.types import wire
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import PROTOCOL_VERSION
from paceline.draft.__main__ import main
from paceline.draft.assembly import assemble, describe
from paceline.engine.sampling.sampler import SAMPLER_VERSION
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceStub

from tests.support.waiting import FOREVER_S, PATIENCE_S, until, until_exited
from tests.unit.common.runtime.main_kit import start, stop_worker, taken_port, wait_for_exit
from tests.unit.draft.draft_kit import opening


def config(**values: Any) -> DraftConfig:
    return parse(DraftConfig, {"engine": {"model": "fake:quality=0.8", "model_id": "small"}, **values})


def test_offered_drafters_are_described() -> None:
    lines: list[str] = []
    offered = assemble(config(), lines.append)
    described = describe(config(), offered, "i")
    assert (described.protocol_version, described.sampler_version) == (PROTOCOL_VERSION, SAMPLER_VERSION)
    assert [drafter.name for drafter in described.drafters] == ["ngram", "continuation", "auto", "model"]
    ngram, _, auto, model = (drafter.model for drafter in described.drafters)
    assert auto == model
    assert (ngram.model_id, ngram.tokenizer_fingerprint) == ("ngram", "")
    assert (model.model_id, model.vocab_size, len(model.tokenizer_fingerprint)) == ("small", 258, 64)
    assert described.limits.kv_tokens == 65536
    assert len(lines) >= 2


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"drafters": []}, "drafters"),
        ({"drafters": ["ngram", "eagle"]}, "drafters"),
        ({"drafters": ["ngram", "ngram"]}, "drafters"),
        ({"drafters": ["model"], "default_drafter": "ngram"}, "default_drafter"),
        ({"drafters": ["auto"]}, "drafters"),
        ({"auto_model": "dspark"}, "auto_model"),
        ({"engine": None, "drafters": ["model"]}, "engine"),
        ({"ngram_min": 6}, "ngram_min"),
    ],
)
def test_settings_that_contradict_each_other_are_named(values: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        assemble(config(**values), lambda line: None)
    assert caught.value.field == field


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--set", "max_draft_token=3"], "max_draft_token: expected a known field"),
        (["--set", "engine.model=fake:nonsense=1"], "fake options"),
        (["--config", "/nowhere.yaml"], "--config: expected a readable YAML file"),
    ],
)
def test_bad_settings_end_with_code_2(arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("name", ["port", "admin_port"])
def test_a_taken_port_ends_with_code_2(capsys: pytest.CaptureFixture[str], name: str) -> None:
    with taken_port() as port:
        assert main(["--set", "drafters=[ngram]", "--set", f"{name}={port}"]) == 2
    assert f"draft: {name}: expected a free port, got '127.0.0.1:{port}'" in capsys.readouterr().err


def test_help_lists_the_fields(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--help"])
    shown = capsys.readouterr().out
    assert "ngram_min  Shortest suffix the ngram drafter matches. [1]" in shown
    assert "engine.model  A Hugging Face id" in shown


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_worker_serves_until_it_is_signalled(number: signal.Signals) -> None:
    child, ready = start("draft", "drafters=[ngram]")
    assert (ready.service, ready.pid, ready.model_id) == ("draft", child.pid, "ngram")

    async def describe() -> Any:
        async with grpc.aio.insecure_channel(ready.address) as channel:
            stub: Any = DraftServiceStub(channel)  # type: ignore[no-untyped-call]
            return await stub.Describe(common.DescribeRequest(), timeout=PATIENCE_S)

    assert asyncio.run(describe()).incarnation == ready.incarnation
    assert "drafter ngram: suffixes of 1 to 5 tokens" in stop_worker(child, number)


@pytest.mark.parametrize("end", ["its last session has gone", "its grace is over", "a second signal comes"])
def test_stop_conditions_of_a_worker_with_sessions(end: str) -> None:
    drain_timeout_s = 0.5 if end == "its grace is over" else FOREVER_S
    child, ready = start("draft", "drafters=[ngram]", f"drain_timeout_s={drain_timeout_s}")

    async def stop() -> None:
        async with grpc.aio.insecure_channel(ready.address) as channel:
            stub: Any = DraftServiceStub(channel)  # type: ignore[no-untyped-call]
            await stub.Open(wire.to_open(opening("s")), timeout=PATIENCE_S)
            child.send_signal(signal.SIGTERM)
            if end == "its grace is over":
                return
            health: Any = health_pb2_grpc.HealthStub(channel)

            async def unhealthy() -> bool:
                response = await health.Check(health_pb2.HealthCheckRequest(), timeout=PATIENCE_S)
                return bool(response.status == health_pb2.HealthCheckResponse.NOT_SERVING)

            await until(unhealthy, "health checks to say that it doesn't serve")
            assert child.poll() is None
            if end == "its last session has gone":
                await stub.Release(common.ReleaseRequest(session_id="s", lease_epoch=1), timeout=PATIENCE_S)
            else:
                child.send_signal(signal.SIGTERM)

    asyncio.run(stop())
    assert "draining; sessions left: 1" in wait_for_exit(child)


def test_an_admin_port_is_announced_and_responds() -> None:
    child, ready = start("draft", "drafters=[ngram]", "admin_port=0")
    assert f"admin_port={ready.admin.rpartition(':')[2]}" in ready.ports
    assert httpx.get(f"http://{ready.admin}/readyz", timeout=PATIENCE_S, trust_env=False).status_code == 200
    stop_worker(child, signal.SIGTERM)


def test_a_worker_does_not_outlive_its_parent(tmp_path: Path) -> None:
    script = tmp_path / "parent.py"
    script.write_text(
        "import os, subprocess, sys\n"
        "child = subprocess.Popen([sys.executable, '-m', 'paceline.draft', '--set', 'drafters=[ngram]',"
        " '--parent-pid', str(os.getpid())], stdout=subprocess.PIPE, text=True)\n"
        "sys.stdout.writelines(child.stdout.readline() for _ in range(2))\n"
    )
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    ready = parse_ready(done.stdout.splitlines()[1])
    assert ready is not None
    until_exited([ready.pid])


@pytest.mark.parametrize(
    ("values", "default"),
    [
        ({}, "auto"),
        ({"engine": None}, "auto"),
        ({"drafters": ["ngram", "model"]}, "auto"),
        ({"drafters": ["model"]}, "model"),
        ({"default_drafter": "continuation"}, "continuation"),
    ],
)
def test_the_default_drafter(values: dict[str, Any], default: str) -> None:
    described = describe(config(**values), assemble(config(**values), lambda line: None), "i")
    assert wire.from_draft_description(described).default_drafter == default
    assert default in {drafter.name for drafter in described.drafters}
