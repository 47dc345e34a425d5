"""The client that times every server, from sending a chat request to the end of its stream."""

import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import date

import httpx

from bench.everyday.workload import Conversation
from bench.lib.chat_stream import CHAT_ROUTE, stream_chat
from bench.lib.usage import usage as cpu_usage

_TIMEOUT_S = 1200.0


@dataclass(frozen=True, slots=True)
class Sample:
    """One response."""

    sent_at: float  # Unix time
    total_s: float
    num_prompt_tokens: int
    num_cached_tokens: int
    num_output_tokens: int
    origin: str  # see Endpoint
    is_disturbed: bool = False  # a watched process had to wait for a CPU
    # Only Paceline reports the rest.
    rounds: list[list[int]] = field(default_factory=list)  # the tokens of each chunk
    arrivals_s: list[float] = field(default_factory=list)  # of each chunk, since the request was sent
    accepted_length: float | None = None
    draft_worker_mb: float | None = None  # resident after the response

    @property
    def rate(self) -> float:
        """Output tokens per second of the whole request."""
        return self.num_output_tokens / self.total_s

    @property
    def decode_rate(self) -> float | None:
        """Tokens per second after the first chunk, which ends the target's prefill. None without a second chunk."""
        if not self.rounds[1:]:
            return None
        return sum(map(len, self.rounds[1:])) / (self.arrivals_s[-1] - self.arrivals_s[0])

    @property
    def day(self) -> date:
        """Chat templates such as SmolLM3's write the date, so another day's sample answered another prompt."""
        return date.fromtimestamp(self.sent_at)

    @property
    def tokens(self) -> list[int]:
        return [token for chunk in self.rounds for token in chunk]


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A running server."""

    http: httpx.AsyncClient
    origin: str  # its version and draft, for the report
    options: Mapping[str, object]  # the fields that it needs in every request
    watched_pids: tuple[int, ...] = ()  # of a peer, which a busy machine slows many times more than Paceline
    draft_worker_mb: Callable[[], float] | None = None

    async def chat(self, conversation: Conversation, max_tokens: int, **options: object) -> Sample:
        """Raises RuntimeError unless the server sends a complete response."""
        fields = {"messages": conversation.messages, **conversation.fields, **options}
        if not conversation.may_think:
            fields["chat_template_kwargs"] = {"enable_thinking": False}
        return await self._sample(CHAT_ROUTE, conversation, max_tokens, fields)

    async def complete(self, conversation: Conversation, max_tokens: int, **options: object) -> Sample:
        """Like ``chat``, for a base model, which continues the conversation's text."""
        fields = {"prompt": "\n\n".join(conversation.turns), **options}
        return await self._sample("/v1/completions", conversation, max_tokens, fields)

    async def _sample(
        self, route: str, conversation: Conversation, max_tokens: int, fields: Mapping[str, object]
    ) -> Sample:
        body = {
            "seed": conversation.seed,
            "max_tokens": max_tokens,
            "cache_salt": secrets.token_hex(),  # hides stored prefixes and earlier answers
            **self.options,
            **fields,
        }
        rounds = []
        arrivals_s = []
        usage = None
        accepted_length = None
        cpu_before = cpu_usage(self.watched_pids)
        sent_at = time.time()
        started = time.perf_counter()
        async for chunk in stream_chat(self.http, body, route):
            if tokens := [token for choice in chunk["choices"] for token in choice.get("token_ids", ())]:
                arrivals_s.append(time.perf_counter() - started)
                rounds.append(tokens)
            usage = chunk.get("usage") or usage
            accepted_length = chunk.get("paceline", {}).get("tau", accepted_length)
        total_s = time.perf_counter() - started
        if not usage or not usage["completion_tokens"]:
            raise RuntimeError(f"{conversation.name}: expected a usage with output tokens, got {usage}")
        return Sample(
            sent_at=sent_at,
            total_s=total_s,
            num_prompt_tokens=usage["prompt_tokens"],
            num_cached_tokens=usage.get("prompt_tokens_details", {}).get("cached_tokens", 0),
            num_output_tokens=usage["completion_tokens"],
            origin=self.origin,
            is_disturbed=(cpu_usage(self.watched_pids) - cpu_before).spent.is_disturbed,
            rounds=rounds,
            arrivals_s=arrivals_s,
            accepted_length=accepted_length,
            draft_worker_mb=self.draft_worker_mb() if self.draft_worker_mb else None,
        )


def connect(url: str) -> httpx.AsyncClient:
    # Without keep-alive, no request can race with the server closing an idle connection.
    limits = httpx.Limits(max_keepalive_connections=0)
    return httpx.AsyncClient(base_url=url, timeout=_TIMEOUT_S, limits=limits, trust_env=False)
