"""A failed connection attempt leaves nothing running, and nothing broken for the next one."""

import asyncio
from contextlib import AsyncExitStack, closing
from pathlib import Path

import httpx
import pytest
from paceline.common.config.router import AuditConfig, RouterConfig
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.router.router import Router
from paceline.router.serve.replica import Replica
from paceline.text.pool import INLINE_CHARACTERS, TextPool

from tests.support.waiting import FOREVER_S, PATIENCE_S, PATIENT_ROUTER
from tests.unit.router.router_workers import ScriptedVerifier


async def test_long_prompts_are_served_after_a_slow_verifier_start() -> None:
    verifier = ScriptedVerifier()

    async def connect(config: RouterConfig, texts: TextPool) -> Router:
        try:
            return await Router.connect(config, texts=texts, timeout_s=PATIENCE_S if verifier.server else 0)
        except Unavailable:
            await verifier.start(worker.port)
            raise

    async with AsyncExitStack() as stack:
        worker, grpc, http = (stack.enter_context(closing(Reservation("port", "127.0.0.1", 0))) for _ in range(3))
        replica = Replica(RouterConfig(verifiers=(worker.address,), **PATIENT_ROUTER), grpc.port, http.port, connect)
        stack.push_async_callback(verifier.kill)
        stack.push_async_callback(replica.stop)
        await replica.start(PATIENCE_S)
        prompt = "<|im_end|>" * 500  # many characters in few tokens, to fit the context
        assert len(prompt) > INLINE_CHARACTERS
        async with httpx.AsyncClient(base_url=f"http://{http.address}", timeout=PATIENCE_S) as client:
            response = await client.post("/v1/completions", json={"prompt": prompt, "max_tokens": 2})
        assert response.status_code == 200, response.text
        assert response.json()["usage"]["completion_tokens"] == 2


@pytest.mark.parametrize("failure", ["timeout", "cancelled", "guardrails_file", "cluster_token_file"])
async def test_a_failed_attempt_leaves_no_tasks(failure: str, tmp_path: Path) -> None:
    missing = {failure: str(tmp_path / "missing")} if failure.endswith("_file") else {}
    config = RouterConfig(audit=AuditConfig(folder=str(tmp_path)), **missing)
    before = asyncio.all_tasks()
    attempt = asyncio.create_task(Router.connect(config, timeout_s=FOREVER_S if failure == "cancelled" else 0))
    await asyncio.sleep(0)
    if failure == "cancelled":
        attempt.cancel()
    with pytest.raises(InvalidRequest if missing else (Unavailable, asyncio.CancelledError)):
        await attempt
    assert not {task for task in asyncio.all_tasks() - before if not task.cancelling()}
