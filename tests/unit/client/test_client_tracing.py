"""Results name their trace, and a resumed request stays in it."""

import pytest

from tests.unit.client.test_client_scripted import Act, AnyClient, FakeRouter, Server, started

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
SERVERS = f"00-{TRACE_ID}-00f067aa0ba902b7-01"
CALLERS = f"00-{TRACE_ID}-b7ad6b7169203331-01"


@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize(
    ("given", "reported", "sent", "trace_id"),
    [
        ("", SERVERS, [None, SERVERS, SERVERS], TRACE_ID),
        (CALLERS, SERVERS, [CALLERS] * 3, TRACE_ID),
        ("", "", [None] * 3, ""),
    ],
)
async def test_resumes_continue_the_trace(kind, given, reported, sent, trace_id):
    router = FakeRouter(Act(responses=(started(traceparent=reported),)), Act(tokens=4))
    async with Server(router) as server, AnyClient(kind, server.address) as client:
        stream = client.stream(traceparent=given)
        assert stream.inner.trace_id == stream.inner.received.trace_id == ""
        result = await stream.result()
    assert [metadata.get("traceparent") for metadata in router.metadata] == sent
    assert result.trace_id == stream.inner.trace_id == stream.inner.received.trace_id == trace_id
