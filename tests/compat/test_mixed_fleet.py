"""Routers and workers of the last release serve with today's, as real processes, and the text does not change."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
import yaml
from paceline.local.child import ProcessSpec
from paceline.local.supervisor import Supervisor
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib.checkout import RELEASE, checkout_environment
from bench.lib.machine import ROOT
from bench.lib.small_cluster import small_cluster
from tests.compat.releases import unpack_release
from tests.e2e.hosting import log_tails, logs_on_failure
from tests.support.waiting import PATIENCE_S, PATIENT_ROUTER, bounded, until

pytestmark = [pytest.mark.e2e, pytest.mark.fleet]

TARGET, DRAFT = "fake:step_ms=8", "fake:quality=0.8"
NUM_REQUESTS = 8
MIN_TREE_HITS = 10
MAX_TOKENS = 200  # more than one grant of credit
PLAIN, FIXED, AUTO = Speculation(mode="off"), Speculation(mode="fixed", max_draft_tokens=4), Speculation(mode="auto")


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("release")
    unpack_release(RELEASE, ("services", "clients/python"), folder)
    command = [sys.executable, "-c", "import paceline; print(paceline.__file__)"]
    assert Path(subprocess.check_output(command, env=checkout_environment(folder), text=True)).is_relative_to(folder)
    return folder


class Fleet(NamedTuple):
    client: AsyncClient
    http_address: str

    async def counters(self) -> dict[str, int]:
        async with httpx.AsyncClient(base_url=f"http://{self.http_address}", timeout=PATIENCE_S) as http:
            return (await http.get("/internal/status")).json()["stats"]["rounds"]


@asynccontextmanager
async def fleet(folder: Path, *, router: Path, verifier: Path, draft: Path) -> AsyncIterator[Fleet]:
    """Start the services from these checkouts. Fails if a worker was lost, since failover hides protocol errors."""

    def process(service: str, checkout: Path, **settings: object) -> ProcessSpec:
        config = folder / f"{service}.yaml"
        config.write_text(yaml.safe_dump(settings))
        arguments = ("-m", f"paceline.{service}", "--config", str(config))
        return ProcessSpec(service, arguments, environment=checkout_environment(checkout))

    async def has_draft_worker() -> bool:
        return any(model.drafts for model in await client.models())

    supervisor = Supervisor(folder)
    try:
        target, drafter = await supervisor.start(
            process("verifier", verifier, port=0, engine={"model": TARGET}),
            process("draft", draft, port=0, engine={"model": DRAFT}, default_drafter="model"),
        )
        addresses = {"verifiers": [target.address], "drafts": [drafter.address], "http_port": 0, "grpc_port": 0}
        (ready,) = await supervisor.start(
            process("router", router, draft_ahead="always", **addresses, **PATIENT_ROUTER)
        )
        async with logs_on_failure(lambda: log_tails(folder)), AsyncClient(ready.address) as client:
            await until(has_draft_worker, "the draft worker to be up")
            running = Fleet(client, ready.http)
            yield running
            counters = await running.counters()
            assert (counters["verifiers_lost"], counters["drafts_lost"]) == (0, 0)
            assert (counters["verifier_resyncs"], counters["draft_resyncs"]) == (0, 0)
    finally:
        await supervisor.stop()


async def generate_all(client: AsyncClient, speculation: Speculation) -> list[Generation]:
    """Send greedy and sampled requests at once, and stream half of each."""

    async def generate(index: int) -> Generation:
        prompt = [1, 2, 3 + index]
        options = {"max_tokens": MAX_TOKENS, "ignore_eos": True, "temperature": index % 2, "seed": index}
        if index < NUM_REQUESTS // 2:
            return await client.generate(prompt, speculation=speculation, **options)
        async with client.stream(prompt, speculation=speculation, **options) as stream:
            return await stream.result()

    return await bounded(asyncio.gather(*map(generate, range(NUM_REQUESTS))))


async def check_drafting_ahead(running: Fleet, expected: tuple[int, ...]) -> None:
    """Repeat the first request until its rounds take drafts from trees. A busy machine delays some trees."""
    options = {"max_tokens": MAX_TOKENS, "ignore_eos": True, "temperature": 0, "speculation": AUTO}
    enough = (await running.counters())["ahead_hits"] + MIN_TREE_HITS
    proposers = set()
    while (await running.counters())["ahead_hits"] < enough:
        response = await running.client.generate([1, 2, 3], **options)
        assert response.token_ids == expected
        proposers |= {token.proposer_model_id for token in response.tokens if token.source.value == "accepted"}
    assert proposers == {DRAFT}


@pytest.mark.parametrize(
    "released", ["router", "verifier", "draft", "verifier draft", "router verifier", "router draft"]
)
async def test_a_mixed_fleet_generates_the_same_text(released: str, release: Path, tmp_path: Path) -> None:
    async with small_cluster(TARGET, DRAFT) as (_, client):
        expected = [(response.text, response.token_ids) for response in await generate_all(client, PLAIN)]
    assert all(text and len(token_ids) == MAX_TOKENS for text, token_ids in expected)
    checkouts = {name: release if name in released.split() else ROOT for name in ("router", "verifier", "draft")}
    async with fleet(tmp_path, **checkouts) as running:
        client = running.client
        for speculation in (PLAIN, FIXED, AUTO):
            responses = await generate_all(client, speculation)
            assert [(response.text, response.token_ids) for response in responses] == expected, speculation
            if speculation is FIXED:
                assert all(response.speculation.accepted_tokens for response in responses)
        await bounded(check_drafting_ahead(running, expected[0][1]))
        # A released router sends these only to a verifier that declares them.
        options = {"cache_salt": "s", "skip_special_tokens": False, "include_stop_str_in_output": True}
        assert (await client.generate("a", max_tokens=2, **options)).token_ids
