"""The clients inside the cluster. The argument names a function, and the first line of input has its options as JSON.

Each request prints one line of JSON. Loops stop at the next line of input, and after ``MAX_DURATION_S`` at the latest.
"""

import asyncio
import itertools
import json
import random
import string
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Any

import httpx

HOST = "paceline-router"
MAX_DURATION_S = 900.0
TIMEOUT_S = 180.0
RETRY_DELAY_S = 0.25
TURNS_PER_CONVERSATION = 20
_stop = threading.Event()


def _http(key: str, *, reuse: bool) -> httpx.AsyncClient:
    """Return a client that never retries."""
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=None if reuse else 0)
    headers = {"authorization": f"Bearer {key}"}
    return httpx.AsyncClient(base_url=f"http://{HOST}:8000", headers=headers, timeout=TIMEOUT_S, limits=limits)


def _text(length: int) -> str:
    return "".join(random.choices(string.ascii_lowercase, k=length))


@contextmanager
def _recorded(**fields: object) -> Iterator[dict[str, Any]]:
    """Print a record of the block. An HTTP error ends the block, and goes into the record."""
    record = {"start": time.time(), "status": 200, "error": ""} | fields
    try:
        yield record
    except httpx.HTTPStatusError as error:
        response = error.response
        record |= {"status": response.status_code, "error": f"{response.status_code} {response.text}"}
        record["retry_after"] = response.headers.get("retry-after")
    except httpx.TransportError as error:
        record |= {"status": 0, "error": repr(error)}
    print(json.dumps(record | {"end": time.time()}), flush=True)


async def _post(http: httpx.AsyncClient, path: str, **body: object) -> dict[str, Any]:
    return (await http.post(path, json=body)).raise_for_status().json()


async def get(key: str, path: str, hosts: list[str], port: int = 8000) -> None:
    async with _http(key, reuse=False) as http:
        for host in hosts:
            with _recorded() as record:
                response = await http.get(httpx.URL(path).copy_with(scheme="http", host=host, port=port))
                record["body"] = response.raise_for_status().text


async def _complete(http: httpx.AsyncClient, prompt_tokens: int, max_tokens: int) -> None:
    with _recorded() as record:
        answer = await _post(http, "/v1/completions", prompt=_text(prompt_tokens), max_tokens=max_tokens)
        record["tokens"] = answer["usage"]["total_tokens"]


async def arrivals(key: str, per_s: float, prompt_tokens: int = 20, max_tokens: int = 4, count: int = 0) -> None:
    """Start completions at a fixed rate, each on a new connection, until told to stop or ``count`` have started."""
    started = time.monotonic()
    async with _http(key, reuse=False) as http, asyncio.TaskGroup() as tasks:
        for number in range(count) if count else itertools.takewhile(lambda _: not _stop.is_set(), itertools.count()):
            await asyncio.sleep(started + number / per_s - time.monotonic())
            tasks.create_task(_complete(http, prompt_tokens, max_tokens))


def _answer_of(response: dict[str, Any]) -> tuple[str, int]:
    return response["output"][0]["content"][0]["text"], response["usage"]["input_tokens"]


async def _converse(http: httpx.AsyncClient, *, reuse: bool) -> None:
    """Compare each follow-up with the answer to the whole conversation. A failed turn is sent again."""
    history, previous_id = [], None
    options = {"temperature": 0, "max_output_tokens": 6}
    while len(history) < 2 * TURNS_PER_CONVERSATION and not _stop.is_set():
        turn = [{"role": "user", "content": _text(random.randint(10, 40))}]
        with _recorded(reused=reuse, is_follow_up=bool(previous_id)) as record:
            response = await _post(http, "/v1/responses", input=turn, previous_response_id=previous_id, **options)
            expected = await _post(http, "/v1/responses", input=history + turn, store=False, **options)
            if _answer_of(response) != _answer_of(expected):
                record |= {"error": "the answer belongs to another conversation", "is_mixed_up": True}
            elif not response["store"]:
                record["error"] = "the response was not stored"
            else:
                record["id"] = previous_id = response["id"]
                history += [*turn, {"role": "assistant", "content": _answer_of(response)[0]}]
        if record["error"]:
            await asyncio.sleep(RETRY_DELAY_S)
        if record["status"] == httpx.codes.BAD_REQUEST:  # the conversation is lost
            return


async def follow_ups(key: str, num_clients: int = 4) -> None:
    async def repeat(*, reuse: bool) -> None:
        async with _http(key, reuse=reuse) as http:
            while not _stop.is_set():
                await _converse(http, reuse=reuse)

    await asyncio.gather(*(repeat(reuse=bool(number % 2)) for number in range(num_clients)))


async def read_responses(key: str, ids: list[str]) -> None:
    async with _http(key, reuse=True) as http:
        for response_id in ids:
            with _recorded():
                (await http.get(f"/v1/responses/{response_id}")).raise_for_status()


async def long_conversation(key: str, num_turns: int, turn_bytes: int) -> None:
    response: dict[str, Any] = {"id": None}
    async with _http(key, reuse=False) as http:
        for _ in range(num_turns):
            with _recorded() as record:
                turn = {"input": _text(turn_bytes), "previous_response_id": response["id"], "max_output_tokens": 4}
                response = await _post(http, "/v1/responses", **turn)
                record["input_tokens"] = response["usage"]["input_tokens"]


async def streams(key: str, num_clients: int, max_tokens: int, *, with_http: bool) -> None:
    """Repeat seeded streams over the SDK and, ``with_http``, over reused HTTP connections."""
    from paceline_client import AsyncClient, Speculation  # gRPC is slow to import

    from tests.acceptance.chaos.probes import ProbeClient, ResponseOutcome, http_sender, sdk_sender

    async def repeat(probe: ProbeClient) -> None:
        with _recorded():
            await probe.record_baseline()
        while not _stop.is_set():
            with _recorded() as record:
                response = await probe.request_once()
                record["stall_s"] = response.stall_s(response.timestamps[0], response.timestamps[-1])
                if response.outcome is not ResponseOutcome.IDENTICAL:
                    record["error"] = f"{probe.name}: {response.outcome.value}: {response.detail}"
                    await asyncio.sleep(RETRY_DELAY_S)

    async with AsyncExitStack() as stack:
        sdk = await stack.enter_async_context(AsyncClient(f"{HOST}:9000", api_key=key))
        http = await stack.enter_async_context(_http(key, reuse=True))
        probes = []
        for seed in range(num_clients):
            # Lookups would finish a repeated request in a few steps, before a fault could hit it.
            request = f"Number {seed}", {"seed": seed, "max_tokens": max_tokens, "speculation": Speculation("off")}
            if with_http and seed % 2:
                probes.append(ProbeClient("HTTP", http_sender(http, *request, stream=True)))
            else:
                probes.append(ProbeClient("SDK", sdk_sender(sdk, *request)))
        await asyncio.gather(*map(repeat, probes))


async def chat(key: str, question: str, seed: int) -> None:
    """Ask over the SDK and over HTTP, and record the model of each streamed token."""
    from paceline_client import AsyncClient

    request = {"messages": [{"role": "user", "content": question}], "seed": seed, "max_tokens": 48}
    async with AsyncClient(f"{HOST}:9000", api_key=key) as sdk, _http(key, reuse=False) as http:
        with _recorded() as record:
            response = await sdk.generate(**request)
            record |= {"id": response.started.request_id, "text": response.text}
            record["models"] = [token.proposer_model_id or token.verifier_model_id for token in response.tokens]
            answer = await _post(http, "/v1/chat/completions", **request)
            record |= {"http_id": answer["id"], "http_text": answer["choices"][0]["message"]["content"]}


def main(name: str) -> None:
    next_line = sys.stdin.buffer.raw.readline  # a buffer's lock would keep the program from exiting
    options = json.loads(next_line())
    threading.Thread(target=lambda: (next_line(), _stop.set()), daemon=True).start()

    async def bounded() -> None:
        async with asyncio.timeout(MAX_DURATION_S):
            await globals()[name](**options)

    asyncio.run(bounded())


if __name__ == "__main__":
    main(sys.argv[1])
