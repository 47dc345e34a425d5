"""``paceline serve`` as a system service: its temporary folder is cleaned, and all its processes are signalled."""

import asyncio
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import psutil
import pytest
from paceline.common.runtime.programs.stop_order import HOLD_WAIT_S

from tests.e2e.hosting import PATIENT
from tests.e2e.programs import UpProcess, up
from tests.support.waiting import FOREVER_S, PATIENCE_S, until, until_exited

pytestmark = pytest.mark.e2e

STEP_MS = 20
NUM_TOKENS = round(3e3 * HOLD_WAIT_S / STEP_MS)  # outlasts a worker that stops on its own
REQUEST = {"prompt": "Hello", "temperature": 0, "speculation": {"mode": "off"}}
SETTINGS = (
    *PATIENT,
    "router.max_sessions=1",
    f"router.drain_timeout_s={FOREVER_S}",
    f"router.queue_timeout_s={FOREVER_S}",
    "autoscaler.goals.verifiers.max=1",
)


@pytest.fixture
def temporary(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # short enough for Ray's sockets
        monkeypatch.setenv("TMPDIR", folder)
        yield Path(folder)


async def test_it_survives_a_cleaner_and_drains_when_every_process_is_signalled(
    tmp_path: Path, temporary: Path
) -> None:
    arguments = (f"fake:step_ms={STEP_MS},eos=0", "--autoscale", "--api-key=key", *(f"--set={one}" for one in SETTINGS))
    async with (
        up(tmp_path / "stderr", *arguments) as service,
        httpx.AsyncClient(base_url=service.http, headers={"authorization": "Bearer key"}, timeout=PATIENCE_S) as http,
    ):
        text = (await complete(http, max_tokens=16))["choices"][0]["text"]
        for folder in os.listdir(temporary):
            shutil.rmtree(temporary / folder, ignore_errors=True)
        stopped = await complete(http, max_tokens=16, stop=next(filter(str.isascii, text)))  # a new metric series
        assert stopped["choices"][0]["finish_reason"] == "stop"
        await check_restarts(service, http)
        await check_drain(service, http)
    assert not [name for name in os.listdir(temporary) if name.startswith(("pl-", "paceline-"))]


async def complete(http: httpx.AsyncClient, **fields: object) -> dict:
    response = await http.post("/v1/completions", json=REQUEST | fields)
    assert response.status_code == 200, response.text
    return response.json()


async def status(http: httpx.AsyncClient) -> dict:
    return (await http.get("/internal/status")).raise_for_status().json()


async def check_restarts(service: UpProcess, http: httpx.AsyncClient) -> None:
    os.kill((await status(http))["pid"], signal.SIGKILL)  # the replica
    children = psutil.Process(service.process.pid).children()
    next(child for child in children if "paceline.verifier" in child.cmdline()).kill()

    def restarted() -> bool:
        assert service.process.returncode is None, service.stderr_tail()
        printed = service.stderr_path.read_text()
        return all(printed.count(f"{name}: ready") == 2 for name in ("verifier-0", "router", "cache"))

    async def connected() -> bool:
        return sum(worker["up"] for worker in (await status(http))["stats"]["workers"]) == 2

    await until(restarted, "the restarts", service.stderr_tail)
    await until(connected, "the new router to find the draft worker in the new Redis", service.stderr_tail)


async def check_drain(service: UpProcess, http: httpx.AsyncClient) -> None:
    """One request is running and one is queued. The latter needs a verifier that still opens sessions."""

    async def is_queued() -> bool:
        return (await status(http))["stats"]["waiting"] == 1

    processes = [*service.descendants(), psutil.Process(service.process.pid)]
    async with http.stream("POST", "/v1/completions", json=REQUEST | {"max_tokens": 10_000, "stream": True}) as running:
        events = (line async for line in running.aiter_lines() if line)
        await anext(events)
        queued = asyncio.create_task(complete(http, max_tokens=8))
        await until(is_queued, "a queued request")
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
        for _ in range(NUM_TOKENS):
            assert '"error"' not in await anext(events)
    assert (await queued)["usage"]["completion_tokens"] == 8
    assert await service.wait() == 0, service.stderr_tail()
    assert ": starting" not in service.stderr_path.read_text().partition("stopping")[2]
    until_exited(process.pid for process in processes)
