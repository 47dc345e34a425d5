"""What clients of every API see while the audit log cannot be written."""

import json
from contextlib import contextmanager, suppress
from itertools import count

import httpx
import pytest
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN
from paceline_client import InvalidRequestError

from tests.support.waiting import FOREVER_S, until
from tests.unit.cli.provenance.kit import run, watched

MESSAGES = [{"role": "user", "content": "abc"}]
BODIES = {
    "/v1/completions": {"prompt": "abc", "max_tokens": 4, "n": 2},
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": 4},
    "/v1/responses": {"input": "abc", "max_output_tokens": 4},
}


def http(env):
    return httpx.AsyncClient(transport=httpx.ASGITransport(http_app(env.router, OPEN)), base_url="http://router")


@contextmanager
def unwritable(folder):
    """Put a file in the folder's place, which also stops root."""
    for attempt in count():  # The writer may recreate the folder between the two steps.
        folder.rename(folder.with_name(f"moved-{attempt}"))
        with suppress(FileExistsError):
            folder.touch(exist_ok=False)
            break
    yield
    folder.unlink()


async def marks(client, path, *, stream):
    response = await client.post(path, json=BODIES[path] | {"stream": stream})
    assert response.status_code == 200, response.text
    lines = [line[6:] for line in response.text.splitlines() if line.startswith("data: {")] or [response.text]
    return [json.loads(line).get("paceline", {}).get("unaudited", False) for line in lines]


async def test_every_api_marks_unaudited_output(tmp_path):
    async with (
        watched(
            tmp_path / "log", audit={"on_write_error": "degrade", "wait_ms": 1e3 * FOREVER_S, "fsync_s": 0.02}
        ) as env,
        http(env) as client,
    ):
        cases = [(path, stream) for path in BODIES for stream in (False, True)]
        for path, stream in cases:
            assert not any(await marks(client, path, stream=stream))
        with unwritable(tmp_path / "log"):
            await until(lambda: env.router.stats()["audit_failure"])
            for path, stream in cases:
                found = await marks(client, path, stream=stream)
                assert all(found[2:] or found), (path, stream)  # At most two chunks precede the first token.
            assert (await client.get("/readyz")).status_code == 200
            async with env.client.stream("abc", max_tokens=4) as stream:
                assert (await anext(stream)).unaudited
                assert stream.received.unaudited
            generate = f"generate abc --max-tokens 4 --address {env.address}"
            assert "unaudited" in (await run(generate)).stderr
            assert json.loads((await run(f"{generate} --json")).stdout)["unaudited"]


async def test_by_default_a_router_is_not_ready_and_refuses_at_once_until_it_can_write(tmp_path):
    async with (
        watched(tmp_path / "log", audit={"fsync_s": 0.02}) as env,
        http(env) as client,
    ):
        with unwritable(tmp_path / "log"):
            await until(env.router.refusal)
            ready, refused = await client.get("/readyz"), await client.post("/v1/completions", json={"prompt": "a"})
            assert (ready.status_code, refused.status_code) == (503, 503)
            assert "audit log" in ready.text
            assert "audit log" in refused.text
        await until(lambda: not env.router.refusal())
        assert not (await env.client.generate("abc", max_tokens=2)).unaudited


async def test_requests_that_a_frontend_rejects_are_listed_as_failures(tmp_path):
    async with watched(tmp_path) as env, http(env) as client:
        await client.post("/v1/completions", json={"prompt": "a", "colour": 1}, headers={"x-request-id": "http"})
        with pytest.raises(InvalidRequestError):
            await env.client.generate(messages=[{"role": "nobody", "content": "a"}], request_id="grpc")
    listed = (await run(f"failures --folder {tmp_path}")).stdout
    assert [line.split()[2] for line in listed.splitlines()] == ["http", "grpc"]
    assert "colour" in listed
