"""``paceline up``: two clusters share a machine, work with the other commands, and leave no process behind."""

import asyncio
import json
import os
import re
import signal
import time
from collections.abc import Callable
from pathlib import Path

import httpx
import psutil
import pytest
from paceline.cli.operations.status import STATUS_PATH, parse_cache_tiers
from paceline_client import AsyncClient
from paceline_client import PacelineError as ClientError

from tests.e2e.programs import UpProcess, paceline, up
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.e2e

PROMPT = "Why do riders ride in a line?"
OPTIONS = ("--temperature", "0.8", "--seed", "5", "--max-tokens", "24")
UNREACHABLE = "127.0.0.1:9"
TIMEOUT_OPTION = ("--timeout", str(PATIENCE_S))
Report = Callable[[str], None]


async def test_two_clusters_run_side_by_side_and_leave_no_process(tmp_path: Path, report: Report) -> None:
    one_up = up(tmp_path / "one", "--model", "fake:eos=0", "--drafts", "2", "--routers", "2")
    models = ("--model", "fake:seed=1,eos=0", "--draft-model", "fake:seed=1,quality=0.9")
    no_cache = ("--cache", "none", "--log-dir", str(tmp_path / "logs"))  # SIGKILL leaves the logs behind
    other_up = up(tmp_path / "other", *models, *no_cache)
    async with one_up as one, other_up as other:
        assert len({one.grpc, other.grpc, one.http, other.http}) == 4
        first, second = await asyncio.gather(check_generate(one), check_generate(other))
        assert first != second, "two models wrote the same text"
        await check_status(one, other)
        await check_cache_tiers(one, other)
        await check_port_in_use(one)
        seconds = await stop_with_signal(one, signal.SIGINT, 0)
        report(f"paceline up: SIGINT stopped every process in {seconds:.1f} s")
        assert not one.logs.exists(), "a run without failures should remove its logs"
        assert await check_generate(other) == second
        seconds = await stop_with_signal(other, signal.SIGKILL, -signal.SIGKILL)
        report(f"paceline up: kill -9 stopped every process in {seconds:.1f} s")
        await check_unreachable(one)


async def check_generate(cluster: UpProcess) -> str:
    """Check that `paceline generate`, with and without --json, prints the SDK's text. Return that text."""
    async with AsyncClient(cluster.grpc) as client:
        response = await client.generate(
            messages=[{"role": "user", "content": PROMPT}], temperature=0.8, seed=5, max_tokens=24
        )
    assert len(response.token_ids) == 24
    plain, as_json = await asyncio.gather(
        paceline("generate", "--address", cluster.grpc, *OPTIONS, PROMPT),
        paceline("generate", *OPTIONS, "--json", "-", stdin=PROMPT, PACELINE_ADDRESS=cluster.grpc),
    )
    assert (plain.code, plain.out) == (0, response.text + "\n" * (not response.text.endswith("\n"))), plain
    assert "24 tokens in" in plain.err
    output = json.loads(as_json.out)
    assert (as_json.code, output["text"], output["finish_reason"]) == (0, response.text, "length"), as_json
    assert tuple(token["id"] for token in output["tokens"]) == response.token_ids
    return response.text


async def check_status(one: UpProcess, other: UpProcess) -> None:
    """Check `paceline status` as JSON, as text, and against an unreachable address."""
    as_json, as_text, unreachable = await asyncio.gather(
        paceline("status", "--address", one.grpc, "--http", one.http, "--json", *TIMEOUT_OPTION),
        paceline("status", "--address", other.grpc, "--http", other.http, *TIMEOUT_OPTION),
        paceline("status", "--address", UNREACHABLE, "--http", f"http://{UNREACHABLE}"),
    )
    status = json.loads(as_json.out)
    (model,) = status["models"]
    assert (as_json.code, status["problems"], model["verifiers"], model["drafts"]) == (0, [], 1, 2), as_json
    assert len(status["router"]["stats"]["workers"]) == 3
    assert status["health"] == {"status": "ok"}
    assert (as_text.code, "1 verifiers, 1 draft workers up" in as_text.out) == (0, True), as_text
    assert (unreachable.code, "cluster unreachable" in unreachable.err) == (1, True), unreachable


async def check_cache_tiers(one: UpProcess, other: UpProcess) -> None:
    """Check that the prefix cache has Redis and disk tiers by default, and neither with ``--cache none``."""
    async with httpx.AsyncClient(base_url=one.http, timeout=PATIENCE_S) as client:

        async def tiers_healthy() -> bool:
            tiers = parse_cache_tiers((await client.get(STATUS_PATH)).json()) or [{"trouble": "not reported yet"}]
            return not any(tier["trouble"] for tier in tiers)

        await until(tiers_healthy, "every cache tier to be healthy", one.stderr_tail)
    stats, status = await asyncio.gather(
        paceline("cache", "stats", "--http", one.http),
        paceline("status", "--address", other.grpc, "--http", other.http, *TIMEOUT_OPTION),
    )
    assert stats.code == 0, stats
    assert re.match(r"cache: memory, redis /\S+/s, folder \S+/one\.prefixes\n", stats.out), stats
    assert "entries    " in stats.out
    capacities = r"cache capacity in tokens: memory [\d,]+, redis [\d,]+, folder [\d,]+\n"
    assert re.search(rf"\n{capacities}prompt tokens: ", stats.out), stats
    assert "\ncache: memory\n" in status.out, status


async def check_port_in_use(one: UpProcess) -> None:
    port = one.http.rpartition(":")[2]
    result = await paceline("up", "--model", "fake", "--http-port", port, "--grpc-port", "0")
    assert (result.code, "http_port: expected a free port" in result.err) == (2, True), result


async def stop_with_signal(cluster: UpProcess, signum: signal.Signals, code: int) -> float:
    """Signal ``paceline up``, and return the seconds until all of its processes have exited."""
    before = cluster.descendants()
    assert len(before) > 4, f"{before}: expected workers, the router's host, Ray and replicas"
    start = time.monotonic()
    cluster.send_signal(signum)
    assert await cluster.wait() == code, cluster.stderr_tail()
    if signum is not signal.SIGKILL:
        assert "stopped" in cluster.stderr_tail()
        assert not leftovers(cluster, before), f"{leftovers(cluster, before)}\n{cluster.stderr_tail()}"
    await until(
        lambda: not leftovers(cluster, before), "all processes to exit", lambda: str(leftovers(cluster, before))
    )
    return time.monotonic() - start


def leftovers(cluster: UpProcess, before: set[psutil.Process]) -> list[str]:
    """Return the cluster's live processes: those seen before, those with its marker, and those that name its folder."""
    processes = {process for process in before if process.is_running()} | cluster.descendants()
    for process in psutil.process_iter(["cmdline"]):
        if process.pid != os.getpid() and any(str(cluster.logs) in part for part in process.info["cmdline"] or ()):
            processes.add(process)
    return [str(process) for process in processes if is_alive(process)]


def is_alive(process: psutil.Process) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


async def check_unreachable(cluster: UpProcess) -> None:
    result = await paceline("generate", "--address", cluster.grpc, PROMPT)
    assert (result.code, "start a cluster with" in result.err) == (1, True), result
    async with AsyncClient(cluster.grpc) as client:
        with pytest.raises(ClientError):
            await client.models(timeout=2)
