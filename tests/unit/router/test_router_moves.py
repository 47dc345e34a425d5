"""A running request that migrates to another numerics class, as HTTP clients see it."""

import json
from collections.abc import AsyncGenerator
from dataclasses import replace

import httpx
import pytest
from paceline.common.types.requests import Chunk, Request, Started, StreamEvent
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN

from tests.support.waiting import PATIENCE_S
from tests.unit.router.scripted_router import ScriptedRouter


class Moving(ScriptedRouter):
    """Migrates to class "other" after its first round."""

    async def stream(self, request: Request, meter: object = None) -> AsyncGenerator[StreamEvent]:
        started: Started | None = None
        async for event in super().stream(request):
            yield event
            if isinstance(event, Started):
                started = event
            elif isinstance(event, Chunk) and started is not None:
                yield replace(started, numerics_class="other-class", class_changed=True, lease_epoch=3)
                started = None


@pytest.mark.parametrize("stream", [False, True])
async def test_a_migration_across_classes_is_flagged_and_the_text_continues(stream: bool) -> None:
    transport = httpx.ASGITransport(http_app(Moving(), OPEN))
    async with httpx.AsyncClient(transport=transport, base_url="http://router", timeout=PATIENCE_S) as http:
        body = {"prompt": "x", "stream": stream} | ({"stream_options": {"include_usage": True}} if stream else {})
        text = (await http.post("/v1/completions", json=body)).text
    chunks = [line.removeprefix("data: ") for line in text.splitlines() if line and "[DONE]" not in line]
    last = json.loads(chunks[-1])
    assert last["paceline"]["class_changed"] is True
    assert last["system_fingerprint"].startswith("fp_other")
