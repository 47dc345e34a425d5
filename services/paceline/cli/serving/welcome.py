"""Startup output of ``paceline serve``: usage hints, active drafters and the measured speed-up."""

import asyncio
import contextlib
import json
import shlex
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from paceline_client import AsyncClient, Chunk, PacelineError, Speculation

from paceline.cli.common.options import DEFAULT_GRPC_ADDRESS
from paceline.cli.common.streaming import INTERACTIVE_RETRY
from paceline.common.config.draft import DraftConfig
from paceline.common.types.messages import HEAD
from paceline.common.types.workers import AUTO
from paceline.drafters.selection import LOOKUPS, auto_model, default_drafter, drafter_names

SAMPLE_TOKENS = 48
CONNECT_TIMEOUT_S = 10.0
SAMPLE_TIMEOUT_S = 60.0  # timeout per completion
MIN_DRAFTED_FRACTION = 0.1  # below this fraction of tokens from rounds with drafts, speculation counts as mostly off
_OPENING = "The sky is blue because"
_HINT = "run `paceline eval FOLDER` to measure your own prompts"


def next_steps(http_url: str, grpc_address: str, model: str, *, keys: bool, chats: bool = True) -> Iterator[str]:
    """Yield one usage hint per line. ``keys`` is true if requests need an API key, ``chats`` false for a base model."""
    address_flag = "" if grpc_address == DEFAULT_GRPC_ADDRESS else f" --address {grpc_address}"
    key = ' -H "authorization: Bearer $PACELINE_API_KEY"' if keys else ""
    yield f"web UI         {http_url}/"
    request: dict[str, object] = {"model": model}
    if chats:
        yield f"chat           paceline chat{address_flag}"
        path = "/v1/chat/completions"
        request["messages"] = [{"role": "user", "content": "Why is the sky blue?"}]
    else:
        yield "base model     it has no chat template, so it continues texts; for chats, add --chat-template FILE"
        yield f"generate       paceline generate{address_flag} --raw --max-tokens 64 {shlex.quote(_OPENING)}"
        path = "/v1/completions"
        request |= {"prompt": _OPENING, "max_tokens": 64}
    body = shlex.quote(json.dumps(request))
    yield f"HTTP API       curl {http_url}{path}{key} -H 'content-type: application/json' -d {body}"
    yield f"monitor        paceline status{address_flag} --watch"


def active_drafters(config: DraftConfig, router_default: str) -> str:
    """Describe the drafters that run by default and those that a request must name."""
    names, default = drafter_names(config), router_default or default_drafter(config)
    if default == HEAD:
        return f"{HEAD}; only on request: {', '.join(names)}"
    if default not in names:
        return f"none: the default drafter {default} is not among {', '.join(names)}"
    active = [name for name in names if name in {*LOOKUPS, auto_model(config)}] if default == AUTO else [default]
    model = config.engine and (config.engine.model_id or config.engine.model)
    line = ", ".join(f"model ({model})" if name == "model" and model else name for name in active)
    others = ", ".join(name for name in names if name not in {*active, AUTO})
    return ("auto: " if default == AUTO else "") + line + (f"; only on request: {others}" if others else "")


async def wait_for_drafters(address: str, api_key: str | None = None) -> None:
    """A router is ready once it has a verifier; measuring before it has a draft worker would understate the gain."""
    with contextlib.suppress(TimeoutError, PacelineError):  # the measurement reports what is wrong
        async with (
            asyncio.timeout(CONNECT_TIMEOUT_S),
            AsyncClient(address, api_key=api_key, retry=INTERACTIVE_RETRY) as client,
        ):
            while not any(model.drafts for model in await client.models()):  # noqa: ASYNC110  # remote state
                await asyncio.sleep(0.1)


@dataclass(slots=True)
class DecodeTiming:
    tokens: int = 0  # excludes each completion's first round, which includes prefill
    seconds: float = 0.0
    rounds: int = 0
    verify_rounds: int = 0
    committed: int = 0  # tokens committed in verify rounds
    drafters: set[str] = field(default_factory=set)  # drafters with an accepted token

    @property
    def rate(self) -> float:
        """Decode throughput in tokens per second."""
        return self.tokens / self.seconds if self.seconds else 0.0

    def add(self, other: DecodeTiming) -> None:
        self.tokens += other.tokens
        self.seconds += other.seconds
        self.rounds += other.rounds
        self.verify_rounds += other.verify_rounds
        self.committed += other.committed
        self.drafters |= other.drafters


async def measure_speedup(
    address: str, prompts: Sequence[str], api_key: str | None = None, *, chats: bool = True
) -> str:
    """Time a few short completions and describe the speed-up, or why it could not be measured."""
    plain, drafted = DecodeTiming(), DecodeTiming()
    try:
        async with AsyncClient(address, api_key=api_key, retry=INTERACTIVE_RETRY, timeout=SAMPLE_TIMEOUT_S) as client:
            for prompt in prompts:
                await timed_completion(client, prompt, "off", plain, SAMPLE_TOKENS, chats=chats)
                await timed_completion(client, prompt, "auto", drafted, SAMPLE_TOKENS, chats=chats)
    except PacelineError as error:
        return f"not measured: {error}; {_HINT}"
    return format_speedup(plain, drafted)


async def timed_completion(
    client: AsyncClient, prompt: str, mode: Literal["off", "auto"], run: DecodeTiming, max_tokens: int, *, chats: bool
) -> list[Chunk]:
    """Generate a greedy completion and add its timing to ``run``."""
    # With continuations, a repeated prompt would be drafted from its earlier output and inflate the speed-up.
    speculation = Speculation(mode, continuations=False)
    chunks = []
    messages = [{"role": "user", "content": prompt}] if chats else None
    text = None if chats else prompt
    stream = client.stream(text, messages=messages, temperature=0, max_tokens=max_tokens, speculation=speculation)
    start_s: float | None = None
    async with stream:
        async for chunk in stream:
            chunks.append(chunk)
            run.rounds += 1
            if chunk.verified:
                run.verify_rounds += 1
                run.committed += len(chunk.tokens)
            if chunk.accepted:
                run.drafters.add(chunk.drafter)
            if start_s is None:
                start_s = time.monotonic()
            else:
                run.tokens += len(chunk.tokens)
    if start_s is not None:
        run.seconds += time.monotonic() - start_s
    return chunks


def format_speedup(plain: DecodeTiming, drafted: DecodeTiming) -> str:
    if not plain.rate or not drafted.rate:
        return f"not measured: the completions were too short; {_HINT}"
    speedup = f"{drafted.rate / plain.rate:.2f}× plain decoding ({plain.rate:.3g} → {drafted.rate:.3g} tokens/s)"
    if drafted.committed < MIN_DRAFTED_FRACTION * drafted.tokens:
        # The ratio of the two rates would mostly show how busy the machine was.
        rounds = f"{drafted.verify_rounds} of {drafted.rounds} rounds"
        return f"mostly off on sample prompts: {rounds} had drafts; {_HINT}"
    drafters = ", ".join(sorted(drafted.drafters)) or "no drafter"
    tau = drafted.committed / drafted.verify_rounds
    return f"{speedup} on sample prompts, τ {tau:.2f}, drafts from {drafters}; {_HINT}"
