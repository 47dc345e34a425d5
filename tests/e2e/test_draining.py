"""Workers and routers are drained under load.

Clients do not notice a worker's exit. When a router exits, the SDK resumes and plain HTTP requests get an error.
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterator

import httpx
import pytest
from paceline.local.cluster import ClusterSpec, ProcessInfo
from paceline_client import AsyncClient, Speculation

from tests.acceptance.chaos.probes import ResponseOutcome, probe_clients
from tests.e2e.conftest import FAKE
from tests.e2e.hosting import ENDLESS_TOKENS, KILLABLE, PATIENT, HostedCluster, hosted_cluster, logs_on_failure
from tests.e2e.responses import PROMPT, SAMPLINGS, fixed_length_options, fixed_speculation
from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, running, until

pytestmark = pytest.mark.e2e

CLIENTS = 8
TOKENS = 300  # 1.5 s without speculation
NO_SPECULATION = Speculation("off")
Report = Callable[[str], None]


@pytest.fixture(scope="module")
def hosted() -> Iterator[HostedCluster]:
    """Two workers of each kind. The drain timeout is so long that a worker exits only when it has no sessions."""
    drain_timeouts = (f"{kind}.drain_timeout_s={FOREVER_S}" for kind in ("verifier", "draft"))
    spec = ClusterSpec(
        verifiers=2,
        drafts=2,
        model=FAKE,
        draft_model="fake:quality=0.8,eos=0",
        restart=KILLABLE,
        settings=(*PATIENT, *drain_timeouts),
    )
    with hosted_cluster(spec) as started:
        yield started


async def test_draining_each_worker_in_turn_loses_no_round(hosted: HostedCluster, report: Report) -> None:
    timings, done = [], asyncio.Event()
    lengths = range(TOKENS, 2 * TOKENS, TOKENS // CLIENTS)  # all different, so that they never all end at once
    requests = [
        (
            f"Rider number {number}",
            fixed_length_options([*SAMPLINGS][number % 2], fixed_speculation("model"), lengths[number]),
        )
        for number in range(CLIENTS)
    ]
    async with logs_on_failure(hosted.log_tails), probe_clients(hosted.address, hosted.http, requests) as probes:
        await bounded(asyncio.gather(*(probe.record_baseline() for probe in probes)))
        tasks = [asyncio.create_task(probe.repeat_until(done.is_set)) for probe in probes]
        for name in ("verifier-0", "draft-0"):
            await until_busy(hosted, name)
            timings.append(f"SIGTERM of {name}: {await stop_worker(hosted, name):.2f} s")
            await hosted.until_healthy()
        for name in ("verifier-1", "draft-1"):
            await until_busy(hosted, name)
            timings.append(f"drain of {name}: {await drain_worker(hosted, name):.2f} s")
            await hosted.until_healthy()
        done.set()
        await bounded(asyncio.gather(*tasks))
        (status,) = (await hosted.statuses()).values()
    for probe in probes:
        assert probe.responses
        for response in probe.responses:
            assert (response.outcome, response.resumes) == (ResponseOutcome.IDENTICAL, 0), (
                f"{probe.name}: {response.detail}; {timings}"
            )
    lost = {name: status["stats"]["rounds"][name] for name in ("verifiers_lost", "drafts_lost", "answers_failed")}
    assert not any(lost.values()), (lost, timings)
    responses = [response for probe in probes for response in probe.responses]
    max_gap_s = max(response.stall_s(0, time.monotonic()) for response in responses)
    summary = f"{len(responses)} responses of {TOKENS} tokens and more, none lost, longest gap {max_gap_s:.2f} s"
    report(f"draining: {summary}; {', '.join(timings)}")


async def until_busy(hosted: HostedCluster, name: str) -> None:
    """Wait until a worker has sessions to migrate."""
    address = hosted.cluster.processes[name].address

    async def busy() -> bool:
        return any(
            worker["sessions"] for worker in (await hosted.status())["stats"]["workers"] if worker["address"] == address
        )

    await until(busy, f"{name} to have sessions", hosted.log_tails)


async def stop_worker(hosted: HostedCluster, name: str) -> float:
    """Send SIGTERM to a worker, as Kubernetes does. Return the seconds until it exited."""
    worker, start = hosted.cluster.processes[name], time.monotonic()
    terminate(worker)
    await until(lambda: not running(pid_of(worker)), f"{name} to end", hosted.log_tails)
    return time.monotonic() - start


async def drain_worker(hosted: HostedCluster, name: str) -> float:
    """Run `paceline drain` on a worker, then stop it. Return the seconds that draining took."""
    worker, start = hosted.cluster.processes[name], time.monotonic()
    await hosted.drain(name)
    seconds = time.monotonic() - start
    (status,) = (await hosted.statuses()).values()
    (entry,) = (item for item in status["stats"]["workers"] if item["address"] == worker.address)
    assert (entry["up"], entry["leaving"], entry["sessions"]) == (True, True, 0), entry
    assert running(pid_of(worker))
    await stop_worker(hosted, name)
    return seconds


async def test_router_shutdown_resumes_sdk_requests_and_fails_http_requests_explicitly(hosted: HostedCluster) -> None:
    async def busy() -> bool:
        return bool((await hosted.status())["stats"]["under_way"] == 3)

    await hosted.until_idle()
    body = {"prompt": PROMPT, "max_tokens": ENDLESS_TOKENS}
    async with (
        logs_on_failure(hosted.log_tails),
        AsyncClient(hosted.address) as client,
        httpx.AsyncClient(base_url=hosted.http, timeout=PATIENCE_S) as http,
    ):
        streamed, non_streamed = (
            asyncio.create_task(http.post("/v1/completions", json={**body, "stream": is_stream}))
            for is_stream in (True, False)
        )
        stream = client.stream(PROMPT, **fixed_length_options("sampled", NO_SPECULATION, ENDLESS_TOKENS))
        await anext(stream)
        await until(busy, "all requests to be running", hosted.log_tails)
        terminate(hosted.cluster.processes["router"])
        while not stream.resumes:
            await anext(stream)
        await anext(stream)
        stream.close()
        tokens = stream.received.token_ids
        assert (
            await client.generate(PROMPT, **fixed_length_options("sampled", NO_SPECULATION, len(tokens)))
        ).token_ids == tokens
        refused = await non_streamed
        assert (refused.status_code, refused.headers["retry-after"]) == (503, "0")
        last = (await streamed).text.rstrip().splitlines()[-1]
        assert last.startswith('data: {"error":'), last
    await hosted.until_idle()


def terminate(process: ProcessInfo) -> None:
    os.kill(pid_of(process), signal.SIGTERM)


def pid_of(process: ProcessInfo) -> int:
    assert process.pid is not None, f"{process} is down"
    return process.pid
