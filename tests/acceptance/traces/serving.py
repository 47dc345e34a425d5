"""Traced clusters, and their chats as an HTTP client sees them."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any

from paceline.local.cluster import ClusterSpec

from bench.lib.arguments import LONG_DRAFT_DEADLINE
from bench.lib.chat_stream import stream_chat
from tests.acceptance.traces.jaeger import Jaeger
from tests.e2e.hosting import HostedCluster, hosted_cluster
from tests.support.http_clients import plain_http_client

ANSWER_TOKENS = 2000
MAX_SPANS = 60  # of such an answer


@dataclass(frozen=True, slots=True)
class StreamedToken:
    index: int
    text: str
    proposer: str  # empty if the verifier wrote the token
    verifier: str


@dataclass(frozen=True, slots=True)
class Chat:
    response_id: str
    tokens: list[StreamedToken]


def traced_cluster(jaeger: Jaeger, spec: ClusterSpec, *settings: str) -> AbstractContextManager[HostedCluster]:
    """Every service has the collector's address, as in the chart."""
    tracing = [f"{name}.telemetry.otlp_endpoint={jaeger.otlp_endpoint}" for name in ("router", "verifier", "draft")]
    return hosted_cluster(replace(spec, settings=(*tracing, LONG_DRAFT_DEADLINE, *settings)))


async def chat(
    hosted: HostedCluster,
    prompt: str,
    num_tokens: int,
    halfway: Callable[[], Awaitable[None]] | None = None,
    **options: Any,
) -> Chat:
    """Stream an answer of exactly ``num_tokens``, and call ``halfway`` once half of them have arrived."""
    body = {
        "messages": [{"role": "user", "content": prompt}],
        "min_tokens": num_tokens,
        "max_tokens": num_tokens,
        "stream_options": {"include_provenance": True},
        **options,
    }
    response_id = ""
    tokens: list[StreamedToken] = []
    async with plain_http_client(hosted.http) as http:
        async for chunk in stream_chat(http, body):
            response_id = chunk["id"]
            for choice in chunk["choices"]:
                if provenance := choice.get("provenance"):
                    tokens += _read_round(provenance)
            if halfway and 2 * len(tokens) >= num_tokens:
                await halfway()
                halfway = None
    return Chat(response_id, tokens)


def _read_round(provenance: dict[str, Any]) -> list[StreamedToken]:
    tokens = []
    for offset, source in enumerate(provenance["sources"]):
        text = provenance["texts"][offset] if provenance["texts"] else ""
        proposer = provenance["proposer_model_id"] if source == "accepted" else ""
        tokens.append(StreamedToken(provenance["index"] + offset, text, proposer, provenance["verifier_model_id"]))
    return tokens


async def busy_verifier(hosted: HostedCluster) -> str:
    """Return the name of the verifier that serves the only running request."""
    workers = (await hosted.status())["stats"]["workers"]
    (address,) = (worker["address"] for worker in workers if worker["side"] == "verifier" and worker["sessions"])
    return hosted.worker_at(address)


async def kill_busy_verifier(hosted: HostedCluster) -> None:
    await hosted.kill(await busy_verifier(hosted))
