"""A request that the SDK resumes on another router stays one trace."""

import asyncio

from paceline.common.config.common import Telemetry
from paceline.telemetry import names
from paceline.telemetry.provider import setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline_client import AsyncClient, Message, Speculation

from tests.support.scripted_model import Script, frontend, scripted_workers
from tests.support.waiting import PATIENCE_S
from tests.unit.telemetry.telemetry_collector import collecting


async def test_both_routers_report_to_the_trace_that_the_response_names():
    script = Script("one two", pause_after="one")
    async with collecting() as collector, scripted_workers(script) as workers:
        tracing = setup(Telemetry(otlp_endpoint=collector.endpoint), "router", "i")
        async with (
            frontend(workers, spans=OtelRouterSpans(tracing)) as first,
            frontend(workers, spans=OtelRouterSpans(tracing)) as second,
            AsyncClient([first.address, second.address], timeout=PATIENCE_S) as client,
        ):
            stream = client.chat_stream([Message("user", "Hello")], speculation=Speculation("off"), temperature=0)
            async for _ in stream:
                if stream.received.text == script.pause_after:
                    await first.router.close()
                    script.proceed.set()
            response = await stream.response()
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    assert [root.span.trace_id.hex() for root in collector.named(names.GENERATE)] == [response.trace_id] * 2
    assert [token.text for token in response.generation.tokens] == [*"one two", ""]
